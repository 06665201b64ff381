"""Reload a key on request, and replace its stored value.

Like a write, it overrides loads that began earlier and removes the key's other
variants. Like a load, it runs under a lease, so an invalidation meanwhile wins. Readers
get the previous value until the new one is stored, and keep it if the loader fails.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

from meshcache.clock import monotonic
from meshcache.engine.ops import EndLoad
from meshcache.operations.loads.lease import acquire
from meshcache.operations.loads.single import (
    LoadRequest,
    load_unshared,
    load_with_lease,
)
from meshcache.operations.region import Region
from meshcache.operations.remote.reads import read_one
from meshcache.operations.steps import Steps
from meshcache.operations.writes import delete_many, write_one
from meshcache.results import UNSHARED_LOAD, Granted, LoadKey, ReadResult
from meshcache.runtime.runtime import Runtime
from meshcache.store.record import Entry
from meshcache.wire.fields import U64_MAX, ttl_of
from meshcache.wire.messages import Item, Status, Verb, When

MAX_ATTEMPTS: Final = 8
"""Attempts against concurrent refreshes, after which the entry is deleted instead."""


def refresh(
    region: Region, runtime: Runtime | None, request: LoadRequest
) -> Steps[Any]:
    """Run the loader here and return its result. The previous value is gone by then.

    Raises:
        NodeClosed, PeerUnavailable, SerializationError, ValueTooLarge: as a write does.
    """
    op = request.op._replace(loader="", args=b"")
    request = replace(request, op=op, strict=True)
    if runtime is None:
        yield from delete_many(region, None, [op.key])  # Raises if the node stopped.
        return (yield from load_unshared(region, request)).value
    previous = yield from _override_earlier_loads(region, runtime, op)
    found = yield from acquire(region, runtime, op._replace(newer_than=U64_MAX))
    granted = found if isinstance(found, Granted) else UNSHARED_LOAD
    loaded = yield from load_with_lease(region, runtime, request, granted)
    outdated = None if previous == loaded.got.value else previous
    if not (yield from _await_replacement(region, runtime, op, outdated)):
        yield from delete_many(region, runtime, [op.key])
    elif runtime.store.coherence.is_active:
        # Hosts may have copied the previous value meanwhile. A write that changes
        # nothing waits for those copies like any other.
        unchanged = Item(op.key, b"", 0, when=When.NOTHING)
        yield from write_one(region, runtime, Verb.TOUCH, unchanged)
    return loaded.value


def _override_earlier_loads(
    region: Region, runtime: Runtime, op: LoadKey
) -> Steps[bytes | None]:
    """Write the entry back unchanged, or delete an absent one; return its bytes."""
    entry: Entry | ReadResult | None
    for _ in range(MAX_ATTEMPTS):
        if runtime.store.holds(op.hashed):
            entry = runtime.store.get(op.key, op.hashed, monotonic())
        else:
            read = read_one(runtime, op.key, op.hashed, ask_owner=True, waits=False)
            entry = (yield from read) or None
        if entry is None:
            break
        ttl_ms = ttl_of(entry.expires, monotonic())
        item = Item(op.key, entry.value, ttl_ms, when=entry.version)
        if (yield from write_one(region, runtime, Verb.SET, item)).status is Status.HIT:
            return entry.value
    yield from delete_many(region, runtime, [op.key])
    return None


def _await_replacement(
    region: Region, runtime: Runtime, op: LoadKey, outdated: bytes | None
) -> Steps[bool]:
    """Return whether a new value is stored, by this refresh or one that overrode it."""
    for _ in range(MAX_ATTEMPTS):
        found = yield from acquire(region, runtime, op)
        if isinstance(found, Granted) and found.lease is not None:
            unused = EndLoad(found.store, found.lease, op.key, op.hashed)
            runtime.end_load(unused, None)
        if not isinstance(found, ReadResult) or not found.version:
            break
        if found.value != outdated:
            return True
        op = op._replace(newer_than=found.version)
    return False
