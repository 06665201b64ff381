"""Wait while a key's host reloads, joins, hands over, catches up or is silent.

A miss can end a login, so a read without a loader waits for an answer, as a Redis
client does. So does a write. The calls of a process share one `outage_timeout`, which
counts from the first that got no answer. A host that stays away therefore costs that
time once, and not for every call.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Final, final

from meshcache.clock import LocalDelay, monotonic
from meshcache.engine.cluster.joining import FOUNDING_TIMEOUT
from meshcache.hashing import PARTITION_SHIFT
from meshcache.operations.region import Region
from meshcache.operations.steps import Steps
from meshcache.operations.timing import Subject
from meshcache.runtime.runtime import Runtime

RETRY_DELAY: Final = 0.02
TRUST_POLL_INTERVAL: Final = 0.005
LOG_INTERVAL: Final = 60.0

_log = logging.getLogger("meshcache.cache")


@final
class OutageWait:
    """The waiting of one call, which began at the time *started*."""

    __slots__ = ("_has_waited", "_runtime", "_started")

    def __init__(self, runtime: Runtime, started: float) -> None:
        self._runtime = runtime
        self._started = started
        self._has_waited = False

    def find_end(self) -> float:
        """Return the time at which the call stops trying."""
        runtime, since = self._runtime, self._started
        timeout, host_id = runtime.config.outage_timeout, runtime.me.host_id
        if all(member.host_id == host_id for member in runtime.members()):
            since = runtime.started_at  # It may never find another host.
        elif since < runtime.outage.seen_at + timeout:
            since = min(since, runtime.outage.began_at)
        return since + timeout

    def record_failure(self) -> None:
        """Record that the call has had no answer so far."""
        outage = self._runtime.outage
        if self._started >= outage.seen_at + self._runtime.config.outage_timeout:
            outage.began_at = self._started
        outage.seen_at = monotonic()

    def pause(self, hashes: Iterable[int] = ()) -> Steps[bool]:
        """Wait before another attempt for these keys; return False to give up."""
        runtime = self._runtime
        self.record_failure()
        hosts = {runtime.routes[hashed >> PARTITION_SHIFT] for hashed in hashes}
        is_cut_off = hosts and all(map(runtime.upstreams.is_cut_off, hosts))
        self._has_waited = not (
            is_cut_off or runtime.closed or monotonic() >= self.find_end()
        )
        if self._has_waited:
            yield RETRY_DELAY
        return self._has_waited

    def record_success(self) -> None:
        """End the outage, if the call has had its answer after a `pause`."""
        if self._has_waited:
            self._runtime.outage.end()


def wait_until_caught_up(
    runtime: Runtime, subject: Subject, *, has_loader: bool = False
) -> Steps[bool]:
    """Wait for a paused host to catch up; return whether its entries may be read.

    That usually takes one round trip; see `engine.recovery.pauses`.
    """
    shared, config, started = runtime.store.shared, runtime.config, monotonic()
    while (now := monotonic()) >= shared.trusted_until:
        since = min(started, shared.doubted_at_ms / 1000 or started)
        timeout = max(
            config.request_timeout, 0 if has_loader else config.outage_timeout
        )
        if runtime.closed or now >= since + timeout:
            return False
        yield subject
        yield LocalDelay(TRUST_POLL_INTERVAL)
    return True


def report_unanswered(runtime: Runtime, cause: str) -> None:
    """Log that a read has given up, unless another one did so recently."""
    outage, now = runtime.outage, monotonic()
    if now >= outage.logged_at + LOG_INTERVAL and not runtime.closed:
        outage.logged_at = now
        _log.warning(
            "A read was answered as a miss, although its key may exist: %s. The "
            "counter `unanswered` counts such reads; run `meshcache doctor`.",
            cause,
        )


# --- Let the first writes of a node wait until it has a cluster ---------------------

POLL_INTERVAL: Final = 0.02


def await_cluster(region: Region, runtime: Runtime) -> Steps[None]:
    """Wait while the seeds are being looked up, or refuse connections.

    A cache that ignores failed writes does not wait. Both states end within
    `FOUNDING_TIMEOUT`. The node then gets one request timeout to meet the hosts that it
    has found, and one to take its partitions.
    """
    if region.lenient or not runtime.awaits_seeds:
        return
    now, grace = monotonic(), 2 * runtime.config.request_timeout
    end, limit = now + grace, now + FOUNDING_TIMEOUT + grace
    while not runtime.settled and not runtime.closed:
        now = monotonic()
        if runtime.awaits_seeds:
            end = min(now + grace, limit)
        if now >= end:
            return
        yield LocalDelay(POLL_INTERVAL)
