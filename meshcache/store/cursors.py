"""Positions of scans that read a segment's index in several calls. Needs no lock.

A shrinking index moves entries to lower slots, where a scan would miss them. So each
call of a scan postpones shrinking for a minute. If the scan resumes later than that and
the index has shrunk, it starts over: a *position* holds a slot, and the number of times
that the index has shrunk after a scan.
"""

from __future__ import annotations

from typing import Final, final

from meshcache.store.layout import Layout, Words

SCAN_SECONDS: Final = 60


def count_shrinks_after(old: memoryview[int], new: memoryview[int]) -> int:
    """Return a count for a resized segment that makes the old one's scans restart."""
    highest = (old[Words.SHRINKS] + 1) * (Layout.of(old).slots + 2)
    return highest // (Layout.of(new).slots + 2) + 1


@final
class Scan:
    """One call of a scan.

    Args:
        header: the segment's header.
        bits: the width of a position.
        now: monotonic seconds.

    Attributes:
        slots: the slot at which the scan is complete.
        shrinks: how often the index had shrunk after a scan when this call began.
    """

    __slots__ = ("_header", "_start", "shrinks", "slots")

    def __init__(self, header: memoryview[int], bits: int, now: float) -> None:
        header[Words.SCAN_UNTIL] = max(int(now), 0) + SCAN_SECONDS
        self._header = header
        self.slots: Final = Layout.of(header).slots
        self.shrinks: Final = header[Words.SHRINKS]
        # Position 0 is left out, since cursors use it for the start and the end.
        stride = self.slots + 2
        self._start = self.shrinks % ((1 << bits) // stride) * stride + 1

    def decode(self, position: int) -> int | None:
        """Return the slot of a position, or None if the scan must start over."""
        slot = position - self._start
        return slot if 0 <= slot <= self.slots else None

    def encode(self, slot: int) -> int:
        """Return the position of a slot."""
        return self._start + slot

    def is_complete(self, slot: int) -> bool:
        """Return whether *slot* is the end, and the index has not shrunk meanwhile."""
        return slot >= self.slots and self._header[Words.SHRINKS] == self.shrinks
