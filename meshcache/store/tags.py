"""Invalidation of many entries at once, by tag. clears.py does the same for caches.

An invalidation writes a *mark*: entries with that tag are dead up to that version. Its
cost does not depend on how many entries have the tag.

**The sketch** holds every mark in fixed memory, in two slots for each tag (a count-min
sketch of maxima; Cormode and Muthukrishnan, J. Algorithms 55, 2005). It never misses an
invalidation, but after k other marks in n slots it reports a false one with a chance of
about (2k/n) squared.

**Tags are exact.** Their recent marks are also kept in a hash table with two halves.
While one half fills, a *scrub* checks the stored tagged entries against the other and
retires those that are dead (scans.py). The scrubbed half is then reused, which starts a
new *epoch*. So a tag takes memory only in the entries that have it. The sketch decides
alone in two cases: for a load that began before the oldest mark in the table, and for
stored entries if a half had to be reused unscrubbed.

**Readers take no lock.** A reader copies the entry, then reads the newest mark, the
sketch and the table; a writer updates them in the opposite order. A reader that sees
`Tags.exact_from` change reads again, as its entry may have been retired meanwhile.

**A near entry** with tags remembers the sum of its partition's generation and its tags'
sketch slots (`Summed`). The value must still be valid when that sum is taken, so the
reader notes `moves` before it reads the value and requires it to be even and unchanged.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final, final

NEWEST: Final = 0
_MOVES: Final = 1
_U64: Final = 0xFFFF_FFFF_FFFF_FFFF


class Sketch:
    """An approximate map from hashes to marks, for one writer and many readers.

    A slot holds a *bound*, the lowest live version, so 0 means "no mark".

    Args:
        words: the greatest bound, and `moves`.
        slots: their number is a power of two.
    """

    __slots__ = ("_mask", "_words", "slots")

    def __init__(
        self, words: memoryview[int] | list[int], slots: memoryview[int] | list[int]
    ) -> None:
        self._words = words
        self.slots: Final = slots
        self._mask = len(slots) - 1
        assert len(slots) & self._mask == 0

    @property
    def moves(self) -> int:
        """A number that changes with each invalidation, and is odd during one."""
        return self._words[_MOVES]

    @property
    def newest(self) -> int:
        """The greatest bound."""
        return self._words[NEWEST]

    def covers(self, version: int, tags: Iterable[int]) -> bool:
        """Return whether one of *tags* may have been invalidated since *version*."""
        return version < self._words[NEWEST] and any(
            self._may_cover(version, tag) for tag in tags
        )

    def _may_cover(self, version: int, tag: int) -> bool:
        slots, mask = self.slots, self._mask
        return version < slots[tag & mask] and version < slots[tag >> 32 & mask]

    def mark(self, tags: Iterable[int], version: int) -> None:
        """Invalidate entries with one of *tags* up to *version*, stored or not yet."""
        words, bound = self._words, min(version + 1, _U64)
        # Odd from here on, also if the previous writer was killed.
        words[_MOVES] = (words[_MOVES] + 1 | 1) & _U64
        for tag in tags:
            self._record(tag, bound)
        words[NEWEST] = max(words[NEWEST], bound)
        words[_MOVES] = words[_MOVES] + 1 & _U64

    def _record(self, tag: int, bound: int) -> None:
        slots, mask = self.slots, self._mask
        for place in (tag & mask, tag >> 32 & mask):
            slots[place] = max(slots[place], bound)

    def find_mark(self, tag: int) -> int:
        """Return the version up to which *tag* is invalidated; 0 if there is none."""
        return max(self.read_bound(tag) - 1, 0)

    def read_bound(self, tag: int) -> int:
        """Return the lowest version that the sketch considers live for *tag*."""
        slots, mask = self.slots, self._mask
        return min(slots[tag & mask], slots[tag >> 32 & mask])

    def quiet_since(self, seen: int) -> bool:
        """Return whether no invalidation has run since `moves` was *seen*."""
        return self.moves == seen and not seen & 1

    def places(self, tags: Iterable[int]) -> tuple[int, ...]:
        """Return the distinct slot numbers of *tags*."""
        mask = self._mask
        return tuple({place for t in tags for place in (t & mask, t >> 32 & mask)})


class TagWord:
    """Word numbers of the state of `Tags`."""

    EPOCH: Final = 0  # Its lowest bit selects the half that is being filled.
    FORGOTTEN: Final = 1  # The greatest bound that was dropped from the table.
    UNSCRUBBED: Final = 2  # The greatest bound that was dropped without a scrub.
    SEALED: Final = 3  # The greatest bound in the other half.
    COUNT: Final = 4  # Rows used in the half that is being filled.
    SCRUBBED: Final = 5  # The last epoch in which all segments were scrubbed.


@final
class Tags(Sketch):
    """The sketch of all tag invalidations, and the exact table of the recent ones.

    Args:
        words, slots: as for `Sketch`.
        state: see `TagWord`.
        table: two halves of rows, each a tag and its bound, with linear probing.

    Attributes:
        capacity: the number of tags in a full half.
    """

    __slots__ = ("_rows", "_table", "capacity", "state")

    def __init__(
        self,
        words: memoryview[int],
        slots: memoryview[int],
        state: memoryview[int],
        table: memoryview[int],
    ) -> None:
        super().__init__(words, slots)
        self._table = table
        self._rows = len(table) // 4
        self.state: Final = state
        self.capacity: Final = self._rows // 2

    @property
    def exact_from(self) -> int:
        """The version from which `covers` is exact."""
        return self.state[TagWord.FORGOTTEN]

    def covers(
        self, version: int, tags: Iterable[int], horizon: int = TagWord.FORGOTTEN
    ) -> bool:
        """Return whether one of *tags* may have been invalidated since *version*.

        Below the version in the state word *horizon*, the sketch alone decides. Pass
        `TagWord.UNSCRUBBED` for an entry that is in the index and not retired.
        """
        if version >= self._words[NEWEST]:
            return False
        return any(
            self._may_cover(version, tag)
            and (version < self._find_bound(tag or 1) or version < self.state[horizon])
            for tag in tags
        )

    def find_mark(self, tag: int) -> int:
        """Return the version of the tag's mark; 0 if the table has forgotten it."""
        return max(self._find_bound(tag or 1) - 1, 0)

    def _find_bound(self, tag: int) -> int:
        table, bound = self._table, 0
        for half in (0, 1):
            at = self._find(half, tag)
            if table[at] == tag:
                bound = max(bound, table[at + 1])
        return bound

    def _find(self, half: int, tag: int) -> int:
        """Return the first word of the tag's row, or of a free row for it."""
        table, rows, at = self._table, self._rows, 0
        for step in range(rows):
            at = 2 * (half * rows + (tag + step & rows - 1))
            if table[at] in {tag, 0}:
                break
        return at

    def _record(self, tag: int, bound: int) -> None:
        table, state = self._table, self.state
        if state[TagWord.COUNT] >= self.capacity:
            self._start_epoch(bound)
        at = self._find(state[TagWord.EPOCH] & 1, tag or 1)
        state[TagWord.COUNT] += table[at] != (tag or 1)
        table[at + 1] = max(table[at + 1], bound)
        table[at] = tag or 1
        super()._record(tag, bound)

    def _start_epoch(self, bound: int) -> None:
        """Empty the older half and fill it next. Safe to repeat after a kill."""
        state, size = self.state, 2 * self._rows
        epoch, sealed = state[TagWord.EPOCH], state[TagWord.SEALED]
        if state[TagWord.SCRUBBED] != epoch:
            state[TagWord.UNSCRUBBED] = sealed
        state[TagWord.FORGOTTEN] = max(sealed, state[TagWord.FORGOTTEN] + 1 & _U64)
        first = (epoch + 1 & 1) * size
        self._table[first : first + size] = memoryview(bytes(8 * size)).cast("Q")
        state[TagWord.SEALED] = max(self._words[NEWEST], bound)
        state[TagWord.EPOCH] = epoch + 1 & _U64
        state[TagWord.COUNT] = 0


class Summed:
    """A view of *numbers* in which the sketch slots of *tags* are added to each."""

    __slots__ = ("_numbers", "_places", "_slots")

    def __init__(
        self, numbers: Sequence[int], marks: Sketch, tags: Iterable[int]
    ) -> None:
        self._numbers = numbers
        self._slots = marks.slots
        self._places = marks.places(tags)

    def __getitem__(self, index: int) -> int:
        return self.over(self._numbers[index])

    def over(self, number: int) -> int:
        """Return *number* plus the slots."""
        slots = self._slots
        for place in self._places:
            number += slots[place]
        return number


@final
class SummedOnce(Summed):
    """The same for many tags: their slots are read again only after an invalidation."""

    __slots__ = ("_known", "_marks")

    def __init__(
        self, numbers: Sequence[int], marks: Sketch, tags: Iterable[int]
    ) -> None:
        super().__init__(numbers, marks, tags)
        self._marks = marks
        self._known = 1, 0  # `moves`, and the sum at that time.

    def over(self, number: int) -> int:
        """Return *number* plus the slots."""
        moves, known = self._marks.moves, self._known
        if moves != known[0] or moves & 1:
            self._known = known = moves, super().over(0)
        return number + known[1]
