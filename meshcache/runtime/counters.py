"""Counting reads by the tier that answered, from many threads, without a lock."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from itertools import count, islice
from typing import Final, final

from meshcache.counters import Counters, counter

__all__ = ["OTHERS", "TIERS", "Outcomes", "ReadCounters", "Tiers"]


@dataclass(slots=True)
class Tiers(Counters):
    """Reads of this process's caches, by the tier that answered."""

    near: int = counter("answered by this process's decoded objects")
    host: int = counter(
        "answered from the memory of this host: this node's own range, or a sibling's"
    )
    peer: int = counter("answered by the owner, which had it")
    fill: int = counter("answered by a load, wherever it ran")
    local: int = counter(
        "answered by a loader that ran here for this process alone, because the "
        "mesh could not answer"
    )
    miss: int = counter("not answered: nothing was stored and no loader was given")


@dataclass(slots=True)
class Outcomes(Counters):
    """What else became of reads, beside the tier that answered, and of writes."""

    loads: int = counter(
        "runs of a loader in this process, for its own callers and for peers"
    )
    raised: int = counter(
        "reads of this process that ended with a loader's error or its time-out, "
        "or would have but for an old value"
    )
    stale: int = counter("reads of this process that were given a value beyond its ttl")
    waited: int = counter(
        "reads of this process that found a load of this host under way, and waited"
    )
    unstored: int = counter(
        "results of loads in this process that could not be stored, being too large "
        "or of a type that the codec does not take"
    )
    unwritten: int = counter(
        'writes that did not reach their owner, in caches with on_unreachable="ignore"'
    )


TIERS: Final = tuple(metric.name for metric in Tiers.metrics())
OTHERS: Final = tuple(metric.name for metric in Outcomes.metrics())


@final
class ReadCounters:
    """One counter per tier, and for loads, reads that raised and old values, to call.

    Thread-safe: no count is lost.

    `next` on an `itertools.count` is one step for the interpreter, so it loses
    nothing where `+= 1` from two threads would; and it costs no more.
    """

    __slots__ = ("__weakref__", "_counts", "_start", *TIERS, *OTHERS)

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
    unstored: Callable[[], int]
    unwritten: Callable[[], int]

    def __init__(self) -> None:
        self._counts = {name: count() for name in (*TIERS, *OTHERS)}
        self._start = dict.fromkeys(self._counts, 0)
        for name, counted in self._counts.items():
            setattr(self, name, counted.__next__)

    def at(self, tier: str) -> None:
        """Count a read that *tier* answered."""
        next(self._counts[tier])

    def add(self, tier: str, reads: int) -> None:
        """Count so many *reads* that *tier* answered."""
        next(islice(self._counts[tier], reads, reads), None)

    def as_dict(self) -> dict[str, int]:
        """Return what has been counted since the start or the last `reset`."""
        start = self._start
        return {t: _value(c) - start[t] for t, c in self._counts.items()}

    def reader(self) -> Callable[[], dict[str, int]]:
        """Return a function that reads all counts, resets or not, and outlives this."""
        counts = self._counts
        return lambda: {t: _value(c) for t, c in counts.items()}

    def reset(self) -> None:
        """Count from nothing again. What `reader` returned goes on counting."""
        self._start = {t: _value(c) for t, c in self._counts.items()}


def _value(counter: count[int]) -> int:
    # A count can be read without moving it by its repr alone: "count(5)".
    return int(repr(counter)[6:-1])
