"""What an entry is worth.

Whatever must drop or leave entries keeps them in this order:

    LOCK      a held lock
    RESERVED  a live entry within its cache's reservation
    SHARE     one of a cache that is within its *share*, a sixteenth of the segment
    REST      any other; policy.py orders these by use

Eviction and a full set of the index ask `Accounts.judge` about one entry, which reads
what `divide_memory` has last decided. A resize, a handover and a backup ask
`rank_slots` about all entries, and copy the best first.

The accounts count a dead entry until something finds it. So a cache loses the
protection of its reservation only after `scans.recount` has found all its dead entries,
and the live ones still exceed it. The cache is then *excessive*, and competes by use
until it fits again.

Reservations and shares are lowered until reserved memory in use is at most about half
of the segment, and the shares in use are at most a quarter of the rest. So there is
always something to evict. A cache without a reservation is *abandoned*, and has no
share, if it has lost entries since its last write and that was long ago. Otherwise
every large cache that was ever used would keep its sixteenth.

`native/shares.h` and `native/ranks.h` have the compiled versions.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import compress, count
from typing import Final

from meshcache.hashing import partition_of
from meshcache.store.accounts import CacheUse, Worth
from meshcache.store.entries import Entries
from meshcache.store.layout import (
    CLOSED,
    COPY,
    MAIN,
    SMALL,
    WAYS,
    Ring,
    SharedHeader,
    Words,
)
from meshcache.store.policy import RANK_SHIFT, RANKS
from meshcache.store.record import ACCOUNT_SHIFT, account_of, extent, hash_of

_ROWS: Final = 256
_DEFAULT_PART: Final = 16
_UNRESERVED_PART: Final = 4
_ABANDONED_SECONDS: Final = 1800
_UNEVEN_PART: Final = 8
"""Hashing spreads a cache unevenly, so a segment adds this to its part of a
reservation."""


def divide_memory(entries: Entries, now: float, *, is_recounted: bool = False) -> bool:
    """Decide how many bytes each account keeps. Requires the segment's lock.

    Returns:
        whether a recount could change the result.
    """
    caches, words = entries.accounts.sum_caches(), entries.words
    capacity = words[SMALL + Ring.SIZE] + words[MAIN + Ring.SIZE]
    reserved, layout = read_reservations(entries), entries.layout
    half = (layout.small_bytes + layout.main_bytes) // 2
    # If memory is short and the rings are capped, the other caches give way first.
    most = min(half + half // _UNEVEN_PART, words[MAIN + Ring.SIZE] * 3 // 4)
    while (kept := _sum_kept(caches, reserved)) > most:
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
    over = [c for c in active if c in reserved and caches[c].bytes > shares[c]]
    excessive = [c for c in over if is_recounted or caches[c].is_excessive]
    entries.accounts.set_shares(caches, shares, reserved, excessive)
    return bool(over or (reserved and not words[Words.RECOUNT_AT]))


def read_reservations(entries: Entries) -> dict[int, int]:
    """Return this segment's part of each reservation, by `hash_cache`."""
    table = entries.shared.reservations.tolist()
    segments = max(entries.shared.words[SharedHeader.SEGMENTS], 1)
    parts = (min(size // segments, entries.layout.total) for size in table[1::3])
    return {
        cache: part + part // _UNEVEN_PART
        for cache, part in zip(table[::3], parts, strict=True)
        if cache and part
    }


def _sum_kept(caches: Mapping[int, CacheUse], shares: Mapping[int, int]) -> int:
    return sum(min(use.bytes, shares.get(cache, 0)) for cache, use in caches.items())


def rank_slots(entries: Entries, now: float) -> bytes:
    """Return a byte for each slot: `RANKS` times its `Worth`, plus the rank of its use.

    Of a cache that exceeds its reservation, as many live entries as fit count as
    reserved. A backup counts as unread, because its owner's checks would otherwise rank
    it above this host's own entries. This needs no lock.
    """
    accounts, caches = entries.accounts, entries.accounts.sum_caches()
    unspent, worths, contested = read_reservations(entries), [], set()
    for meta in range(0, _ROWS << ACCOUNT_SHIFT, 1 << ACCOUNT_SHIFT):
        worth, cache = accounts.judge(meta), accounts.get_cache(meta)
        if cache in unspent and caches.get(cache, CacheUse()).bytes <= unspent[cache]:
            worth = Worth.RESERVED  # All of it fits, even with its dead entries.
        elif cache in unspent or worth == Worth.RESERVED:
            worth = min(worth, Worth.SHARE)
            contested.add(account_of(meta))
        worths.append(RANKS * worth)
    ranks, used = bytearray(entries.layout.slots), entries.index.count_sets() * WAYS
    offsets, uses, metas = entries.offsets[:used], entries.uses, entries.metas
    is_copy = [COPY <= floor < CLOSED for floor in entries.shared.floors]
    has_copies = any(is_copy)
    for slot in compress(count(), offsets):
        if not 0 < (offset := offsets[slot]) < entries.end:
            continue
        rank = worths[row := metas[offset] >> ACCOUNT_SHIFT & _ROWS - 1]
        if row in contested:
            cache = accounts.get_cache(metas[offset])
            if unspent.get(cache, 0) > 0 and entries.is_live_at(offset, now):
                rank = RANKS * Worth.RESERVED
                unspent[cache] -= extent(metas[offset])
        if not (has_copies and is_copy[partition_of(hash_of(entries.key_at(offset)))]):
            rank += uses[slot] >> RANK_SHIFT
        ranks[slot] = rank
    return bytes(ranks)
