"""The slots of a segment's index, and the set to which a key belongs.

A slot is one word: the entry's offset (4 bytes), a fingerprint of its key (2) and its
*use* (2; policy.py). A slot without an offset is the *ghost* of a removed key, and one
without a fingerprint is unused.

Only the first sets may be in use (sizing.py). By linear hashing, a key whose set is not
in use belongs to that set's *parent*: the same set in an index of half the size.
"""

from __future__ import annotations

from mmap import mmap
from struct import Struct
from typing import Final, final

from meshcache.native import view_shared
from meshcache.store.layout import PAGE, SET_BYTES, UNIT, WAYS, Layout, Words

MOVING: Final = 1 << 63
"""Flags `Words.USED_SETS` while the last set and its parent share entries."""

_PRINT: Final = Struct("=H").pack
_PRINT_AT: Final = 4


@final
class Index:
    """The index of one segment. Changes require the segment's lock.

    Attributes:
        slots: each slot as a word.
        offsets, prints, uses: one field of each slot.
        tagged: a bit for each slot whose entry may have tags.
        least, most: the limits of the number of sets in use.
    """

    def __init__(self, memory: mmap) -> None:
        whole = view_shared(memory)
        self._words = whole[:PAGE].cast("Q")
        layout = Layout.of(self._words)
        self._memory, self._start = memory, layout.index_at
        self._group_mask = (1 << layout.levels) - 1
        table = whole[layout.index_at :][: SET_BYTES * layout.sets]
        self.slots: Final = table.cast("Q")
        self.offsets: Final = table.cast("I")[::2]
        self.prints: Final = table.cast("H")[2::4]
        self.uses: Final = table.cast("H")[3::4]
        self.tagged: Final = whole[layout.tagged_at :][: layout.slots // 8]
        self.least: Final = layout.sets >> layout.levels
        self.most: Final = layout.sets

    def count_sets(self) -> int:
        """Return the number of sets in use. The memory of the others holds entries."""
        return self.decode_sets(self._words[Words.USED_SETS])

    def decode_sets(self, word: int) -> int:
        """Return the number of sets in a value of `Words.USED_SETS`."""
        used = word & ~MOVING
        return used if self.least <= used <= self.most else self.most

    def round_up(self, sets: int) -> int:
        """Return the least size, at or above *sets*, at which a doubling ends."""
        return self.least << ((sets - 1) // self.least).bit_length()

    def find_parent(self, number: int) -> int:
        """Return the set that has the keys of set *number* while that is not in use."""
        return number - self.round_up(number + 1) // 2

    def find_set(self, hashed: int, used: int) -> int:
        """Return the set of a key's hash while *used* sets are in use."""
        number = hashed % self.least + self.least * (hashed >> 16 & self._group_mask)
        if number < used:
            return number
        size = self.round_up(used)
        number %= size
        return number if number < used else number - size // 2

    def match(self, hashed: int) -> list[int]:
        """Return the slots in the hash's set that have its fingerprint."""
        number = self.find_set(hashed, self.count_sets())
        start, mark = self._start + SET_BYTES * number, _PRINT(hashed & 0xFFFF or 1)
        data, slots = self._memory[start : start + SET_BYTES], []
        at = data.find(mark)
        while at >= 0:
            if at % UNIT == _PRINT_AT:
                slots.append(number * WAYS + at // UNIT)
            at = data.find(mark, at + 1)
        return slots

    def copy_slot(self, source: int, target: int) -> None:
        """Copy a slot and its tagged bit."""
        if self.tagged[source >> 3] >> (source & 7) & 1:
            self.tagged[target >> 3] |= 1 << (target & 7)
        self.slots[target] = self.slots[source]

    def finish_move(self) -> None:
        """Remove the last set's entries from its parent, and clear `MOVING`.

        This completes a split, or undoes a merge that a killed writer began.
        """
        used = self.count_sets()
        if used > self.least:
            moved = set(self.offsets[(used - 1) * WAYS : used * WAYS]) - {0}
            first = self.find_parent(used - 1) * WAYS
            for slot in range(first, first + WAYS):
                if self.offsets[slot] in moved:
                    self.slots[slot] = 0
        self._words[Words.USED_SETS] = used
