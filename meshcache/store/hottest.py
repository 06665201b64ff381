"""Find the most read near entries, at no cost to readers.

Readers increment an entry's `visited` only up to a small maximum. To count every read,
the counters are briefly set far below zero, and restored afterwards. A popular entry
may be evicted meanwhile, which costs one read from the host store.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable
from itertools import islice
from typing import Final, NamedTuple

from meshcache.hashing import partition_of
from meshcache.store.near import VISITED_MAX, NearEntry

WATCHED: Final = 20_000
"""The most entries to sample. The oldest are chosen."""

_LOW: Final = -(1 << 40)


class Read(NamedTuple):
    """A near entry that was read, and how often."""

    shelf: int
    key: Hashable
    partition: int
    reads: int


def count_reads(
    shelves: Iterable[dict[Hashable, NearEntry]], wait: Callable[[], object]
) -> list[Read]:
    """Return the entries that other threads read while *wait* runs. Not reentrant.

    Args:
        shelves: the entries of each shelf; a `Read` refers to one by its index.
        wait: sleeps for the sampling period.
    """
    watched = list(shelves)
    earned: dict[tuple[int, Hashable], int] = {}
    for shelf, entries in enumerate(watched):
        for key in islice(list(entries), WATCHED - len(earned)):
            entry = entries.get(key)
            if entry is not None:
                earned[shelf, key] = max(0, entry.visited)
                entry.visited = _LOW
    wait()
    found = []
    for (shelf, key), before in earned.items():
        # It may have been replaced; then the new entry has the old one's count.
        entry = watched[shelf].get(key)
        if entry is None or entry.visited >= 0:
            continue
        reads = entry.visited - _LOW
        entry.visited = min(VISITED_MAX, before + reads)
        if reads:
            found.append(Read(shelf, key, partition_of(entry.stamp.hashed), reads))
    return found
