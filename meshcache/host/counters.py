"""Counters that all processes of a host add to, in a file beside the store.

The file has two tables of fixed size. A third, for the dependencies of results, is a
file of its own, which a host has only if it needs one.

Each row is a name followed by 64-bit counters. Rows are only appended and counters only
grow, so reading needs no lock. Writers hold `LOCK_BYTE`; one that is killed loses only
what it had not added yet.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from mmap import mmap
from pathlib import Path
from typing import Final, final

from meshcache.host.files import create_once, map_existing
from meshcache.host.locks import PROCESSES_AT
from meshcache.host.memory import allocate_private
from meshcache.native import view_shared
from meshcache.store.accounts import OTHER_NAME
from meshcache.store.layout import PROCESSES

LOCK_BYTE: Final = PROCESSES_AT + PROCESSES
"""The first byte of the store's lock file after those of the processes."""

MAX_NAMES: Final = 512
MAX_DEPENDENCIES: Final = 2048
NAME_BYTES: Final = 128

_FILE_NAME: Final = "counters"
_NAME_WORDS: Final = NAME_BYTES // 8
_CACHE_COLUMNS: Final = 20
_METRIC_ROWS: Final = 256
_METRIC_WORDS: Final = 1 + _METRIC_ROWS * (_NAME_WORDS + 1)
_SIZE: Final = 8 * (
    _METRIC_WORDS + 1 + (MAX_NAMES + 1) * (_NAME_WORDS + _CACHE_COLUMNS)
)

_DEPENDENCIES_FILE_NAME: Final = "dependencies"
_DEPENDENCY_WORDS: Final = 2 * _NAME_WORDS + 1
"""The name of such a row has a kind, and two other names."""
_DEPENDENCIES_SIZE: Final = 8 * (1 + (MAX_DEPENDENCIES + 1) * (_DEPENDENCY_WORDS + 1))


@final
class CounterTable:
    """Named rows of counters. The last row, `OTHER_NAME`, takes all further names."""

    def __init__(
        self, words: memoryview[int], columns: int, name_words: int = _NAME_WORDS
    ) -> None:
        self._name_words = name_words
        self._words = words  # The first word is the number of rows in use.
        self._width = name_words + columns
        self._capacity = (len(words) - 1) // self._width
        self._index: dict[str, int] = {}

    def read(self) -> dict[str, list[int]]:
        """Return the counters of every name."""
        rows = self._list_rows().items()
        return {name: self._row(row)[self._name_words :].tolist() for name, row in rows}

    def add(self, amounts: Mapping[str, Sequence[int]]) -> None:
        """Add to the counters of each name. The caller holds the lock."""
        if not amounts.keys() <= self._index.keys():
            self._index = self._list_rows()
        for name, numbers in amounts.items():
            row = self._row(self._find_or_append(name))
            for column, number in enumerate(numbers, self._name_words):
                row[column] = (row[column] + number) % 2**64

    def _row(self, row: int) -> memoryview[int]:
        return self._words[1 + row * self._width :][: self._width]

    def _list_rows(self) -> dict[str, int]:
        used = range(min(self._words[0], self._capacity))
        cells = (self._row(row)[: self._name_words] for row in used)
        names = (cell.tobytes().rstrip(b"\0") for cell in cells)
        return {name.decode(errors="replace"): row for row, name in enumerate(names)}

    def _find_or_append(self, name: str) -> int:
        if name in self._index:
            return self._index[name]
        row = min(self._words[0], self._capacity - 1)
        if row == self._capacity - 1 and name != OTHER_NAME:
            return self._find_or_append(OTHER_NAME)
        padded = name.encode().ljust(8 * self._name_words, b"\0")
        self._row(row)[: self._name_words] = memoryview(padded).cast("Q")
        self._words[0], self._index[name] = row + 1, row
        return row


@final
class CounterFile:
    """The counters of a host, or of one process if there is no *memory*.

    Attributes:
        metrics: a row for each counter of `Node.stats`, named `section.key`.
        caches: a row for each cache and memoized function.
    """

    def __init__(self, memory: mmap | None = None, store: Path | None = None) -> None:
        self._store = store
        self._dependencies: CounterTable | None = None
        words = view_shared(memory or allocate_private(_SIZE)).cast("Q")
        self.metrics: Final = CounterTable(words[:_METRIC_WORDS], 1)
        self.caches: Final = CounterTable(words[_METRIC_WORDS:], _CACHE_COLUMNS)

    @classmethod
    def open(cls, store: Path, *, create: bool) -> CounterFile:
        """Map the file in the directory *store*.

        Raises:
            OSError, ValueError: it is missing or damaged, or there is no space for it.
        """
        path = store / _FILE_NAME
        if create and not path.exists():
            create_once(path, _SIZE)
        return cls(map_existing(path, _SIZE), store)

    def open_dependencies(self, *, create: bool) -> CounterTable | None:
        """Return the table of dependencies, if there is one or it is to be created.

        If the host cannot share it, it has only this process's counts.
        """
        if self._dependencies is None:
            memory = self._map_dependencies(create=create)
            if memory is not None or create:
                memory = memory or allocate_private(_DEPENDENCIES_SIZE)
                words = view_shared(memory).cast("Q")
                self._dependencies = CounterTable(words, 1, _DEPENDENCY_WORDS)
        return self._dependencies

    def _map_dependencies(self, *, create: bool) -> mmap | None:
        if self._store is None:
            return None
        path = self._store / _DEPENDENCIES_FILE_NAME
        try:
            if create and not path.exists():
                create_once(path, _DEPENDENCIES_SIZE)
            return map_existing(path, _DEPENDENCIES_SIZE)
        except (OSError, ValueError):
            return None
