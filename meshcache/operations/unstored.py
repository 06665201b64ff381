"""Notice a memoized function whose results keep going unstored.

Some reasons are harmless for one call, such as an invalidation during its load. So they
are reported only after several calls in a row. Once the function has worked, they are
reported if the unstored results have outnumbered the stored ones for long.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, final

from meshcache.clock import NEVER
from meshcache.logs import Logger
from meshcache.runtime.metrics.counters import ReadCounters

MIN_LENGTH: Final = 5
MAX_EXCESS: Final = 20
"""By how many the unstored results may outnumber the stored ones."""
MAX_RELOADS: Final = 20
"""Results in a row that are loaded again within their TTL, without a hit between."""
MAX_LOADED: Final = 256
MIN_SILENCE: Final = 30.0
"""Seconds. A host that dies or restarts is replaced sooner, and is logged by itself."""

_log: Final = Logger("meshcache.values")


@final
class UnstoredStreak:
    """Counts the results that were not stored. Racing threads may lose a count.

    Attributes:
        is_watching: whether it may still warn.
    """

    def __init__(
        self, label: str, counters: ReadCounters, *, is_watching: bool
    ) -> None:
        self.is_watching = is_watching
        self._label = label
        self._counters = counters
        self._length = 0
        self._excess = 0
        self._has_worked = False
        self._last_sent = 0
        self._silent_since = NEVER
        self._loaded: dict[object, float] = {}  # Until when each could have stayed.
        self._reloads = 0
        self._hits = 0

    def record_stored(self) -> None:
        """Count a result that was stored."""
        self._has_worked = True
        self._excess = max(self._excess - 1, 0)
        self._silent_since = NEVER

    def extend(self, reason: str, *, is_usual: bool = False) -> None:
        """Count an unstored result. One that *is_usual* counts only until one works."""
        self._length += 1
        self._excess += not is_usual
        if not self.is_watching:
            return
        if self._length >= MIN_LENGTH and not self._has_worked:
            self._has_worked = self._count_hits() > 0
            if not self._has_worked:
                self._warn(f"the last {MIN_LENGTH}", reason)
        elif self._excess >= MAX_EXCESS:
            self._warn("most of the recent", reason)

    def _count_hits(self) -> int:
        counts = self._counters.as_dict()
        return sum(counts[name] for name in ("near", "host", "peer"))

    def record_load(
        self, key: object, ttl: float | None, sources: Iterable[str], now: float
    ) -> None:
        """Count a result that follows *sources*, which may be what keeps ending it."""
        if len(self._loaded) >= MAX_LOADED:
            self._loaded = {}
        is_early = now < self._loaded.get(key, 0)
        self._loaded[key] = NEVER if ttl is None else now + ttl / 2
        if not is_early:
            return
        hits = self._count_hits()
        self._reloads = self._reloads + 1 if hits == self._hits else 1
        self._hits = hits
        if self._reloads >= MAX_RELOADS and self.is_watching:
            self.is_watching = False
            _log.warning(
                "%s had no hit in its last %d loads. Besides its queries, it follows "
                "%s; read in meshcache.untracked() what changes at every call, and see "
                "`meshcache invalidations`",
                self._label,
                MAX_RELOADS,
                " and ".join(sorted(sources)),
            )

    def _warn(self, which: str, reason: str) -> None:
        self.is_watching = False
        _log.warning(
            "%s results of %s were not cached, the latest because %s",
            which,
            self._label,
            reason,
        )

    def record_old_rows(self, reason: str) -> None:
        """Count a result from a snapshot, as is usual in a process's first ones."""
        self._excess += 1
        if self.is_watching and self._excess >= MAX_EXCESS:
            self._warn("most of the recent", reason)

    def record_unshared(self, now: float) -> None:
        """Count a result that was loaded without a lease."""
        self.extend_if_lasting(
            "its key's host did not answer, or another caller was loading it; run "
            "`meshcache doctor`",
            now,
        )

    def extend_if_lasting(self, reason: str, now: float) -> None:
        """Count an unstored result, unless its *reason* may soon pass."""
        self._silent_since = min(self._silent_since, now)
        if now >= self._silent_since + MIN_SILENCE:
            self.extend(reason)

    def record_sent(self, hashed: int) -> None:
        """Count a result for another host, which does not say whether it stored it."""
        self._silent_since = NEVER
        self._excess = max(self._excess - 1, 0)
        if hashed != self._last_sent:
            self._last_sent, self._length = hashed, 0
        self.extend(
            "its key's host no longer had it at the next call; check its ttl=, what "
            "invalidates it, and that host's max_bytes",
            is_usual=True,
        )
