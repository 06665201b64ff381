"""Estimate what a store holds, and what share of the cluster's keys it has room for.

Most stores are always full, so free memory says little. What counts is what eviction
would take. An entry is *cold* if it was stored after a miss and never read again, and
its cache is not within its share: it can be loaded again, and goes first when entries
arrive from another host (policy.py). Every other live entry is *needed*.

The estimates read a sample of the index, and take no lock.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import compress, islice
from mmap import mmap
from typing import Final, NamedTuple, cast

from meshcache.hashing import PARTITIONS, key_hash, partition_of
from meshcache.store.accounts import Worth, hash_cache, is_application_key
from meshcache.store.entries import Entries
from meshcache.store.layout import CLOSED, WAYS, Ring
from meshcache.store.policy import RANK_SHIFT
from meshcache.store.record import RETIRED, extent
from meshcache.store.store import Store
from meshcache.store.worth import read_reservations

USABLE_SHARE: Final = 15 / 16
"""Of the main ring. Beyond that, it evicts instead of compacting."""
USABLE_SLOTS: Final = 2 / 3
"""Of the index. Beyond that, full sets evict many entries."""

_SAMPLE_ENTRIES: Final = 1024
_SAMPLE_SLOTS: Final = 16_384
_SAMPLE_STRIDE: Final = 2_654_435_761
"""A prime above any number of sets."""


class Sample(NamedTuple):
    """The slot and partition of some entries, each of which stands for *weight*."""

    weight: int
    entries: list[tuple[int, int]]


class _Fill(NamedTuple):
    """The parts of a segment's usable room that its entries take.

    `reserved` is the part of its reservation that each cache with cold entries takes.
    """

    live: float
    needed: float
    reserved: dict[int, float]


def estimate_max_share(store: Store, now: float) -> float:
    """Return the share of all partitions that would fit, evicting only cold entries.

    It is at most 1, and assumes that the other partitions are like this store's own.
    """
    count = len(store.headers)
    segments = (Entries(store.shared, cast("mmap", h.obj)) for h in store.headers)
    fills = [_measure_fill(entries, count, now) for entries in segments]
    reserved: dict[int, float] = {}
    for cache, part in (item for fill in fills for item in fill.reserved.items()):
        reserved[cache] = reserved.get(cache, 0.0) + part
    # A cache that outgrew its reservation would lose its cold entries with the others.
    kept = max([sum(fill.needed for fill in fills), *reserved.values()])
    used = min(kept, sum(fill.live for fill in fills)) / count
    share = 1 - store.shared.floors.tolist().count(CLOSED) / PARTITIONS
    return min(share / used, 1.0) if used else 1.0


def _measure_fill(entries: Entries, segments: int, now: float) -> _Fill:
    caches = entries.accounts.sum_caches()
    reservations, reserved = read_reservations(entries), {}
    sampled, live, needed = list[int](), list[int](), list[int]()
    slots = _list_slots(entries, _SAMPLE_SLOTS // WAYS // segments)
    for slot, offset in islice(slots, _SAMPLE_ENTRIES // segments):
        meta = entries.metas[offset]
        if meta & RETIRED:  # The accounts have forgotten it.
            continue
        sampled.append(size := extent(meta))
        if not entries.is_live_at(offset, now):
            continue
        live.append(size)
        cache = hash_cache(entries.key_at(offset).partition(b"\0")[0])
        is_used = entries.uses[slot] >> RANK_SHIFT
        has_reservation = cache in reservations and cache in caches
        if is_used or has_reservation or entries.accounts.judge(meta) > Worth.REST:
            needed.append(size)
        if has_reservation and not is_used:
            reserved[cache] = caches[cache].bytes / max(reservations[cache], 1)
    usage = [each for _, each in entries.accounts.read()]
    total, count = sum(u.bytes for u in usage), sum(u.entries for u in usage)

    def extrapolate(sizes: list[int]) -> float:
        """Subtract what the sample shows to be spare. It may lack large values."""
        spare, scale = sum(sampled) - sum(sizes), count / max(len(sampled), 1)
        size = total - spare * min(scale, total / max(sum(sampled), 1))
        return max(
            size / max(USABLE_SHARE * entries.main.words[Ring.SIZE], 1),
            len(sizes) * scale / (USABLE_SLOTS * entries.layout.slots),
        )

    return _Fill(extrapolate(live), extrapolate(needed), reserved)


def sample_entries(store: Store, segment: int, now: float) -> Sample:
    """Return a sample of the application's live entries in a segment."""
    entries = Entries(store.shared, cast("mmap", store.headers[segment].obj))
    # An odd step meets each slot of a set equally often.
    step, found = entries.count_entries() // _SAMPLE_ENTRIES | 1, []
    used = entries.index.count_sets() * WAYS if entries.count_entries() else 0
    for slot in compress(range(0, used, step), entries.offsets[:used:step]):
        key = entries.key_at(offset := entries.offsets[slot])
        if is_application_key(key) and entries.is_live_at(offset, now):
            found.append((slot, partition_of(key_hash(key))))
    return Sample(step, found)


def _list_slots(entries: Entries, max_sets: int) -> Iterator[tuple[int, int]]:
    """Yield the occupied slots of some sets, each with its entry's offset."""
    sets = entries.index.count_sets()
    for step in range(min(sets, max_sets)):
        first = step * _SAMPLE_STRIDE % sets * WAYS
        for slot, offset in enumerate(entries.offsets[first : first + WAYS], first):
            if 0 < offset < entries.end:
                yield slot, offset
