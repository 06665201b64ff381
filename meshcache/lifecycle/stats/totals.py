"""Host-wide totals: each process adds the increase of its counters to a shared file.

Reads count in private memory, so hits pay nothing for this. A process publishes about
once a second, before it reads the totals, and when it stops. The totals come from the
file alone, so they never fall, whichever process reads them.
"""

from __future__ import annotations

from _thread import RLock
from collections import Counter, deque
from collections.abc import Callable, Mapping
from pathlib import Path
from time import thread_time
from typing import Any, Final, NamedTuple, final
from weakref import ref

from meshcache.clock import monotonic
from meshcache.config import Config
from meshcache.config.system import IS_POSIX
from meshcache.forks import call_after_fork
from meshcache.host.counters import LOCK_BYTE, MAX_NAMES, CounterFile
from meshcache.host.locks import ByteLock
from meshcache.host.stores import StoreHandle
from meshcache.interrupts import call_locked
from meshcache.lifecycle.stats.sections import PROCESS_COUNTERS
from meshcache.lifecycle.stores import store_path
from meshcache.logs import Logger
from meshcache.runtime.metrics.counters import ReadCounters
from meshcache.runtime.metrics.dependencies import Rows
from meshcache.runtime.metrics.figures import (
    COLUMNS,
    Counts,
    merge_counts,
    shorten_name,
)
from meshcache.store.accounts import OTHER_NAME
from meshcache.store.layout import LAYOUT
from meshcache.store.store import Store
from meshcache.threads import pause

IDENTITY_CACHE: Final = "meshcache.identities"
"""Workers compare their memoized functions in this cache. Figures leave it out."""

PUBLISH_INTERVAL: Final = 1.0

MAX_CPU_SHARE: Final = 0.01
"""A process whose stats are costly to collect publishes less often than that."""

CLOSE_ATTEMPTS: Final = 100
RETRY_DELAY: Final = 0.005

_log = Logger("meshcache.store")

# The nodes of a process share its file locks, so they need a thread lock in common.
_guard = RLock()


def _reset_guard() -> None:
    global _guard  # noqa: PLW0603 - a thread of the parent may hold it
    _guard = RLock()


call_after_fork(_reset_guard)


class Sample(NamedTuple):
    """A process's sections of `Node.stats`, and its counts by cache and dependency."""

    stats: dict[str, Any]
    counts: Counts
    dependencies: Rows


@final
class TotalsPublisher:
    """Adds one running node's counts to its host's totals. Thread-safe.

    Counts from before its creation are left out: an earlier publisher has added them,
    perhaps in the parent of a forked process.
    """

    def __init__(self, handle: StoreHandle, take_sample: Callable[[], Sample]) -> None:
        self.file: Final = _open_or_warn(handle)
        self._lock = ByteLock(handle.locks, LOCK_BYTE)
        self._take_sample: Callable[[], Sample] | None = take_sample
        self._published = _to_rows(take_sample())
        self._due = monotonic() + PUBLISH_INTERVAL

    def publish_if_due(self) -> None:
        """Publish if `PUBLISH_INTERVAL` has passed."""
        if monotonic() >= self._due:
            started = thread_time()
            self.publish()
            pause = (thread_time() - started) / MAX_CPU_SHARE
            self._due = monotonic() + max(PUBLISH_INTERVAL, pause)

    def publish(self) -> bool:
        """Add the new counts. On failure, keep them for later and return False."""
        take_sample = self._take_sample
        if take_sample is None:
            return True
        try:
            metrics, caches, dependencies = _to_rows(take_sample())
        except Exception:  # noqa: BLE001 - must not prevent a shutdown
            _log.debug("Cannot collect this process's counters", exc_info=True)
            return False

        def add() -> bool:
            self.file.metrics.add(_take_increase(metrics, self._published[0]))
            self.file.caches.add(_take_increase(caches, self._published[1]))
            if dependencies and (table := self.file.open_dependencies(create=True)):
                table.add(_take_increase(dependencies, self._published[2]))
            return True

        with _guard:
            if self._take_sample is None:
                return False
            return call_locked(self._lock.try_lock, self._lock.free, add, busy=False)

    def close(self) -> None:
        """Publish for the last time. Call it before leaving the store."""
        for _ in range(CLOSE_ATTEMPTS):
            if self.publish():
                break
            pause(RETRY_DELAY)
        with _guard:
            self._take_sample = None


def _open_or_warn(handle: StoreHandle) -> CounterFile:
    if handle.path is not None:
        try:
            return CounterFile.open(handle.path, create=True)
        except (OSError, ValueError) as error:
            _log.warning(
                "Cannot share counters in %s: %s. Exported metrics will cover only "
                "this process. Free some space there, or set arena_dir.",
                handle.path,
                error,
            )
    return CounterFile()


def _to_rows(sample: Sample) -> tuple[dict[str, list[int]], ...]:
    stats = sample.stats
    metrics = {
        name: [(stats.get(section, {}) if section else stats).get(key, 0)]
        for name, (section, key) in PROCESS_COUNTERS.items()
    }
    caches = {
        name: [counts.get(column, 0) for column in COLUMNS]
        for name, counts in sample.counts.items()
    }
    dependencies = {key: [count] for key, count in sample.dependencies.items()}
    return metrics, caches, dependencies


def _take_increase(
    rows: Mapping[str, list[int]], published: dict[str, list[int]]
) -> dict[str, list[int]]:
    """Return how far *rows* exceed *published*, and raise that to match."""
    increase = {}
    for name, row in rows.items():
        if row != published.get(name):
            old = published.get(name, [0] * len(row))
            new = published[name] = list(map(max, row, old))
            increase[name] = [a - b for a, b in zip(new, old, strict=True)]
    return increase


def find_counter_file(config: Config) -> CounterFile | None:
    """Return the file that a node with these settings would share, if it exists."""
    if not IS_POSIX or not config.host_lane:
        return None
    try:
        return CounterFile.open(Path(f"{store_path(config)}.{LAYOUT}"), create=False)
    except (OSError, ValueError):
        return None


def read_counts(file: CounterFile | None) -> Counts:
    """Return a host's counts by cache."""
    rows = {} if file is None else file.caches.read()
    return {name: dict(zip(COLUMNS, row, strict=False)) for name, row in rows.items()}


def read_dependencies(file: CounterFile | None) -> Rows:
    """Return a host's counts by dependency."""
    table = None if file is None else file.open_dependencies(create=False)
    return {} if table is None else {key: row[0] for key, row in table.read().items()}


def add_usage(counts: Counts, store: Store | None) -> Counts:
    """Return *counts* with each name's `Usage` in *store*."""
    usage = {} if store is None else store.usage()
    usage.pop(IDENTITY_CACHE, None)
    parts = [{shorten_name(name): each._asdict()} for name, each in usage.items()]
    return merge_counts([counts, *parts])


def replace_counters(stats: dict[str, Any], file: CounterFile | None) -> None:
    """Put the host's totals in place of a process's counters; drop them if unknown."""
    totals = {} if file is None else file.metrics.read()
    for name, (section, key) in PROCESS_COUNTERS.items():
        values = stats.setdefault(section, {}) if section else stats
        if file is None:
            values.pop(key, None)
        else:
            values[key] = totals.get(name, [0])[0]


# --- The counts of a node's caches by name, including garbage-collected caches ------


@final
class CacheTotals:
    """Totals for at most `MAX_NAMES` names, and `OTHER_NAME`. Thread-safe."""

    def __init__(self) -> None:
        self._lock = RLock()
        self._live: dict[ref[ReadCounters], tuple[str, Callable[[], dict[str, int]]]]
        self._live = {}
        self._settled: dict[str, Counter[str]] = {}
        # The garbage collector runs at any point, so it only appends here.
        self._collected: deque[ref[ReadCounters]] = deque()

    def __len__(self) -> int:
        return len(self._live)

    def track(self, region: str, counters: ReadCounters) -> None:
        """Include *counters* in the totals of their region."""
        with self._lock:
            self._settle_collected()
            if ref(counters) in self._live:
                return
            name = shorten_name(region)
            if name not in self._settled:
                name = name if len(self._settled) < MAX_NAMES else OTHER_NAME
                self._settled.setdefault(name, Counter())
            read = counters.reader() if counters.is_reported else dict
            self._live[ref(counters, self._collected.append)] = name, read

    def exclude_past(self, counters: ReadCounters) -> None:
        """Leave out what tracked *counters* have counted so far."""
        with self._lock:
            name, read = self._live[ref(counters)]
            self._settled[name].subtract(read())

    def read(self) -> Counts:
        """Return the totals."""
        with self._lock:
            self._settle_collected()
            live = [{name: read()} for name, read in list(self._live.values())]
            return merge_counts([self._settled.copy(), *live])

    def _settle_collected(self) -> None:
        while self._collected:
            name, read = self._live.pop(self._collected.popleft())
            self._settled[name].update(read())

    def after_fork_in_child(self) -> None:
        """Replace the lock, which a thread of the parent may hold."""
        self._lock = RLock()
