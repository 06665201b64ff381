"""Wait while a key's host reloads, joins, hands over, catches up or is silent.

A miss can end a login, so a read without a loader waits for an answer, as a Redis
client does. So does a write. A cache can have its own `outage_timeout`. The calls of a
process that have the same one share it: it counts from the first that got no answer. A
host that stays away therefore costs that time once, and not for every call. The time
begins anew when the table of members and owners changes, also by a suspicion.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Final, final

from meshcache.clock import NEVER, LocalDelay, monotonic
from meshcache.config.timers import (
    BOOTSTRAP_TIMEOUT,
    PATIENT_TIMEOUT,
    RESTART_TIMEOUT,
)
from meshcache.hashing import PARTITION_SHIFT
from meshcache.logs import Logger
from meshcache.operations.region import Region
from meshcache.operations.steps import Steps, WaitForTurn
from meshcache.operations.timing import Subject
from meshcache.runtime.detached import record_silence
from meshcache.runtime.retries import RetryQueue
from meshcache.runtime.runtime import Outage, Runtime

RETRY_DELAY: Final = 0.02
CAUGHT_UP_DELAY: Final = 0.005
MAX_CAUGHT_UP_DELAY: Final = 0.1
MAX_OVERDUE_SECONDS: Final = 0.5
"""A task whose time is up is woken after this at the latest. Usually the first whose
time is up wakes the others, a few at a time."""
MAX_OUTAGES: Final = 64
LOG_INTERVAL: Final = 60.0

_log = Logger("meshcache.cache")


@final
class Turns:
    """One call's turns at trying again; see `runtime.retries`."""

    __slots__ = ("_cause", "_queue")

    def __init__(self) -> None:
        self._cause: Hashable = None
        self._queue: RetryQueue | None = None

    def wait(self, cause: Hashable, delay: float, end: float) -> Steps[None]:
        """Wait for the next turn, in a call that gives up at the time *end*."""
        if cause != self._cause:
            self.leave()
        self._cause = cause
        timeout = end - monotonic() + MAX_OVERDUE_SECONDS
        self._queue = yield WaitForTurn(cause, delay, timeout)

    def leave(self) -> None:
        """Tell the tasks with the same cause that this one has stopped waiting."""
        if self._queue is not None:
            self._queue.record_exit()
            self._queue = None


def get_outage_timeout(runtime: Runtime, timeout: float | None) -> float:
    """Return a cache's `outage_timeout`, or the node's if that is None."""
    return runtime.config.outage_timeout if timeout is None else timeout


@final
class OutageWait:
    """The waiting of one call, which began at the time *started*.

    *timeout* is the `outage_timeout` of its cache, or None for the node's.
    """

    __slots__ = ("_has_waited", "_runtime", "_started", "_timeout", "_turns")

    def __init__(self, runtime: Runtime, started: float, timeout: float | None) -> None:
        self._runtime = runtime
        self._started = started
        self._timeout = get_outage_timeout(runtime, timeout)
        self._turns = Turns()
        self._has_waited = False

    def _find_outage(self) -> Outage | None:
        """Return the outage that this call belongs to, unless it would begin one."""
        outage = self._runtime.outages.get(self._timeout)
        # A short timeout would otherwise begin again after each gap between two calls.
        gap = max(self._timeout, self._runtime.config.outage_timeout)
        return outage if outage and self._started < outage.seen_at + gap else None

    def find_end(self) -> float:
        """Return the time at which the call stops trying."""
        runtime, since = self._runtime, self._started
        host_id = runtime.me.host_id
        if all(member.host_id == host_id for member in runtime.members()):
            since = runtime.started_at  # It may never find another host.
        elif outage := self._find_outage():
            since = min(since, outage.began_at)
        # The store may have the entry. Only a short timeout says that a miss is cheap.
        if runtime.is_restart and self._timeout >= PATIENT_TIMEOUT:
            return max(since + self._timeout, runtime.started_at + RESTART_TIMEOUT)
        return since + self._timeout

    def record_failure(self) -> None:
        """Record that the call has had no answer so far."""
        outages = self._runtime.outages
        if outage := self._find_outage():
            outage.seen_at = monotonic()
            return
        if len(outages) >= MAX_OUTAGES:
            outages.clear()
        began_at = max(self._started, self._runtime.table_changed_at)
        outages[self._timeout] = Outage(began_at, monotonic())

    def pause(self, hashes: Iterable[int] = ()) -> Steps[bool]:
        """Wait before another attempt for these keys; return False to give up."""
        runtime = self._runtime
        self.record_failure()
        hosts = frozenset(runtime.routes[each >> PARTITION_SHIFT] for each in hashes)
        is_futile = hosts and all(map(runtime.upstreams.is_unreachable, hosts))
        end = self.find_end()
        self._has_waited = not (is_futile or runtime.closed or monotonic() >= end)
        if self._has_waited:
            yield from self._turns.wait((hosts, self._timeout), RETRY_DELAY, end)
        else:
            self._turns.leave()
        record_silence()
        return self._has_waited

    def leave(self) -> None:
        """Stop waiting, without having had an answer."""
        self._turns.leave()

    def record_success(self) -> None:
        """End the outage, if the call has had its answer after a `pause`."""
        self._turns.leave()
        if self._has_waited:
            self._runtime.outages.pop(self._timeout, None)


def wait_until_caught_up(
    runtime: Runtime,
    subject: Subject,
    outage_timeout: float | None,
    since: float = NEVER,
) -> Steps[bool]:
    """Wait for a paused host to catch up; return whether its entries may be read.

    That usually takes one round trip; see `engine.recovery.pauses`. The wait lasts for
    *outage_timeout*, but at least for the time that one request may take. It counts
    from *since* if the call has been waiting since then.
    """
    shared, started = runtime.store.shared, monotonic()
    if started < shared.trusted_until:
        return True
    yield subject
    least = runtime.config.request_timeout
    timeout, turns = max(least, get_outage_timeout(runtime, outage_timeout)), Turns()
    try:
        while (now := monotonic()) >= shared.trusted_until:
            end = min(since, started, shared.doubted_at_ms / 1000 or NEVER) + timeout
            if runtime.closed or now >= end:
                return False
            # Many threads that poll often would keep the GIL from the engine.
            delay = min(max(CAUGHT_UP_DELAY, (now - started) / 4), MAX_CAUGHT_UP_DELAY)
            yield from turns.wait(("catching up", timeout), LocalDelay(delay), end)
    finally:
        turns.leave()
        record_silence()
    return True


def report_unanswered(runtime: Runtime, cause: str) -> None:
    """Log that a read has given up, unless another one did so recently."""
    now = monotonic()
    if now >= runtime.unanswered_logged_at + LOG_INTERVAL and not runtime.closed:
        runtime.unanswered_logged_at = now
        _log.warning(
            "A read was answered as a miss, although its key may exist: %s. The "
            "counter `unanswered` counts such reads; run `meshcache doctor`.",
            cause,
        )


# --- Let the first writes of a node wait until it has a cluster ---------------------

CLUSTER_DELAY: Final = LocalDelay(0.02)


def await_cluster(region: Region, runtime: Runtime) -> Steps[None]:
    """Wait while the seeds are being looked up, or refuse connections.

    A cache that ignores failed writes does not wait. Both states end within
    `BOOTSTRAP_TIMEOUT`. The node then gets one request timeout to meet the hosts that
    it has found, and one to take its partitions.
    """
    if region.lenient or not runtime.awaits_seeds:
        return
    started, grace = monotonic(), 2 * runtime.config.request_timeout
    end, limit = started + grace, started + BOOTSTRAP_TIMEOUT + grace
    turns = Turns()
    while not runtime.settled and not runtime.closed:
        now = monotonic()
        if runtime.awaits_seeds:
            end = min(now + grace, limit)
        if now >= end:
            break
        yield from turns.wait("joining", CLUSTER_DELAY, end)
    turns.leave()
    if monotonic() > started + runtime.config.request_timeout:
        record_silence()
