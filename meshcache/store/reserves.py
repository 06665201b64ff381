"""The memory that caches have reserved; worth.py applies it.

A process declares reservations as it creates caches, and renews them in the table of
its host's store. Each row is a cache's hash, its bytes, and the monotonic second of its
last renewal. The largest reservation that is being renewed applies. One that no process
renews ends, so removing the option takes effect without a new store.

Sessions and rate limits reserve memory by themselves. Each may then use as much of the
store's reservable half as the reservations with a size have left.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from meshcache.logs import Logger
from meshcache.store.accounts import hash_cache
from meshcache.store.layout import RESERVATIONS
from meshcache.store.store import LockUnavailable, Store

RENEWAL_SECONDS: Final = 20
SUPERSEDED_SECONDS: Final = 60
"""A smaller reservation replaces one that was not renewed for this long."""
EXPIRY_SECONDS: Final = 3600

_AUTOMATIC: Final = -1
_LEAST_PART: Final = 8
"""An automatic reservation has at least this part of the store."""

_declared: Final[dict[int, int]] = {}
_log = Logger("meshcache.store", defer=True)


def declare_reservation(cache: str, size: int) -> None:
    """Reserve *size* bytes for a cache, in every store that this process uses."""
    hashed = hash_cache(cache.encode())
    if hashed not in _declared and len(_declared) >= RESERVATIONS:
        _log.warning(
            "reserve= is ignored for %r: at most %d caches can reserve memory",
            cache,
            RESERVATIONS,
        )
    else:
        _declared[hashed] = size


def reserve_automatically(cache: str) -> None:
    """Reserve what a cache needs, unless it has a size, or the table is full."""
    if len(_declared) < RESERVATIONS:
        _declared.setdefault(hash_cache(cache.encode()), _AUTOMATIC)


def sum_declared() -> int:
    """Return the bytes that this process's caches reserve with a size."""
    return sum(size for size in _declared.copy().values() if size != _AUTOMATIC)


def renew_reservations(store: Store, now: float) -> None:
    """Write this process's reservations if they are due, and remove expired ones.

    It does not wait for the lock, as the next call can do the same.
    """
    table = store.shared.reservations
    second = int(max(now, 0))
    # If memory is short, the store is smaller than `max_bytes`; pressure.py says so.
    reserved, size = sum_declared(), max(store.shared.max_bytes, store.wanted_bytes)
    if 2 * reserved > size:
        _log.warn_once(
            "reserve= asks for %d bytes in all, but caches can keep only half of this "
            "host's store of %d bytes; raise max_bytes (MESHCACHE_MAX_BYTES) to at "
            "least %d, or reserve less",
            reserved,
            size,
            2 * reserved,
        )

    left = max(size // 2 - reserved, size // _LEAST_PART)
    sizes = {c: left if n == _AUTOMATIC else n for c, n in _declared.copy().items()}

    def write_rows() -> None:
        for at, row in _plan_changes(table.tolist(), sizes, second).items():
            table[at + 1], table[at + 2], table[at] = row[1], row[2], row[0]

    if (sizes or any(table[::3])) and _plan_changes(table.tolist(), sizes, second):
        with suppress(LockUnavailable):
            next(store.with_shared_lock(write_rows), None)


def _plan_changes(
    table: list[int], sizes: dict[int, int], now: int
) -> dict[int, tuple[int, int, int]]:
    """Return the rows to write, by their first word."""
    caches, changes = table[::3], {}
    for row, cache in enumerate(caches):
        if cache and cache not in sizes and table[3 * row + 2] + EXPIRY_SECONDS < now:
            caches[row], changes[3 * row] = 0, (0, 0, 0)
    for cache, size in sizes.items():
        if cache in caches:
            at = 3 * caches.index(cache)
            known, age = table[at + 1], now - table[at + 2]
            due = RENEWAL_SECONDS if size == known else SUPERSEDED_SECONDS
            if size > known or age >= due:
                changes[at] = cache, size, now
        elif 0 in caches:
            row = caches.index(0)
            caches[row], changes[3 * row] = cache, (cache, size, now)
    return changes
