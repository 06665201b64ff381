"""Notice a memoized function whose results are never stored.

Some reasons are harmless for one call, such as an invalidation during its load. So they
are reported only after several calls in a row, and never once the function has worked.
"""

from __future__ import annotations

from typing import Final, final

from meshcache.clock import NEVER
from meshcache.logs import Logger
from meshcache.runtime.metrics.counters import ReadCounters

MIN_LENGTH: Final = 5
MIN_SILENCE: Final = 30.0
"""Seconds. A host that dies or restarts is replaced sooner, and is logged by itself."""

_log: Final = Logger("meshcache.values")


@final
class UnstoredStreak:
    """Consecutive results that were not stored. Racing threads may lose a count."""

    def __init__(
        self, label: str, counters: ReadCounters, *, is_watching: bool
    ) -> None:
        self.is_watching = is_watching
        self._label = label
        self._counters = counters
        self._length = 0
        self._last_sent = 0
        self._silent_since = NEVER

    def extend(self, reason: str) -> None:
        """Count a result that was not stored."""
        self._length += 1
        if self.is_watching and self._length >= MIN_LENGTH:
            self.is_watching = False
            counts = self._counters.as_dict()
            if not any(counts[name] for name in ("near", "host", "peer")):
                _log.warning(
                    "the last %d results of %s were not cached, the latest because %s",
                    MIN_LENGTH,
                    self._label,
                    reason,
                )

    def extend_if_lasting(self, reason: str, now: float) -> None:
        """Count a result that was not stored, unless the *reason* may soon pass."""
        self._silent_since = min(self._silent_since, now)
        if now >= self._silent_since + MIN_SILENCE:
            self.extend(reason)

    def record_unshared(self, now: float) -> None:
        """Count a result that was loaded without a lease."""
        self.extend_if_lasting(
            "its key's host did not answer, or another caller was loading it; run "
            "`meshcache doctor`",
            now,
        )

    def record_sent(self, hashed: int) -> None:
        """Count a result for another host, which does not say whether it stored it."""
        self._silent_since = NEVER
        if hashed != self._last_sent:
            self._last_sent, self._length = hashed, 0
        self.extend(
            "its key's host no longer had it at the next call; check its ttl=, what "
            "invalidates it, and that host's max_bytes"
        )
