"""Record when this host was short of CPU, from the counters of the Linux scheduler.

A late timer would not do as evidence, because a pause or a held GIL also causes that.
Where the counters are missing, no shortage is recorded.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, final

from meshcache.host.cgroups import Cgroup, list_cgroups

SAMPLE_SECONDS: Final = 5.0
MAX_SHORTAGES: Final = 64
"""They cover at least the five minutes of slow calls that `doctor` looks at."""

MIN_THROTTLED_SHARE: Final = 0.5
"""A host is at its limit if it uses its quota up in this share of the periods."""
MIN_QUEUE_SECONDS: Final = 0.002
"""It also lacks CPU if a thread that is ready waits this long for one, on average."""

SCHEDULER_STATS: Final = Path("/proc/thread-self/schedstat")


class Shortage(NamedTuple):
    """A time in which the host was at its CPU limit, or else queued for a CPU."""

    start: float
    end: float
    is_at_limit: bool


class _Sample(NamedTuple):
    at: float
    throttled_seconds: dict[Cgroup, float]
    queued_seconds: float
    timeslices: int


def _read_throttled_seconds(group: Cgroup) -> float:
    """Return the total length of the periods in which a group has used its quota up."""
    lines = (group.folder / "cpu.stat").read_text().splitlines()
    if not (periods := int(dict(map(str.split, lines))["nr_throttled"])):
        return 0.0
    limit = group.folder / ("cpu.max" if group.is_v2 else "cpu.cfs_period_us")
    return periods * int(limit.read_text().split()[-1]) / 1e6


@final
class CpuMonitor:
    """The recent shortages. One thread polls, and any may list them."""

    def __init__(self) -> None:
        self._last: _Sample | None = None
        self._shortages = deque[Shortage](maxlen=MAX_SHORTAGES)

    def poll(self, now: float) -> None:
        """Take a sample if one is due."""
        old = self._last
        if old is not None and now < old.at + SAMPLE_SECONDS:
            return
        self._last = new = _take_sample(now)
        if old is None:
            return
        is_at_limit = any(
            seconds - old.throttled_seconds.get(group, seconds)
            >= MIN_THROTTLED_SHARE * (now - old.at)
            for group, seconds in new.throttled_seconds.items()
        )
        queued = new.queued_seconds - old.queued_seconds
        is_busy = queued >= MIN_QUEUE_SECONDS * (new.timeslices - old.timeslices) > 0
        if is_at_limit or is_busy:
            self._shortages.append(Shortage(old.at, now, is_at_limit))

    def list_shortages(self, now: float) -> list[Shortage]:
        """Return the shortages with times relative to *now*, so 0 or negative."""
        kept = self._shortages.copy()
        return [s._replace(start=s.start - now, end=s.end - now) for s in kept]


def _take_sample(now: float) -> _Sample:
    throttled, queued_ns, timeslices = {}, 0, 0
    for group in list_cgroups("cpu"):
        with suppress(OSError, ValueError, LookupError):
            throttled[group] = _read_throttled_seconds(group)
    with suppress(OSError, ValueError):
        _, queued_ns, timeslices = map(int, SCHEDULER_STATS.read_text().split())
    return _Sample(now, throttled, queued_ns / 1e9, timeslices)
