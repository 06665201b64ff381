"""The counts of a node's caches by name, including garbage-collected caches."""

from __future__ import annotations

from _thread import RLock
from collections import Counter, deque
from collections.abc import Callable
from typing import final
from weakref import ref

from meshcache.host.counters import MAX_NAMES
from meshcache.runtime.metrics.counters import ReadCounters
from meshcache.runtime.metrics.figures import Counts, merge_counts, shorten_name
from meshcache.store.accounts import OTHER_NAME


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
            self._live[ref(counters, self._collected.append)] = name, counters.reader()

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
