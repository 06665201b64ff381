"""Flow control: the size of the next batch, and the optional bandwidth limit.

A batch is sent only when the one before it has been applied, so a stream runs at the
speed of its slowest part.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, final

from meshcache.clock import NEVER
from meshcache.engine.context import Context

MIN_BATCH_BYTES: Final = 16 << 10
FIRST_BATCH_BYTES: Final = 256 << 10
MAX_BATCH_BYTES: Final = 1 << 20

FAST_REPLY: Final = 0.2
SLOW_REPLY: Final = 0.5
"""Fractions of the request timeout below and above which the batch size changes."""

BURST_SECONDS: Final = 0.1


@final
@dataclass(slots=True)
class Bandwidth:
    """The limit and the backlog that all streams of a node share."""

    snapshots_resume_at: float = -NEVER
    incoming_bytes: int = 0


@final
class FlowControl:
    """The batch size for one host, adapted so that a slow link causes no timeouts."""

    def __init__(self, context: Context, bandwidth: Bandwidth) -> None:
        self._context = context
        self._bandwidth = bandwidth
        self._limit = min(MAX_BATCH_BYTES, context.config.max_batch_bytes)
        self.batch_bytes = min(FIRST_BATCH_BYTES, self._limit)

    def record_round_trip(self, sent_at: float, size: int) -> None:
        """Adapt to a request that has ended, with or without a reply."""
        share = (self._context.now - sent_at) / self._context.config.request_timeout
        if share > SLOW_REPLY:
            self.batch_bytes = max(self.batch_bytes // 2, MIN_BATCH_BYTES)
        elif share < FAST_REPLY and 2 * size > self.batch_bytes:
            self.batch_bytes = min(2 * self.batch_bytes, self._limit)

    @property
    def snapshot_bytes(self) -> int:
        """The bytes of snapshot that the bandwidth limit allows now.

        The log is never held back, because a follower that loses it has to start over.
        """
        rate = self._context.config.replication_bandwidth
        if rate is None:
            return self.batch_bytes
        if self._context.now < self._bandwidth.snapshots_resume_at:
            return 0
        return min(int(rate * BURST_SECONDS), self.batch_bytes)

    def charge(self, size: int) -> None:
        """Count bytes against the limit, which all streams of the node share."""
        rate = self._context.config.replication_bandwidth
        if rate is not None:
            start = max(
                self._bandwidth.snapshots_resume_at, self._context.now - BURST_SECONDS
            )
            self._bandwidth.snapshots_resume_at = start + size / rate
