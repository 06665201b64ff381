"""Fit the number of sets in a segment's index to the number of entries.

The index lies at the start of the small ring. It begins with the memory for all of its
sets, but uses only a few, because a scan reads every set in use. Sets are split as they
fill up. If entries are large, most of that memory is never needed. So a segment that
evicts gives it to the ring, and merges sparse sets into their parents. When the sets
fill up again, the ring vacates the memory (eviction.py). One write does a few sets.

An entry is copied to its new set before the change is published, and removed from the
old one afterwards, so readers find it throughout. The next writer cleans up after one
that was killed in between (`Index.finish_move`).

A split moves entries to higher slots, which a scan has yet to visit. A merge could hide
entries from a scan; cursors.py describes how that is prevented.

Callers hold the segment's lock. `native/sizing.h` is the compiled version.
"""

from __future__ import annotations

from typing import Final

from meshcache.store.entries import Entries
from meshcache.store.index import MOVING
from meshcache.store.layout import WAYS, Words, index_end
from meshcache.store.record import hash_of
from meshcache.store.scans import scrub_slot, sweep_slot

_CROWDED: Final = 22
_SPARSE: Final = 8
"""Entries in four sets, above which the index doubles and below which it halves."""

_CROWDED_WITH_MEMORY: Final = 10
"""The limit while doubling takes no memory from entries. It is low, because a set that
overflows evicts an entry, although the store may be almost empty."""

_RESERVED_WEIGHT: Final = 3
"""An entry with a reservation counts so many times, because a set that is full of such
entries must evict one. With this weight, a set has under two of them on average."""

_SPLITS: Final = 8
_MERGES_MIN: Final = 16
_MERGES_MAX: Final = 128
_BYTES_PER_MERGE: Final = 128
"""Sets that one write splits or merges. A larger write merges more."""

_U64: Final = 2**64 - 1


def _measure_load(entries: Entries) -> int:
    stored = entries.count_entries()
    reserved = min(entries.words[Words.RESERVED_ENTRIES], stored)
    return stored + (_RESERVED_WEIGHT - 1) * reserved & _U64


def plan_growth(entries: Entries) -> int:
    """Return the number of sets to which the index must grow, or 0."""
    index, used = entries.index, entries.index.count_sets()
    if used == index.most:
        return 0
    target = index.round_up(used + 1)
    has_memory = index_end(target) <= entries.words[Words.INDEX_END]
    limit = _CROWDED_WITH_MEMORY if has_memory else _CROWDED
    return target if 4 * _measure_load(entries) > limit * (target // 2) else 0


def split_sets(entries: Entries, target: int) -> None:
    """Add a few sets, up to *target*. The ring must have vacated their memory."""
    index, used = entries.index, entries.index.count_sets()
    for number in range(used, min(used + _SPLITS, target)):
        first, distance = number * WAYS, (number - index.find_parent(number)) * WAYS
        index.tagged[first // 8 : (first + WAYS) // 8] = bytes(WAYS // 8)
        for slot in range(first, first + WAYS):
            index.slots[slot] = 0
            key = entries.key_at(index.offsets[slot - distance])
            if key and index.find_set(hash_of(key), number + 1) == number:
                index.copy_slot(slot - distance, slot)
        entries.words[Words.USED_SETS] = number + 1 | MOVING
        index.finish_move()


def merge_sets(entries: Entries, size: int, now: float) -> None:
    """Give the ring unused memory, and a few sparse sets, for a write of *size*."""
    index, words = entries.index, entries.words
    needed = index_end(index.round_up(index.count_sets()))
    words[Words.INDEX_END] = min(words[Words.INDEX_END], needed)
    for _ in range(min(_MERGES_MIN + size // _BYTES_PER_MERGE, _MERGES_MAX)):
        used = index.count_sets()
        is_sparse = 4 * _measure_load(entries) < _SPARSE * index.round_up(used)
        if used == index.least or not is_sparse or now < words[Words.SCAN_UNTIL]:
            return
        if not _merge_last_set(entries, used - 1, now):
            return


def _merge_last_set(entries: Entries, number: int, now: float) -> bool:
    """Move the last set's entries to its parent; return False if they do not fit."""
    index, words, moving = entries.index, entries.words, []
    for slot in range(number * WAYS, (number + 1) * WAYS):
        # A sweep or a scrub in progress may have passed the parent already.
        if index.offsets[slot] and not sweep_slot(entries, slot):
            scrub_slot(entries, slot)
            moving.append(slot)
    words[Words.USED_SETS] = number + 1 | MOVING
    for slot in moving:
        target = entries.find_free_slot(index.find_parent(number) * WAYS)
        if target < 0:
            index.finish_move()
            return False
        index.copy_slot(slot, target)
    # A scan that starts after this check sees the copies.
    if (until := words[Words.SCAN_UNTIL]) != words[Words.SCAN_EXPIRED]:
        words[Words.SHRINKS] = words[Words.SHRINKS] + 1 & _U64
        if until <= now:
            words[Words.SCAN_EXPIRED] = until
    words[Words.USED_SETS] = number
    words[Words.INDEX_END] = index_end(number)
    return True
