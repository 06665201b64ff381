"""A ring: a log of records that is appended at its head and reclaimed at its tail."""

from __future__ import annotations

from mmap import mmap
from typing import Final, final

from meshcache.store.layout import PAGE, SMALL, UNIT, Layout, Ring
from meshcache.store.record import pad

__all__ = ["FULL", "RESERVE", "TOO_LARGE", "RingLog"]

FULL: Final = 1
"""The tail must advance first."""
TOO_LARGE: Final = 4
"""The entry cannot be stored."""
RESERVE: Final = 8
"""More of a ring must be reserved first. The ring's number is added to this."""

_SLACK_PART: Final = 128


@final
class RingLog:
    """One ring of a segment, for the holder of the segment's lock.

    Attributes:
        first: the offset of its first unit.
        words: see `layout.Ring`.
    """

    __slots__ = ("_limit", "_memory", "_reserve", "_start", "first", "words")

    def __init__(self, memory: mmap, number: int) -> None:
        header = memoryview(memory)[:PAGE].cast("Q")
        layout = Layout.of(header)
        self.words: Final = header[number : number + 4]
        self.first: Final = 1 if number == SMALL else 1 + layout.small_bytes // UNIT
        self._memory = memory
        self._limit = layout.small_bytes if number == SMALL else layout.main_bytes
        self._start = layout.units_at + UNIT * self.first
        self._reserve = RESERVE + number

    @property
    def slack(self) -> int:
        """Bytes kept free, so that a relocated entry stays readable throughout."""
        return self.words[Ring.SIZE] // _SLACK_PART

    def test_fit(self, size: int, slack: int) -> int:
        """Return 0 if *size* bytes can be appended, else `FULL` or `RESERVE`."""
        head, tail, whole, room = self.words.tolist()
        at = head % whole
        gap = 0 if size <= whole - at else whole - at
        if head + gap + size - tail + slack > whole:
            return FULL
        touched = max(at + UNIT, size) if gap else at + size
        return 0 if touched <= room else self._reserve

    def is_full(self, size: int) -> bool:
        """Return whether the tail must advance before a new record fits."""
        return self.test_fit(size, self.words[Ring.SIZE] // _SLACK_PART) == FULL

    def check_space(self, size: int) -> int:
        """Return 0 if a new record fits, else `FULL`, `TOO_LARGE` or `RESERVE`."""
        head, tail, whole, room = self.words.tolist()
        slack = whole // _SLACK_PART
        if size + slack > whole:
            return TOO_LARGE
        code = self.test_fit(size, slack)
        if code == FULL and head == tail:
            # The ring is empty, but its head is too close to the end.
            if head % whole + UNIT > room:
                return self._reserve
            self.words[Ring.HEAD] = self._pad(head, whole)
        return code

    def _pad(self, head: int, whole: int) -> int:
        """Fill the rest of the ring, and return the position after it."""
        at, rest = self._start + head % whole, whole - head % whole
        self._memory[at : at + UNIT] = pad(rest)
        return head + rest

    def append(self, record: bytes, size: int) -> int:
        """Write *record*, which takes *size* bytes and fits; return its offset."""
        head, _, whole, _ = self.words.tolist()
        if size > whole - head % whole:
            head = self._pad(head, whole)
        at = self._start + head % whole
        self._memory[at : at + len(record)] = record
        self.words[Ring.HEAD] = head + size
        return self.first + head % whole // UNIT

    def is_sane(self) -> bool:
        """Return whether the ring's words are consistent."""
        head, tail, size, room = self.words.tolist()
        return (
            tail <= head <= tail + size
            and head < 1 << 62
            and 0 < size <= self._limit
            and room <= size
            and not (head | tail | size | room) % UNIT
        )

    def reset(self) -> None:
        """Empty the ring. If its words were corrupt, it is reserved again."""
        words = self.words
        room = words[Ring.ROOM] if self.is_sane() else 0
        words[Ring.HEAD] = words[Ring.TAIL] = 0
        words[Ring.SIZE] = self._limit
        words[Ring.ROOM] = room
