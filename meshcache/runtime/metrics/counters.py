"""Lock-free counters of a cache: reads by the tier that answered, and changes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import count, islice
from typing import Final, final

from meshcache.clock import monotonic
from meshcache.counters import Counters, counter


@dataclass(slots=True, repr=False, eq=False)
class Tiers(Counters):
    """Reads, by the tier that answered."""

    near: int = counter("hits in the near cache")
    host: int = counter("hits in this host's store or copies")
    peer: int = counter("hits on another host")
    fill: int = counter("misses answered by a load, wherever it ran")
    local: int = counter(
        "misses answered by a load that was not shared, for example because the "
        "owner was unreachable"
    )
    miss: int = counter("misses without a loader")


@dataclass(slots=True, repr=False, eq=False)
class Outcomes(Counters):
    """Loads, and unusual outcomes of reads and writes."""

    loads: int = counter("loader calls, for local callers and for peers")
    raised: int = counter(
        "reads whose load failed or timed out, even if a stale value was served"
    )
    stale: int = counter("reads that were served an expired value")
    waited: int = counter("reads that waited for another caller's load on this host")
    unanswered: int = counter(
        "reads without a loader that gave up waiting for their key's host; they "
        "return the default, but do not count as misses"
    )
    unstored: int = counter(
        "loaded values that could not be stored, as when they were too large, had read "
        "uncommitted rows, or were invalidated during their load"
    )
    undecodable: int = counter(
        "failures to decode a stored value, which is then a miss"
    )
    unwritten: int = counter(
        'writes that did not reach their owner, in caches with on_unreachable="ignore"'
    )


TIERS: Final = tuple(metric.name for metric in Tiers.metrics())
OTHERS: Final = tuple(metric.name for metric in Outcomes.metrics())
_AUDITS: Final = "audits", "audit_errors", "audit_mismatches"
_CHANGES: Final = "writes", "deletes", "invalidations"
_SUMS: Final = "loaded_keys", "load_micros", "mismatch_age_micros"


@final
class ReadCounters:
    """The counters of one cache or function. Call an attribute to count. Thread-safe.

    `next` on an `itertools.count` is atomic, unlike `+= 1`, and just as fast.

    Attributes:
        near_hits: the count behind `near`, which compiled code advances faster.
        is_reported: false for bookkeeping, which the cache's figures leave out.
    """

    __slots__ = (
        "__weakref__",
        "_counts",
        "_start",
        "_sums",
        "is_reported",
        "near_hits",
        *TIERS,
        *OTHERS,
        *_CHANGES,
    )

    near: Callable[[], int]
    host: Callable[[], int]
    peer: Callable[[], int]
    fill: Callable[[], int]
    local: Callable[[], int]
    miss: Callable[[], int]
    loads: Callable[[], int]
    raised: Callable[[], int]
    stale: Callable[[], int]
    waited: Callable[[], int]
    unanswered: Callable[[], int]
    unstored: Callable[[], int]
    undecodable: Callable[[], int]
    unwritten: Callable[[], int]
    writes: Callable[[], int]
    deletes: Callable[[], int]
    invalidations: Callable[[], int]

    def __init__(self) -> None:
        names = *TIERS, *OTHERS, *_CHANGES
        self._counts = {name: count() for name in (*names, *_AUDITS)}
        self._sums = dict.fromkeys(_SUMS, 0)
        self._start = dict.fromkeys((*TIERS, *OTHERS), 0)
        self.is_reported = True
        self.near_hits: Final = self._counts["near"]
        for name in names:
            setattr(self, name, self._counts[name].__next__)

    def count(self, tier: str) -> None:
        """Count a read that *tier* answered, or another event by its name."""
        next(self._counts[tier])

    def add(self, tier: str, reads: int) -> None:
        """Count several *reads* that *tier* answered, or other events by their name."""
        next(islice(self._counts[tier], reads, reads), None)

    def record_load_time(self, started: float, keys: int = 1) -> None:
        """Add a load of *keys* keys that ends now."""
        micros = int((monotonic() - started) * 1e6)
        # The GIL is not released within an addition that calls nothing.
        self._sums["load_micros"] += micros
        self._sums["loaded_keys"] += keys

    def record_mismatch(self, age: float) -> None:
        """Count an outdated entry that an audit found *age* seconds after its write."""
        micros = int(age * 1e6)
        self._sums["mismatch_age_micros"] += micros
        self.count("audit_mismatches")

    def as_dict(self) -> dict[str, int]:
        """Return the tiers and outcomes since the start or the last `reset`."""
        return {t: _value(self._counts[t]) - n for t, n in self._start.items()}

    def reader(self) -> Callable[[], dict[str, int]]:
        """Return a function that reads all counts, even after this object is gone."""
        counts, sums = self._counts, self._sums
        return lambda: {t: _value(c) for t, c in counts.items()} | sums

    def reset(self) -> None:
        """Restart `as_dict` at zero. A `reader` is not affected."""
        self._start = {t: _value(self._counts[t]) for t in self._start}


def _value(counter: count[int]) -> int:
    # Only its repr, "count(5)", reveals a count without advancing it.
    return int(repr(counter)[6:-1])
