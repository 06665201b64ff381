"""What a process counts about both caches. All figures are sums, so they add up."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from math import ceil, inf, log2
from typing import Final, TypeAlias, final

Counts: TypeAlias = Mapping[str, int]
"""Figures by their name and labels, such as `hits|Redis`."""

_BUCKETS_PER_DOUBLING: Final = 4
_EXPORTED_BOUNDS: Final = (*(2**n / 1e6 for n in range(3, 25)), inf)


@final
class Figures:
    """The figures of one cache in this process. Thread-safe."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = defaultdict(int)

    def count(self, *name: str, by: int = 1) -> None:
        """Add to the figure with this name and labels."""
        self.counts["|".join(name)] += by

    def record_call(self, side: str, operation: str, seconds: float) -> None:
        """Record the duration of a read or a write."""
        bucket = ceil(_BUCKETS_PER_DOUBLING * log2(max(seconds * 1e6, 1)))
        self.counts[f"calls|{side}|{operation}|{bucket}"] += 1

    def record_read(self, side: str, seconds: float, keys: int, hits: int) -> None:
        """Record a read of some keys."""
        self.record_call(side, "read", seconds)
        self.counts[f"hits|{side}"] += hits
        self.counts[f"misses|{side}"] += keys - hits


def select_counts(counts: Counts, *name: str) -> dict[str, int]:
    """Return the figures that begin with this name and labels, by their last label."""
    start = "|".join(name) + "|"
    return {k.removeprefix(start): n for k, n in counts.items() if k.startswith(start)}


def list_durations(counts: Counts, side: str, call: str) -> list[tuple[float, int]]:
    """Return the upper bound in seconds and the count of each bucket, in order."""
    return sorted(
        (2 ** (int(bucket) / _BUCKETS_PER_DOUBLING) / 1e6, count)
        for bucket, count in select_counts(counts, "calls", side, call).items()
    )


def find_percentile(durations: list[tuple[float, int]], percent: int) -> float | None:
    """Return a percentile, rounded up to its bucket; None if there were no calls."""
    left = sum(count for _, count in durations) * percent / 100
    for seconds, count in durations:
        if (left := left - count) <= 0:
            return seconds
    return None


def list_points(counts: Counts, name: str) -> Iterator[tuple[tuple[str, ...], int]]:
    """Yield the labels and values of a metric. Buckets are cumulative."""
    found = select_counts(counts, name)
    if name != "calls":
        yield from (((label.lower(),), count) for label, count in found.items())
        return
    for side, operation in sorted({tuple(each.split("|")[:2]) for each in found}):
        durations = list_durations(counts, side, operation)
        for bound in _EXPORTED_BOUNDS:
            labels = side.lower(), operation, "+Inf" if bound == inf else str(bound)
            yield labels, sum(n for seconds, n in durations if seconds <= bound)
