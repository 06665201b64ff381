"""The share of a segment that each cache keeps when others need memory.

A cache's share is its reservation, or a sixteenth of the segment if that is more. While
a cache is within its share, eviction passes over its entries. Shares are lowered until
reserved memory in use is at most half of the segment, and the other shares in use are
at most a quarter of the rest. So there is always something to evict.

A cache without a reservation is *abandoned*, and has no share, if it has lost entries
since its last write and that was long ago. Otherwise every large cache that was ever
used would keep its sixteenth.

`native/shares.h` is the compiled version of `divide_memory`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from meshcache.store.accounts import CacheUse
from meshcache.store.entries import Entries
from meshcache.store.layout import MAIN, RESERVATIONS, SMALL, Ring, SharedHeader

_DEFAULT_PART: Final = 16
_RESERVED_PART: Final = 2
_UNRESERVED_PART: Final = 4
_ABANDONED_SECONDS: Final = 1800


def divide_memory(entries: Entries, now: float) -> None:
    """Decide how many bytes each account keeps. Requires the segment's lock."""
    caches, words = entries.accounts.sum_caches(), entries.words
    capacity = words[SMALL + Ring.SIZE] + words[MAIN + Ring.SIZE]
    reserved = read_reservations(entries, caches)
    while (kept := _sum_kept(caches, reserved)) > capacity // _RESERVED_PART:
        reserved = {cache: size * 7 // 8 for cache, size in reserved.items()}
    active = [
        cache
        for cache, use in caches.items()
        if cache in reserved
        or not use.lost
        or use.written_at + _ABANDONED_SECONDS >= int(max(now, 0))
    ]
    level, limit = (
        capacity // _DEFAULT_PART,
        kept + (capacity - kept) // _UNRESERVED_PART,
    )
    while True:
        shares = {cache: max(reserved.get(cache, 0), level) for cache in active}
        if _sum_kept(caches, shares) <= limit:
            break
        level //= 2
    entries.accounts.set_shares(caches, shares)


def read_reservations(
    entries: Entries, caches: Mapping[int, CacheUse]
) -> dict[int, int]:
    """Return this segment's part of the reservations of *caches*."""
    words = entries.shared.words
    table = words[SharedHeader.RESERVATIONS :][: 3 * RESERVATIONS].tolist()
    segments = max(words[SharedHeader.SEGMENTS], 1)
    return {
        cache: min(size // segments, entries.layout.total)
        for cache, size in zip(table[::3], table[1::3], strict=True)
        if cache and size and cache in caches
    }


def _sum_kept(caches: Mapping[int, CacheUse], shares: Mapping[int, int]) -> int:
    return sum(min(caches[cache].bytes, share) for cache, share in shares.items())
