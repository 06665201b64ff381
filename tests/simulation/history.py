"""Check recorded operations for stale reads and for linearizability.

A record has the key, the number of the value written or read, and the monotonic start
and end times. Processes of one host share that clock, so their records can be merged.
Numbers are unique within a key. Misses are not recorded, since a cache may evict.

`stale_reads` finds values that were replaced before the read began. `not_linearizable`
is stricter: all operations on a key must fit one order. It compares zones (Gibbons and
Korach, "Testing Shared Memories", SIAM J. Comput. 26 (1997), section 4). A value's zone
spans from the first end to the last start of the operations on it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Hashable, Iterable
from itertools import pairwise
from math import inf
from typing import Literal, NamedTuple, TypeAlias

Why: TypeAlias = Literal["overwritten", "not yet written", "never written"]


class Write(NamedTuple):
    """A write of value *number*. Use `end=inf` if its outcome is unknown."""

    key: Hashable
    number: int
    start: float
    end: float


class Read(NamedTuple):
    """A read that returned value *number*."""

    key: Hashable
    number: int
    start: float
    end: float


class Stale(NamedTuple):
    """An incorrect read, and the reason."""

    read: Read
    why: Why


def stale_reads(writes: Iterable[Write], reads: Iterable[Read]) -> list[Stale]:
    """Return the reads whose value was already replaced, or not yet written.

    A write replaces those that ended before it began. Overlapping writes may take
    effect in either order.
    """
    written = _by_key(writes)
    limits = {key: _limits(of_key) for key, of_key in written.items()}
    found = []
    for read in reads:
        why = _explain_read(read, limits.get(read.key, {}).get(read.number))
        if why is not None:
            found.append(Stale(read, why))
    return found


def not_linearizable(
    writes: Iterable[Write], reads: Iterable[Read]
) -> dict[Hashable, tuple[int, int]]:
    """Return the keys that are not linearizable, each with two conflicting values.

    Pass only reads that `stale_reads` accepts.
    """
    zones: dict[Hashable, dict[int, tuple[float, float]]] = defaultdict(dict)
    for key, number, start, end in (*writes, *reads):
        first_end, last_start = zones[key].get(number, (inf, -inf))
        zones[key][number] = min(first_end, end), max(last_start, start)
    odds = ((key, _find_conflict(of_key)) for key, of_key in zones.items())
    return {key: pair for key, pair in odds if pair is not None}


def _by_key(writes: Iterable[Write]) -> dict[Hashable, list[Write]]:
    by_key: dict[Hashable, list[Write]] = defaultdict(list)
    for write in writes:
        by_key[write.key].append(write)
    return by_key


def _limits(writes: list[Write]) -> dict[int, tuple[float, float]]:
    """Return the earliest and latest time at which each value could be read."""
    writes = sorted(writes, key=lambda write: write.start)
    starts = [write.start for write in writes]
    # The earliest end of the writes from each one on.
    ends = [inf] * (len(writes) + 1)
    for at in reversed(range(len(writes))):
        ends[at] = min(writes[at].end, ends[at + 1])
    return {
        write.number: (write.start, ends[bisect_right(starts, write.end)])
        for write in writes
    }


def _explain_read(read: Read, limits: tuple[float, float] | None) -> Why | None:
    if limits is None:
        return "never written"
    began, replaced = limits
    if read.end < began:
        return "not yet written"
    return "overwritten" if read.start > replaced else None


def _find_conflict(zones: dict[int, tuple[float, float]]) -> tuple[int, int] | None:
    """Return two values of one key that cannot be ordered."""
    forward = sorted(
        (first_end, last_start, number)
        for number, (first_end, last_start) in zones.items()
        if first_end < last_start
    )
    for (_, until, number), (since, _, other) in pairwise(forward):
        if since < until:
            return number, other
    begins = [zone[0] for zone in forward]
    for number, (first_end, last_start) in zones.items():
        if first_end < last_start:
            continue
        at = bisect_right(begins, last_start) - 1
        if at >= 0 and forward[at][0] < last_start and first_end < forward[at][1]:
            return forward[at][2], number
    return None
