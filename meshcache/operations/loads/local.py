"""Take a key's lease in this host's store, or wait there for another caller's load.

`lease` explains the terms, and `store.outcomes` which loads can serve a waiter.
`engine/requests/loads.py` does the same for callers on other hosts.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from meshcache.clock import NEVER, ChosenDelay, monotonic, time_ns
from meshcache.codec.failure import decode_failure
from meshcache.engine.ops import Closed, EndLoad, Outcome
from meshcache.hashing import strip_variant
from meshcache.operations.loads.claims import LeaseClaims
from meshcache.operations.outages import wait_until_caught_up
from meshcache.operations.region import Region
from meshcache.operations.steps import Steps, WaitForLease
from meshcache.operations.timing import Subject
from meshcache.results import (
    UNSHARED_LOAD,
    Busy,
    Granted,
    LoadFailed,
    LoadKey,
    OwnerChanged,
    ReadResult,
    Tier,
    TimedOut,
)
from meshcache.runtime.runtime import Runtime
from meshcache.store.outcomes import ABANDONED, FAILED, VALUE, AwaitedLoads
from meshcache.store.record import Entry
from meshcache.store.store import LockUnavailable
from meshcache.wire.messages import LoadLease
from meshcache.wire.requests import RunningLoad

MIN_POLL_INTERVAL: Final = 0.02
MAX_POLL_INTERVAL: Final = 0.5
"""Seconds between a waiter's checks that the lease holder's process is alive."""

STALL_CHECK_INTERVAL: Final = 0.1
"""From this poll interval on, a waiter also takes over from a paused process."""

MAX_TAKEOVER_DELAY: Final = 0.1
"""Seconds that the oldest waiters let newer ones go first for an abandoned lease."""


def acquire_here(
    region: Region, runtime: Runtime, op: LoadKey, claims: LeaseClaims, until: float
) -> Steps[Outcome]:
    """Return a key's value or its lease, and wait for a running load *until* then."""
    loads = AwaitedLoads(runtime.store, op.key, op.hashed, op.awaited)
    lease = loads.latest or (yield from acquire_local(runtime, op, claims))
    if not isinstance(lease, LoadLease):
        return lease
    yield Subject("load", region.name, (op.hashed,))
    region.counters.waited()
    claims.has_waited = True
    tag_version = runtime.store.shared.tag_version
    found = yield from _wait_locally(runtime, op, claims, until, loads, lease)
    if runtime.store.shared.tag_version != tag_version:
        claims.is_late |= isinstance(found, Granted | Busy | TimedOut)
    return found


def _wait_locally(  # noqa: PLR0917
    runtime: Runtime,
    op: LoadKey,
    claims: LeaseClaims,
    until: float,
    loads: AwaitedLoads,
    waited: LoadLease,
) -> Steps[Outcome]:
    """Wait for the lease holder's outcome, or for the next lease."""
    port, interval = 0, MIN_POLL_INTERVAL
    while not loads.is_unexpected(waited):
        if not loads.join(waited, monotonic()):
            return UNSHARED_LOAD
        left = max(0.0, until - monotonic())
        known = port
        port = yield WaitForLease(waited, op.hashed, port, min(interval, left))
        if port == known:  # Otherwise the step returned at once: see `WaitForLease`.
            interval = min(2 * interval, MAX_POLL_INTERVAL)
        yield from _defer_to_newer_waiters(runtime, op, loads, until)
        if runtime.closed or monotonic() >= until:
            return Closed() if runtime.closed else TimedOut(loads.describe())
        if interval > STALL_CHECK_INTERVAL and runtime.handle.is_stopped(
            waited, op.hashed
        ):
            host = runtime.store.shared.host
            runtime.end_load(EndLoad(host, waited, op.key, op.hashed), None)
        if not loads.must_stay(op.newer_than, monotonic()):
            found = yield from _ask_again(runtime, op, claims, loads, port)
            if not isinstance(found, LoadLease):
                return found
            waited = found
    return Busy(RunningLoad(runtime.store.shared.host, waited))


def _ask_again(
    runtime: Runtime, op: LoadKey, claims: LeaseClaims, loads: AwaitedLoads, port: int
) -> Steps[Outcome | LoadLease]:
    """Return what a waiter gets now, or else the lease to wait for."""
    if loads.is_new_enough and (outcome := _collect_outcome(loads)):
        return outcome
    found = yield from acquire_local(runtime, op, claims, port)
    if isinstance(found, ReadResult):
        return replace(found, tier=Tier.FILL)
    if isinstance(found, OwnerChanged):
        return found
    lease = found.lease if isinstance(found, Granted) else found
    if lease is None or lease == loads.latest:
        return found
    outcome = _collect_outcome(loads)
    if outcome is not None and lease.is_granted:
        host = runtime.store.shared.host
        runtime.end_load(EndLoad(host, lease, op.key, op.hashed), None)
    return outcome or found


def _defer_to_newer_waiters(
    runtime: Runtime, op: LoadKey, loads: AwaitedLoads, until: float
) -> Steps[None]:
    """If the load was abandoned, pause for longer the longer this caller has waited.

    So the newest caller, which is furthest from its deadline, takes over. The oldest
    would be cancelled in mid-load, and pass the lease on to the next oldest.
    """
    store, now = runtime.store, monotonic()
    outcome = None if runtime.closed else loads.find_outcome(now)
    if outcome is None or outcome.kind != ABANDONED or now >= until:
        return
    entry = store.get(op.key, op.hashed, now)
    if entry is None or entry.version <= op.newer_than:
        age = max(0.0, op.max_wait - (until - now))
        yield ChosenDelay(min(MAX_TAKEOVER_DELAY * age / (age + 1), (until - now) / 2))


def acquire_local(
    runtime: Runtime, op: LoadKey, claims: LeaseClaims, port: int = 0
) -> Steps[ReadResult | Granted | LoadLease | OwnerChanged]:
    """Return a key's value from this host's store, or a lease for `op.timeout`.

    A bare `LoadLease` belongs to another caller. `OwnerChanged` means that the key has
    moved to another host, and `UNSHARED_LOAD` that the store is blocked.
    """
    store, hashed, now = runtime.store, op.hashed, monotonic()
    stamp = store.stamp(hashed)
    if now >= stamp.until:
        cache = strip_variant(op.key).partition(b"\0")[0].decode(errors="replace")
        subject, claims.has_waited = Subject("load", cache, (hashed,)), True
        # An overloaded host is slow to catch up, and must not send all callers to load.
        timeout = None if runtime.is_overloaded else 0
        if not (yield from wait_until_caught_up(runtime, subject, timeout)):
            return UNSHARED_LOAD
        now, stamp = monotonic(), store.stamp(hashed)
    newer_than, me, until = op.newer_than, store.me, now + op.timeout
    claims.local.append((op.key, hashed, until))
    try:
        found = yield from store.acquire_lease(
            op.key, hashed, now, time_ns(), until, me, newer_than, op.tags, port
        )
    except LockUnavailable:
        return UNSHARED_LOAD
    if isinstance(found, LoadLease) and found.is_granted:
        return Granted(found, store.shared.host, Tier.FILL, stamp)
    claims.local.pop()
    if isinstance(found, Entry):
        return ReadResult(found.value, found.expires, found.version, Tier.HOST, stamp)
    return OwnerChanged() if isinstance(found, int) else found


def _collect_outcome(loads: AwaitedLoads) -> Outcome | None:
    """Return the unstored outcome of the load that this caller waited for."""
    left = loads.find_outcome(monotonic())
    if left is None or left.kind == ABANDONED:
        return None
    if left.kind == VALUE:
        return ReadResult(left.content, NEVER, 0, Tier.FILL, None)
    return (
        LoadFailed(decode_failure(left.content))
        if left.kind == FAILED
        else UNSHARED_LOAD
    )
