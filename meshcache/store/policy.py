"""The order in which a segment evicts live entries.

Each slot has a *use* byte, which readers update without a lock:

    rank  2 bits  rises with each read
    age   6 bits  1 after a read or write, plus the ticks since then

Time is measured in new keys. A *turnover* is as many bytes of new keys as the segment
holds, and has 32 ticks. Writers age the index a few slots at a time.

A key that is stored right after a read missed it can evidently be loaded again, and
most such keys are never read. It starts at rank 0. Any other key, such as a session,
was written to be read later, and starts at rank 1.

An entry's *score* is its age divided by the lifetime of its rank, and high scores are
evicted first. With equal lifetimes that is LRU. While evicted keys of the higher ranks
return more often than those of rank 0, the higher ranks get a growing *bonus*.
Otherwise the bonus decays.
"""

from __future__ import annotations

from typing import Final, final

from meshcache.store.layout import MAIN, SMALL, Ring, Words

__all__ = [
    "AFTER_READ",
    "AGE_MAX",
    "GHOST_AGE",
    "RANKS",
    "RANK_SHIFT",
    "Policy",
]

RANKS: Final = 4
RANK_SHIFT: Final = 6
AGE_MAX: Final = 63
GHOST_AGE: Final = 16
"""The age up to which the return of an evicted key counts as a wrong eviction."""

_TICKS_PER_TURNOVER: Final = 32
_AGE_LINEAR: Final = 32
_SLOW_TICKS: Final = 8
"""Above `_AGE_LINEAR`, one step of age is this many ticks."""
_AGING_SLOTS_MIN: Final = 64
_AGING_SLOTS_MAX: Final = 1 << 20
_BONUS_UNIT: Final = 16
"""The lifetime of rank 0."""
_BONUS_MAX: Final = 240
_SCORE_SCALE: Final = 4096
_EVENT_WEIGHT: Final = 16
"""The fixed-point unit of the decaying counts of evictions and returns."""
_U64: Final = 2**64 - 1


def _after_read(use: int) -> int:
    return min((use >> RANK_SHIFT) + 1, RANKS - 1) << RANK_SHIFT | 1


def _aging_table(limit: int) -> bytes:
    return bytes(use + (use > 0 and use & AGE_MAX < limit) for use in range(256))


AFTER_READ: Final = bytes(map(_after_read, range(256)))
"""Maps a use byte to its value after a read."""
_AGE_YOUNG: Final = _aging_table(_AGE_LINEAR)
_AGE_ALL: Final = _aging_table(AGE_MAX)


@final
class Policy:
    """The policy's state in one segment, for the holder of its lock."""

    __slots__ = ("_misses", "_uses", "_words")

    def __init__(self, words: memoryview[int], uses: memoryview[int]) -> None:
        self._words = words
        self._uses = uses
        self._misses = words[Words.MISSES :].cast("B").cast("H")

    def score(self, use: int) -> int:
        """Return the eviction score of a use byte."""
        age, rank = use & AGE_MAX, use >> RANK_SHIFT
        if age > _AGE_LINEAR:
            age = _AGE_LINEAR + (age - _AGE_LINEAR) * _SLOW_TICKS
        bonus = rank and min(self._words[Words.BONUS], _BONUS_MAX) * (rank + 1) // 2
        return age * _SCORE_SCALE // (_BONUS_UNIT + bonus)

    def note_miss(self, hashed: int) -> None:
        """Remember that a read missed a key. Needs no lock."""
        self._misses[(hashed >> 32) % len(self._misses)] = hashed & 0xFFFF or 1

    def note_eviction(self, use: int) -> None:
        """Count the eviction of a live entry."""
        self._note(Words.EVICTED + (use > AGE_MAX))

    def admit(self, hashed: int, ghost: int = AGE_MAX) -> int:
        """Return the use byte of a new key, given its ghost's if it has one."""
        if ghost & AGE_MAX > _AGE_LINEAR:
            missed = self._misses[(hashed >> 32) % len(self._misses)]
            return (missed != (hashed & 0xFFFF or 1)) << RANK_SHIFT | 1
        if ghost & AGE_MAX <= GHOST_AGE:
            self._note(Words.RETURNED + (ghost > AGE_MAX))
        return AFTER_READ[ghost]

    def _note(self, word: int) -> None:
        self._words[word] = self._words[word] + _EVENT_WEIGHT & _U64

    def age(self, size: int) -> None:
        """Age as many slots as a new key of *size* bytes pays for."""
        words, slots = self._words, len(self._uses)
        per_slot = (words[SMALL + Ring.SIZE] + words[MAIN + Ring.SIZE]) // slots + 1
        due = words[Words.AGING_BYTES] + max(size, per_slot) * _TICKS_PER_TURNOVER
        if due < _AGING_SLOTS_MIN * per_slot:
            words[Words.AGING_BYTES] = due
            return
        tick, first = divmod(words[Words.AGING_SLOT], slots)
        count = min(due // per_slot, slots - first, _AGING_SLOTS_MAX)
        uses = self._uses[first : first + count]
        table = _AGE_YOUNG if tick % _SLOW_TICKS else _AGE_ALL
        uses[:] = uses.tobytes().translate(table)
        words[Words.AGING_BYTES] = min(due - count * per_slot, slots * per_slot)
        words[Words.AGING_SLOT] = words[Words.AGING_SLOT] + count & _U64
        if first + count == slots:
            self._adapt()

    def _adapt(self) -> None:
        """Move the bonus one step, and let the evidence decay."""
        words = self._words
        evicted, returned = words[Words.EVICTED :], words[Words.RETURNED :]
        bonus = min(words[Words.BONUS], _BONUS_MAX)
        step = (_BONUS_UNIT + bonus) // 8
        gain = returned[1] * (evicted[0] + _EVENT_WEIGHT)
        loss = returned[0] * (evicted[1] + _EVENT_WEIGHT)
        # After a clear, keys return although nothing is being evicted. Ignore that.
        grows = gain > loss and returned[1] < evicted[0] + evicted[1]
        words[Words.BONUS] = bonus + step if grows else max(bonus - step, 0)
        for group in (0, 1):
            evicted[group] = evicted[group] * 3 // 4
            returned[group] = returned[group] * 3 // 4
