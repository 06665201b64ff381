"""How a region loads what is missing, and what is old.

One question finds the value where it is stored, or brings the lease to load it
(`lease.acquire`). What is found may be old. Then it is given at once and refreshed
behind its reader (stale), or given only if the load fails or takes long (stale if
error); `freshness` has the rules. A refresh goes the same way as a load, and asks for a
version that is newer than what is there.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from meshcache.clock import monotonic
from meshcache.engine.ops import Got, Granted, LoadKey, Raised, TimedOut
from meshcache.errors import LoadTimeout, RecursiveLoad
from meshcache.operations.around import around
from meshcache.operations.freshness import Age, StorePolicy
from meshcache.operations.lease import Absent, Lease, acquire
from meshcache.operations.reads import UNSTORED, CachedValue, classify
from meshcache.operations.region import Region
from meshcache.operations.steps import PENDING, Refresh, RunHere, Steps
from meshcache.redaction import redact_key
from meshcache.runtime import tracing
from meshcache.runtime.chain import MAX_DEPTH, loading
from meshcache.runtime.failures import error_of
from meshcache.runtime.runtime import Runtime

__all__ = [
    "ALONE_TIMEOUT",
    "LoadRequest",
    "check_circle",
    "counted",
    "load",
    "load_newer",
    "patience",
]

ALONE_TIMEOUT: Final = 3600.0
"""Seconds for an awaitable loader where there is no node, and so no setting."""


@dataclass(slots=True)
class LoadRequest:
    """A value that shall be loaded if nobody has it.

    Attributes:
        near_key: under which it is kept near.
        op: what to ask the engine.
        loader: run here if this caller is the one to load.
        policy: what is stored of what it brings.
        errors: classes of errors raised elsewhere that may be raised here, by name.
    """

    near_key: object
    op: LoadKey
    loader: Callable[[], Any]
    policy: StorePolicy
    errors: Mapping[str, type[Exception]]


def patience(runtime: Runtime | None, timeout: float) -> float:
    """Return for how many seconds a load is waited for; 0 is the node's setting."""
    usual = ALONE_TIMEOUT if runtime is None else runtime.config.load_timeout
    return timeout or usual


def load(region: Region, runtime: Runtime | None, wanted: LoadRequest) -> Steps[Any]:
    """Answer from the host, the owner or a load.

    Raises:
        LoadError, LoadTimeout, RecursiveLoad: see `Cache.get_or_load`.
    """
    tracer = tracing.tracer()
    if tracer is None:
        return _read(region, runtime, wanted)
    return _traced(region, runtime, wanted, tracer)


def _traced(
    region: Region, runtime: Runtime | None, wanted: LoadRequest, tracer: tracing.Tracer
) -> Steps[Any]:
    with tracer.read(region.name) as span:
        op = wanted.op
        if op.loader:
            op = op._replace(args=tracing.pack(span.headers(), op.args))
        return (yield from _read(region, runtime, replace(wanted, op=op), span))


def _read(
    region: Region,
    runtime: Runtime | None,
    wanted: LoadRequest,
    span: tracing.Span | None = None,
) -> Steps[Any]:
    if wanted.op.chain:
        check_circle(region, wanted.op)
    try:
        if runtime is None:
            held = counted(region, (yield from _load_alone(region, wanted)))
        else:
            held = yield from _ask(region, runtime, wanted)
            if held.age is Age.FRESH and held.failure is None:
                region.counters.at(held.got.tier)
            else:
                held = yield from _renew(region, runtime, wanted, held)
    except Absent:
        raise
    except Exception:
        region.counters.raised()
        raise
    if span is not None:
        span.answered(held.got.tier.value)
    return held.value


def check_circle(region: Region, op: LoadKey) -> None:
    """Refuse a load that would wait for itself.

    Raises:
        RecursiveLoad: its own loader has asked for it, or it is within too many.
    """
    if len(op.chain) >= MAX_DEPTH:
        raise RecursiveLoad(
            "RecursiveLoad",
            f"a loader of {region.name!r} is within {MAX_DEPTH} others; load some of "
            "what they ask for before",
        )
    if op.hashed in op.chain:
        raise RecursiveLoad(
            "RecursiveLoad",
            f"a loader of {region.name!r} asked for the key it is loading, "
            f"{redact_key(op.key)}, and would wait for itself; have it compute the "
            "value without asking the cache for the same key",
        )


def _renew(
    region: Region, runtime: Runtime, wanted: LoadRequest, held: CachedValue
) -> Steps[CachedValue]:
    """Answer with an error or an old value, or with what takes its place."""
    match held.age:
        case Age.FRESH:
            return _checked(region, held, wanted)
        case Age.REFRESH_AHEAD | Age.STALE if held.failure is None:
            steps = partial(load_newer, region, runtime, wanted, held)
            yield Refresh(wanted.op.key, steps, 0.0)
            return _checked(region, held, wanted)
        case Age.STALE_IF_ERROR if held.failure is None:
            return (yield from _load_or(region, runtime, wanted, held))
    newer = yield from _ask(region, runtime, _newer(wanted, held))
    return _checked(region, newer, wanted)


def load_newer(
    region: Region, runtime: Runtime, wanted: LoadRequest, held: CachedValue
) -> Steps[CachedValue]:
    """Load what is newer than *held*, for nobody who waits to the end of it.

    Raises:
        LoadError, LoadTimeout: see `Cache.get_or_load`.
    """
    # Nobody waits for a refresh, so it closes no circle.
    newer = _newer(wanted, held)
    op = newer.op._replace(chain=())
    newer = replace(newer, op=op, loader=around(newer.loader))
    found = yield from _ask(region, runtime, newer)
    if found.failure is not None:
        raise error_of(found.failure, wanted.errors)
    return found


def _newer(wanted: LoadRequest, held: CachedValue) -> LoadRequest:
    """Return *wanted*, but for a value that is newer than what is there."""
    return replace(wanted, op=wanted.op._replace(newer_than=held.got.version))


def _checked(region: Region, held: CachedValue, wanted: LoadRequest) -> CachedValue:
    """Return what was found, counted as a read, or raise the error that it is."""
    if held.failure is not None:
        raise error_of(held.failure, wanted.errors)
    return counted(region, held)


def counted(region: Region, held: CachedValue) -> CachedValue:
    """Return what a read is answered with, counted."""
    if not held.fresh:
        region.counters.stale()
    region.counters.at(held.got.tier)
    return held


# --- old values ------------------------------------------------------------------


def _load_or(
    region: Region, runtime: Runtime, wanted: LoadRequest, held: CachedValue
) -> Steps[CachedValue]:
    """Load, but give the old value if that fails or takes too long.

    Or has failed just now: an origin in trouble is not asked by every read.
    """
    key, background = wanted.op.key, runtime.background
    if not background.is_backing_off(key):
        try:
            soft = region.freshness.soft_timeout
            if soft:
                steps = partial(load_newer, region, runtime, wanted, held)
                newer = yield Refresh(key, steps, soft)
            else:
                newer = yield from _ask(region, runtime, _newer(wanted, held))
            if newer is not PENDING:
                return _checked(region, newer, wanted)
        except RecursiveLoad:
            raise
        except Exception:  # noqa: BLE001 - what is old is given in its place
            region.counters.raised()
            background.failed(key)
    return counted(region, held)


# --- the load itself -------------------------------------------------------------


def _ask(region: Region, runtime: Runtime, wanted: LoadRequest) -> Steps[CachedValue]:
    """Return what the owner has or brings, or what this caller loads."""
    near_key, op = wanted.near_key, wanted.op
    answer = yield from acquire(region, runtime, op)
    outcome = answer.outcome
    if isinstance(outcome, Granted):
        ticket, policy = answer.ticket, wanted.policy
        lease = Lease(region, runtime, near_key, policy, outcome, ticket, op)
        region.counters.loads()
        scope, began = _scope(region, op), monotonic()
        try:
            value = yield RunHere(wanted.loader, scope, op.timeout, lease.give_up)
            return (yield from lease.brought(value, monotonic() - began, scope))
        except BaseException as error:
            lease.failed(error, scope)
            raise
    match outcome:
        case Got() as got:
            held = classify(region, runtime, near_key, got)
            if held is not None and (held.age is not Age.GONE or not op.newer_than):
                return held
        case Raised(failure):
            raise error_of(failure, wanted.errors)
        case TimedOut():
            raise LoadTimeout(
                "LoadTimeout",
                f"no value for {redact_key(op.key)} within {op.timeout} s; the loader "
                "may still be running; raise load_timeout= if it needs so long",
            )
    # Nobody could answer, or what came cannot be read: this caller loads alone.
    return (yield from _load_alone(region, wanted))


def _load_alone(region: Region, wanted: LoadRequest) -> Steps[CachedValue]:
    """Load for this caller, and nobody else."""
    region.counters.loads()
    value = yield RunHere(wanted.loader, _scope(region, wanted.op), wanted.op.timeout)
    return CachedValue(value, Age.FRESH, UNSTORED)


def _scope(region: Region, op: LoadKey) -> loading:
    return loading((*op.chain, op.hashed), cache=region.name, declared=op.tags)
