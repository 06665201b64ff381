"""Estimate how large a share of the cluster's keys a store has room for.

Most stores are always full, so free memory says little. What counts is what eviction
would take. An entry is *cold* if it was stored after a miss and never read again, and
its cache is not within its share: it can be loaded again, and goes first when entries
arrive from another host (policy.py). Every other live entry is *needed*.

The estimate reads a sample of the index, and takes no lock.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from mmap import mmap
from typing import Final, NamedTuple, cast

from meshcache.hashing import PARTITIONS
from meshcache.store.accounts import PINNED, hash_cache
from meshcache.store.entries import Entries
from meshcache.store.layout import CLOSED, WAYS, Ring
from meshcache.store.policy import RANK_SHIFT
from meshcache.store.record import RETIRED, account_of, extent
from meshcache.store.shares import read_reservations
from meshcache.store.store import Store

USABLE_SHARE: Final = 15 / 16
"""Of the main ring. Beyond that, it evicts instead of compacting."""
USABLE_SLOTS: Final = 2 / 3
"""Of the index. Beyond that, full sets evict many entries."""

_SAMPLE_ENTRIES: Final = 1024
_SAMPLE_SLOTS: Final = 16_384
_SAMPLE_STRIDE: Final = 2_654_435_761
"""A prime above any number of sets."""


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
    reservations, reserved = read_reservations(entries, caches), {}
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
        is_used = entries.uses[slot] >> RANK_SHIFT or account_of(meta) == PINNED
        if is_used or cache in reservations or entries.accounts.is_protected(meta):
            needed.append(size)
        if cache in reservations and not is_used:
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


def _list_slots(entries: Entries, max_sets: int) -> Iterator[tuple[int, int]]:
    """Yield the occupied slots of some sets, each with its entry's offset."""
    sets = entries.index.count_sets()
    for step in range(min(sets, max_sets)):
        first = step * _SAMPLE_STRIDE % sets * WAYS
        for slot, offset in enumerate(entries.offsets[first : first + WAYS], first):
            if 0 < offset < entries.end:
                yield slot, offset
