"""A ring of invalidation records in shared memory.

Positions count bytes from the start of the log and only grow. Writers hold a lock. An
append advances the tail, writes the record and then advances the head, so a writer that
is killed leaves a valid log. Readers take no lock: they copy a record, and then check
that the tail has not passed it. Zeroed memory is an empty log.
"""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator
from enum import IntEnum
from struct import Struct
from typing import Final, NamedTuple, TypeAlias, final

from meshcache.wire.fields import MAX_INVALIDATED_TAGS
from meshcache.wire.recovery import Extent, Invalidation

_HEADER: Final = Struct("=QdIHBB")
"""Id, time, length of the name, count of the numbers, extent and progress."""
_Header: TypeAlias = tuple[int, float, int, int, int, int]

_HEAD, _TAIL = 0, 1
_POSITION_BYTES: Final = 16


class Progress(IntEnum):
    """How far a record has been delivered."""

    SENDING = 0
    PENDING = 1
    CONFIRMED = 2
    RECEIVED = 3


_EXTENTS: Final = tuple(Extent)
_PROGRESS: Final = tuple(Progress)


class Logged(NamedTuple):
    """A record, where it starts and ends, and the monotonic time of its append."""

    record: Invalidation
    position: int
    end: int
    at: float
    progress: Progress


def record_size(record: Invalidation) -> int:
    """Return the bytes that a record takes in a log."""
    return _HEADER.size + 8 * len(record.numbers) + len(record.name) + 7 & ~7


@final
class Log:
    """A log in *memory*, whose length is a multiple of 8."""

    __slots__ = ("_ring", "_words", "capacity", "memory")

    def __init__(self, memory: memoryview) -> None:
        self.memory: Final = memory
        self._words = memory[:_POSITION_BYTES].cast("Q")
        self._ring = memory[_POSITION_BYTES:]
        self.capacity: Final = len(self._ring)

    @property
    def head(self) -> int:
        """The position in the log at which the next record will be appended."""
        return self._words[_HEAD]

    @property
    def tail(self) -> int:
        """The position of the oldest record."""
        return self._words[_TAIL]

    def has_room(self, record: Invalidation) -> bool:
        """Return whether *record* can be appended."""
        used = self._words[_HEAD] - self._words[_TAIL]
        return 0 <= used <= self.capacity - record_size(record)

    def append(self, record: Invalidation, now: float, progress: Progress) -> int:
        """Append a record for which there is room, and return its position."""
        position, (number, extent, name, numbers) = self.head, record
        header = _HEADER.pack(number, now, len(name), len(numbers), extent, progress)
        data = header + array("Q", numbers).tobytes() + name
        start = position % self.capacity
        first = min(len(data), self.capacity - start)
        self._ring[start : start + first] = data[:first]
        self._ring[: len(data) - first] = data[first:]
        self._words[_HEAD] = position + record_size(record)
        return position

    def truncate(self, position: int) -> None:
        """Remove the records before *position*."""
        self._words[_TAIL] = position

    def update(self, position: int, progress: Progress) -> None:
        """Change the progress of a record, if it is still in the log."""
        if self.tail <= position < self.head:
            self._ring[(position + _HEADER.size - 1) % self.capacity] = progress

    def get(self, position: int) -> Logged | None:
        """Return the record at *position*; None if it is gone or corrupt."""
        if (header := self._read_header(position)) is None:
            return None
        number, at, name_bytes, count, extent, progress = header
        body = self._copy(position + _HEADER.size, 8 * count + name_bytes)
        if position < self.tail:
            return None
        numbers = tuple(array("Q", body[: 8 * count]))
        record = Invalidation(number, _EXTENTS[extent], body[8 * count :], numbers)
        end = position + record_size(record)
        return Logged(record, position, end, at, _PROGRESS[progress])

    def peek_oldest(self) -> tuple[Extent, float, int] | None:
        """Return the oldest record's extent, time and end; None if it is corrupt.

        This decodes less than `get`, and requires the lock.
        """
        tail = self._words[_TAIL]
        if (header := self._read_header(tail)) is None:
            return None
        _, at, name_bytes, count, extent, _ = header
        size = _HEADER.size + 8 * count + name_bytes + 7 & ~7
        return _EXTENTS[extent], at, tail + size

    def _read_header(self, position: int) -> _Header | None:
        header: _Header = _HEADER.unpack(self._copy(position, _HEADER.size))
        _, _, name_bytes, count, extent, progress = header
        available = min(self._words[_HEAD] - position, self.capacity)
        fits = _HEADER.size + 8 * count + name_bytes <= available
        is_known = extent < len(_EXTENTS) and progress < len(_PROGRESS)
        return header if fits and is_known and count <= MAX_INVALIDATED_TAGS else None

    def read(self, start: int = 0) -> Iterator[Logged]:
        """Yield the records from *start*, or from the tail if that has passed it."""
        position = max(start, self.tail)
        end = min(self.head, position + self.capacity)
        while position < end and (logged := self.get(position)) is not None:
            yield logged
            position = logged.end

    def find_ids(self, ids: Iterable[int]) -> set[int]:
        """Return those of the random *ids* that have been appended recently."""
        wanted = set(ids) - {0}
        used = self._ring[: self.head & ~7].cast("Q")
        return wanted.intersection(used) if wanted else wanted

    def _copy(self, position: int, size: int) -> bytes:
        start = position % self.capacity
        data = bytes(self._ring[start : start + size])
        return data + self._ring[: size - len(data)] if len(data) < size else data
