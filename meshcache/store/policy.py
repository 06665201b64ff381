"""The order in which a segment evicts live entries.

Each slot has a *use*, which readers update without a lock:

    rank  2 bits   rises with each read
    tick  14 bits  the time of the last read or write

Time is measured in new keys. A *turnover* is as many bytes of new keys as the segment
holds, and has 128 ticks. The clock wraps after 128 turnovers, which at worst keeps an
old entry for one more turnover.

A key that is stored right after a read missed it can evidently be loaded again, and
most such keys are never read. It starts at rank 0. Any other key, such as a session,
was written to be read later, and starts at rank 1.

An entry's *score* is its age divided by the lifetime of its rank, and high scores are
evicted first. With equal lifetimes that is LRU. While evicted keys of the higher ranks
return clearly more often than those of rank 0, the higher ranks get a growing *bonus*,
which triples with each rank. Otherwise the bonus decays.

Entries from another host's snapshot bring their rank and age, and do not advance the
clock. If they do not all fit, the rank alone must decide, because the reads that near
caches and copies serve leave a popular entry looking old. So a snapshot makes the
policy *strict*, until ordinary writes have advanced the clock by a few ticks.

The constants were tuned with tests/benchmarks/bench_hit_ratio.py. A stronger or faster
bonus helps its cdn trace and hurts sprite, for which plain LRU is best.
"""

from __future__ import annotations

from typing import Final, final

from meshcache.store.layout import MAIN, SLOT_BYTES, SMALL, Ring, Words

RANKS: Final = 4
RANK_SHIFT: Final = 14
AGE_MAX: Final = (1 << RANK_SHIFT) - 1

_TICKS_PER_TURNOVER: Final = 128
GHOST_AGE: Final = _TICKS_PER_TURNOVER * 3 // 8
"""The age up to which the return of an evicted key counts as a wrong eviction."""
_RANKED_GHOST_AGE: Final = _TICKS_PER_TURNOVER
"""The age up to which a key that returns keeps its rank."""
_ADAPT_TICKS: Final = 4
"""Ticks between two steps of the bonus."""

_BONUS_UNIT: Final = 16
"""The lifetime of rank 0."""
_BONUS_MAX: Final = 240
_STRICT: Final = 1 << 16
"""A flag in the word of the bonus."""
_AGE_STEP: Final = 4
_SENT_AGE_MAX: Final = 255 // RANKS
"""The unit and the limit of an age that is sent to another host."""
_SHARES: Final = 0, 1, 3, 9
"""Halves of the bonus that each rank adds to its lifetime."""
_MARGIN_PART: Final = 24
"""The bonus grows if the shares of keys that return differ by more than this part."""
_SCORE_SCALE: Final = 4096
_EVENT_WEIGHT: Final = 16
"""The fixed-point unit of the decaying counts of evictions and returns."""
_NEXT_RANK: Final = [min(rank + 1, RANKS - 1) << RANK_SHIFT for rank in range(RANKS)]
_U64: Final = 2**64 - 1


@final
class Policy:
    """The policy's state in one segment, for the holder of its lock."""

    __slots__ = ("_misses", "_words")

    def __init__(self, words: memoryview[int]) -> None:
        self._words = words
        self._misses = words[Words.MISSES :].cast("B").cast("H")

    def make_use(self, rank: int, age: int = 0) -> int:
        """Return the use of a slot that was last used *age* ticks ago."""
        return rank << RANK_SHIFT | self._words[Words.TICK] - age & AGE_MAX

    def promote(self, use: int) -> int:
        """Return the use of a slot after a read. Needs no lock."""
        return _NEXT_RANK[use >> RANK_SHIFT] | self._words[Words.TICK] & AGE_MAX

    def age_of(self, use: int) -> int:
        """Return the ticks since a slot was last used."""
        return self._words[Words.TICK] - use & AGE_MAX

    def score(self, use: int, earlier: int = 0) -> int:
        """Return the eviction score of a use, as it was *earlier* ticks ago."""
        age = max(self.age_of(use) - earlier, 0) + 1
        rank, word = use >> RANK_SHIFT, self._words[Words.BONUS]
        if word & _STRICT:
            return (RANKS - 1 - rank << RANK_SHIFT) + age
        bonus = min(word, _BONUS_MAX) * _SHARES[rank]
        return age * _SCORE_SCALE // (_BONUS_UNIT + bonus // 2)

    def encode_use(self, use: int) -> int:
        """Return a use as one byte for another host. Needs no lock."""
        age = min(self.age_of(use) // _AGE_STEP, _SENT_AGE_MAX)
        return age * RANKS + (use >> RANK_SHIFT)

    def decode_use(self, sent: int) -> int:
        """Return the use for a result of `encode_use`."""
        return self.make_use(sent % RANKS, sent // RANKS * _AGE_STEP)

    def set_strict(self, *, strict: bool) -> None:
        """Start or stop evicting by rank first. Either needs a new threshold."""
        words = self._words
        if bool(words[Words.BONUS] & _STRICT) != strict:
            words[Words.BONUS] ^= _STRICT
            words[Words.SURVEY_CREDIT] = words[MAIN + Ring.SIZE]

    def note_miss(self, hashed: int) -> None:
        """Remember that a read missed a key. Needs no lock."""
        self._misses[(hashed >> 32) % len(self._misses)] = hashed & 0xFFFF or 1

    def note_eviction(self, use: int) -> None:
        """Count the eviction of a live entry."""
        self._note(Words.EVICTED + (use > AGE_MAX))

    def admit(self, hashed: int, ghost: int | None = None) -> int:
        """Return the use of a new key, given its ghost's if it has one."""
        if ghost is None or self.age_of(ghost) > _RANKED_GHOST_AGE:
            missed = self._misses[(hashed >> 32) % len(self._misses)]
            return self.make_use(missed != (hashed & 0xFFFF or 1))
        if self.age_of(ghost) <= GHOST_AGE:
            self._note(Words.RETURNED + (ghost > AGE_MAX))
        return self.promote(ghost)

    def _note(self, word: int) -> None:
        self._words[word] = self._words[word] + _EVENT_WEIGHT & _U64

    def advance_clock(self, size: int) -> None:
        """Count a new key of *size* bytes. A small one costs a slot's share."""
        words = self._words
        capacity = words[SMALL + Ring.SIZE] + words[MAIN + Ring.SIZE]
        per_tick = (capacity - words[Words.INDEX_END]) // _TICKS_PER_TURNOVER + 1
        due = words[Words.TICK_BYTES] % per_tick + max(size, SLOT_BYTES)
        ticks, words[Words.TICK_BYTES] = divmod(due, per_tick)
        if ticks:
            tick = words[Words.TICK] & AGE_MAX
            words[Words.TICK] = tick + ticks & AGE_MAX
            if tick % _ADAPT_TICKS + ticks >= _ADAPT_TICKS:
                self._adapt()

    def _adapt(self) -> None:
        """Move the bonus one step, and let the evidence decay."""
        self.set_strict(strict=False)
        words = self._words
        evicted, returned = words[Words.EVICTED :], words[Words.RETURNED :]
        bonus = min(words[Words.BONUS], _BONUS_MAX)
        step = (_BONUS_UNIT + bonus) // 8
        low, high = evicted[0] + _EVENT_WEIGHT, evicted[1] + _EVENT_WEIGHT
        gain, loss = returned[1] * low, returned[0] * high + low * high // _MARGIN_PART
        # After a clear, keys return although nothing is being evicted. Ignore that.
        grows = gain > loss and returned[1] < evicted[0] + evicted[1]
        words[Words.BONUS] = bonus + step if grows else max(bonus - step, 0)
        for group in (0, 1):
            evicted[group] = evicted[group] * 7 // 8
            returned[group] = returned[group] * 7 // 8
