"""A ring: a log of records that is appended at its head and reclaimed at its tail.

Each lap of the small ring begins with a padding record that spans the index.
"""

from __future__ import annotations

from mmap import mmap
from typing import Final, final

from meshcache.native import view_shared
from meshcache.store.layout import (
    MAIN,
    PAGE,
    SMALL,
    UNIT,
    Layout,
    Ring,
    Words,
    index_end,
)
from meshcache.store.record import pad

FULL: Final = 1
"""The tail must advance first."""
TOO_LARGE: Final = 4
"""The entry cannot be stored."""
RESERVE: Final = 8
"""More of a ring must be reserved first. The ring's number is added to this."""

_SLACK_PART: Final = 128
_SAMPLE_POINTS: Final = 128


def count_used_bytes(header: memoryview[int]) -> int:
    """Return the bytes that records take in both rings of a segment. Needs no lock."""
    head, tail, whole, _ = header[SMALL : SMALL + 4].tolist()
    index = header[Words.INDEX_END] if whole and -tail % whole < head - tail else 0
    main = header[MAIN + Ring.HEAD] - header[MAIN + Ring.TAIL]
    return max(head - tail - index, 0) + max(main, 0)


@final
class RingLog:
    """One ring of a segment, for the holder of the segment's lock.

    Attributes:
        first: the offset of its first unit.
        words: see `layout.Ring`.
        samples: for evenly spaced points of the main ring, the offset of the record
            that was last written over each. They are hints, and may be out of date.
    """

    __slots__ = (
        "_header",
        "_index_max",
        "_limit",
        "_memory",
        "_reserve",
        "_start",
        "first",
        "samples",
        "words",
    )

    def __init__(self, memory: mmap, number: int) -> None:
        header = view_shared(memory)[:PAGE].cast("Q")
        layout = Layout.of(header)
        self.words: Final = header[number : number + 4]
        self.first: Final = 1 if number == SMALL else 1 + layout.small_bytes // UNIT
        samples = view_shared(memory)[8 * Words.SAMPLES : PAGE].cast("I")
        self.samples: Final = samples[:_SAMPLE_POINTS]
        self._memory = memory
        self._limit = layout.small_bytes if number == SMALL else layout.main_bytes
        self._start = layout.units_at + UNIT * self.first
        self._reserve = RESERVE + number
        self._header = header
        self._index_max = index_end(layout.sets) if number == SMALL else 0

    @property
    def lap_start(self) -> int:
        """Bytes at the ring's start that entries cannot use."""
        return self._index_max and self._header[Words.INDEX_END]

    @property
    def slack(self) -> int:
        """Bytes kept free, so that a relocated entry stays readable throughout."""
        return 0 if self._index_max else self.words[Ring.SIZE] // _SLACK_PART

    @property
    def sample_spacing(self) -> int:
        """Bytes between the points of `samples`."""
        return self.words[Ring.SIZE] // _SAMPLE_POINTS + 1

    def test_fit(self, size: int, slack: int) -> int:
        """Return 0 if *size* bytes can be appended, else `FULL` or `RESERVE`."""
        head, tail, whole, room = self.words.tolist()
        at, rest = head % whole, -head % whole
        if size <= rest:
            gap, touched = 0, at + size
        else:
            start = self.lap_start
            gap, touched = rest + start, max(at + UNIT, start + size)
        if head + gap + size - tail + slack > whole:
            return FULL
        return 0 if touched <= room else self._reserve

    def is_full(self, size: int) -> bool:
        """Return whether the tail must advance before a new record fits."""
        return self.test_fit(size, self.slack) == FULL

    def check_space(self, size: int) -> int:
        """Return 0 if a new record fits, else `FULL`, `TOO_LARGE` or `RESERVE`."""
        head, tail, whole, room = self.words.tolist()
        slack = self.slack
        if self.lap_start + size + slack > whole:
            return TOO_LARGE
        code = self.test_fit(size, slack)
        if code == FULL and head == tail:
            # The ring is empty, but its head is too close to the end.
            if head % whole + UNIT > room:
                return self._reserve
            self.words[Ring.HEAD] = self._pad(head, -head % whole)
        return code

    def _pad(self, head: int, size: int) -> int:
        """Write *size* bytes of padding at *head*, and return the position after it."""
        if size:
            at = self._start + head % self.words[Ring.SIZE]
            self._memory[at : at + UNIT] = pad(size)
        return head + size

    def is_wrapped(self) -> bool:
        """Return whether the head is a lap ahead of the tail."""
        head, tail, whole, _ = self.words.tolist()
        return tail % whole + head - tail > whole

    def pad_if_empty(self, end: int) -> None:
        """Move the head of an empty ring out of its first *end* bytes."""
        head, tail, whole, _ = self.words.tolist()
        if head == tail and head % whole < end:
            self.words[Ring.HEAD] = self._pad(head, end - head % whole)

    def is_vacant(self, end: int) -> bool:
        """Return whether the whole log lies after the ring's first *end* bytes."""
        tail, whole = self.words[Ring.TAIL], self.words[Ring.SIZE]
        return tail % whole >= end and not self.is_wrapped()

    def append(self, record: bytes, size: int) -> int:
        """Write *record*, which takes *size* bytes and fits; return its offset."""
        head, _, whole, _ = self.words.tolist()
        if size > -head % whole:
            head = self._pad(self._pad(head, -head % whole), self.lap_start)
        at = self._start + head % whole
        self._memory[at : at + len(record)] = record
        self.words[Ring.HEAD] = head + size
        offset = self.first + head % whole // UNIT
        if not self._index_max:
            start, spacing = head % whole, self.sample_spacing
            for point in range(start + -start % spacing, start + size, spacing):
                self.samples[point // spacing] = offset
        return offset

    def is_sane(self) -> bool:
        """Return whether the ring's words are consistent."""
        head, tail, size, room = self.words.tolist()
        return (
            tail <= head <= tail + size
            and head < 1 << 62
            and self._index_max < size <= self._limit
            and self.lap_start <= self._index_max <= room <= size
            and not (head | tail | size | room | self.lap_start) % UNIT
        )

    def reset(self) -> None:
        """Empty the ring. If its words were corrupt, it is reserved again."""
        words = self.words
        room = words[Ring.ROOM] if self.is_sane() else self._index_max
        words[Ring.HEAD] = words[Ring.TAIL] = 0
        words[Ring.SIZE] = self._limit
        words[Ring.ROOM] = room
