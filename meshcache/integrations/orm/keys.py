"""Keeps the shapes of the keys that loads have read, in the record of tables.

See `operations.keys.following`. A cache is listed like a table whose name begins with
`|`, and each shape like a function.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import TypeAlias, final

from meshcache.codec.envelope import EVERY_TABLE
from meshcache.errors import MeshCacheError
from meshcache.integrations.orm.tables import Reading, Record, TableRecord, Use
from meshcache.operations.invalidations import abandon_hashes
from meshcache.operations.keys.following import key_records
from meshcache.operations.keys.shapes import watches
from meshcache.operations.records import doubted, keepers
from meshcache.operations.steps import Steps
from meshcache.runtime.runtime import Runtime
from meshcache.runtime.sources import CACHE_MARK

Shapes: TypeAlias = Mapping[str, Collection[int]]
"""By the name of their cache."""


@lru_cache(maxsize=4)
def _list_shapes(record: Record) -> Shapes:
    shapes = defaultdict[str, set[int]](set)
    for name, shape, _ in record.readings:
        if name.startswith(CACHE_MARK) and shape.isdecimal():
            shapes[name.removeprefix(CACHE_MARK)].add(int(shape))
    return {**shapes}


@final
class KeyShapes:
    """A `KeyRecord`, and the `Keeper` for the writes that could not read it.

    Those go by the last record that this process has seen. Otherwise a silent host
    would make every write wait. Thread-safe.
    """

    def __init__(self, source: TableRecord) -> None:
        self._source = source
        self._known: Shapes = {}
        self._guessed: list[Shapes] = []
        keepers.add(self)

    def get_runtime(self) -> Runtime | None:
        """See `KeyRecord`."""
        return self._source.region.runtime

    def add(self, runtime: Runtime, cache: str, shapes: set[int]) -> Steps[bool]:
        """See `KeyRecord`."""
        readings = [Reading(CACHE_MARK + cache, str(x), Use.ROWS) for x in shapes]
        self._source.attach()
        return self._source.add(runtime, readings)

    def get_near(self, cache: str) -> Collection[int] | None:
        """See `KeyRecord`."""
        if (record := self._source.get_near_copy()) is None:
            return None
        self._known = known = _list_shapes(record)
        return known.get(cache, ())

    def read(self, runtime: Runtime, cache: str) -> Steps[Collection[int]]:
        """See `KeyRecord`."""
        known = yield from self._read_all(runtime)
        if known is None:
            known = self._known
            if known not in self._guessed:
                self._guessed.append(known)
            doubted.add(self)
        return known.get(cache, ())

    def _read_all(self, runtime: Runtime) -> Steps[Shapes | None]:
        self._source.attach()
        with suppress(MeshCacheError):
            if (record := (yield from self._source.read(runtime))) is not None:
                self._known = known = _list_shapes(record)
                return known
        return None

    @property
    def is_in_doubt(self) -> bool:
        """See `Keeper`."""
        return bool(self._guessed)

    def uses(self, runtime: Runtime) -> bool:
        """See `Keeper`."""
        return self.is_in_doubt and self.get_runtime() is runtime

    def restore(self, runtime: Runtime) -> Steps[None]:
        """Invalidate all results if a write has gone without one of their shapes."""
        guessed, self._guessed = self._guessed, []
        known = yield from self._read_all(runtime)
        if known is None:
            self._guessed += [each for each in guessed if each not in self._guessed]
            doubted.add(self)
        elif known and any(each != known for each in guessed):
            abandon_hashes(runtime, [EVERY_TABLE])


def watch_keys(source: TableRecord) -> None:
    """Make this process's writes of keys invalidate the results that have read them."""
    if source.region.node_source not in key_records:
        key_records[source.region.node_source] = KeyShapes(source)
        watches.add(KeyShapes)
