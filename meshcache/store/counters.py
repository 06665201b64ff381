"""The counters of a host's store. All processes of the host count together."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from meshcache.counters import Counters, counter, gauge


@dataclass(slots=True, repr=False, eq=False)
class SegmentCounters(Counters):
    """The counters in each segment's header, in this order."""

    entries: int = gauge("entries, including dead ones that are not reclaimed yet")
    evicted_dead: int = counter(
        "expired or invalidated entries whose memory was reclaimed"
    )
    evicted_unexpired: int = counter("live entries evicted: size the store by this")
    index_conflicts: int = counter(
        "of these, entries removed because a new key's set of 16 slots was full"
    )
    ghost_hits: int = counter("keys stored again that had been evicted not long before")
    promoted: int = counter("entries moved from the small ring to the main ring")
    reinserted: int = counter("entries relocated within a ring")
    resets: int = counter("segments emptied because they were corrupt; should be 0")
    evicted_reserved: int = counter(
        "live entries evicted from caches that reserve memory; should be 0"
    )


@dataclass(slots=True)
class StoreCounters(SegmentCounters):
    """The store that the processes of a host share."""

    bytes: int = gauge("used by entries, dead or alive, and gaps", "bytes")
    reserved: int = gauge("taken from the system so far", "bytes")
    max_bytes: int = gauge("the most that the store may take", "bytes")
    copies_bytes: int = gauge(
        "used by copies of other hosts' entries, valid or not", "bytes"
    )
    copies_reserved: int = gauge("taken for copies so far, up to `copy_bytes`", "bytes")
    processes: int = gauge("processes that share the store")
    checksum_misses: int = counter("reads that a concurrent write disturbed")
    lock_retries: int = counter("retries of a segment's lock")


class Counted:
    """The offsets of a segment's counters, in the order of `SegmentCounters`."""

    ENTRIES: Final = 0
    DEAD: Final = 1
    UNEXPIRED: Final = 2
    CONFLICTS: Final = 3
    GHOSTS: Final = 4
    PROMOTED: Final = 5
    REINSERTED: Final = 6
    RESETS: Final = 7
    RESERVED: Final = 8
