"""Count the entries that a host evicts for other hosts' snapshots, for one warning."""

from __future__ import annotations

from typing import Final

from meshcache.store.counters import Counted
from meshcache.store.layout import SharedHeader, Words
from meshcache.store.store import Store

QUIET_SECONDS: Final = 2.0
"""A handover has ended after this long without a snapshot. New backups belong to it."""

_TOTAL, _REPORTED, _QUIET_AT_MS = range(
    SharedHeader.DISPLACED, SharedHeader.DISPLACED + 3
)
_U64: Final = 2**64 - 1


def count_evictions(store: Store) -> int:
    """Return how many live entries the store has evicted since its last resize."""
    return sum(header[Words.COUNTERS + Counted.UNEXPIRED] for header in store.headers)


def count_displaced(store: Store) -> int:
    """Return how many live entries the store has ever evicted for snapshots."""
    return store.shared.words[_TOTAL]


def record_displaced(store: Store, evictions_before: int, now: float) -> None:
    """Count the evictions since a part of a snapshot began to be stored."""
    words, evicted = store.shared.words, count_evictions(store) - evictions_before
    words[_QUIET_AT_MS] = max(int((now + QUIET_SECONDS) * 1000), 0)
    words[_TOTAL] = words[_TOTAL] + max(evicted, 0) & _U64


def take_displaced(store: Store, now: float) -> int:
    """Return the count for a handover that has ended; 0 if a process has taken it."""
    shared, words = store.shared, store.shared.words
    if now * 1000 < words[_QUIET_AT_MS] or shared.is_handing_over:
        return 0
    total = words[_TOTAL]
    reported, words[_REPORTED] = words[_REPORTED], total
    return max(total - reported, 0)
