"""Store a result under a second lease, if its first one cannot take it.

That is so if the load has read a scope which its key lacks, or has read a memoized call
only after that was invalidated, as when it has `set` the call itself. The store judges
all tags from the beginning of a lease, and would refuse such a result.

The second lease begins too late to notice what was invalidated during the load. So:

    1. The first lease stores a *marker*, an expired entry with the result's other tags.
    2. The caller takes the second lease.
    3. If the marker is still there, neither its key nor one of those tags has been
       invalidated. This host's marks tell the same of the calls since they were read.

From step 2 on, an invalidation reaches the second lease.

The store lets no marker replace an entry, such as a stale result. That entry is deleted
instead, so that the next load can be stored.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import Any, Final

from meshcache.clock import monotonic
from meshcache.codec.envelope import Envelope, Kind
from meshcache.codec.failure import ABSENT_FAILURE, encode_failure
from meshcache.errors import PeerUnavailable
from meshcache.operations.freshness import Age, StorePolicy
from meshcache.operations.loads.lease import (
    MIN_WAIT,
    Absent,
    PendingLoad,
    acquire,
    fail_loads,
)
from meshcache.operations.reads import UNSTORED, CachedValue
from meshcache.operations.remote.reads import read_one
from meshcache.operations.steps import Steps
from meshcache.operations.writes import write_one
from meshcache.results import Granted, LoadKey, ReadResult
from meshcache.runtime.loading.chain import ActiveLoad
from meshcache.runtime.runtime import Runtime
from meshcache.store.record import Entry
from meshcache.wire.messages import Change, Verb

MARKER_MS: Final = 5000
HEAD_START: Final = 0.02
"""Seconds for which a reader of a marker leaves the second lease to its writer."""

Place = tuple[object, LoadKey, StorePolicy]
"""Where and how a result is stored, beginning with its key in the near cache."""


def has_read_after_invalidation(pending: PendingLoad, active: ActiveLoad) -> bool:
    """Return whether only calls that were read afterwards outdate a load's lease."""
    lease, runtime = pending.granted.lease, pending.runtime
    if lease is None or active.private or active.has_too_many_tags:
        return False
    covers = runtime.store.shared.tags.covers
    return covers(lease.version, [*active.read_at]) and not active.is_outdated(covers)


def move_result(
    first: PendingLoad, place: Place, value: Any, seconds: float, active: ActiveLoad
) -> Steps[CachedValue]:
    """End the *first* lease, and store its *value* at *place* if it is current."""
    region, runtime, lease = first.region, first.runtime, first.granted.lease
    assert lease is not None
    shared, (near_key, op, policy) = runtime.store.shared, place
    tags = tuple(active.tag_hashes - active.read_at.keys())
    marker = Envelope(
        encode_failure(ABSENT_FAILURE), 2 * MARKER_MS, 0, tags, Kind.ERROR
    )
    yield from first.store_encoded(marker.wrap(), MARKER_MS)
    newer_than = lease.version if op.key == first.op.key else 0
    op = op._replace(loader="", args=b"", wait_timeout=MIN_WAIT, newer_than=newer_than)
    op = op._replace(awaited=None)
    found = yield from acquire(region, runtime, op, first.claims)
    if isinstance(found, Granted) and found.lease is not None:
        second = replace(first, near_key=near_key, policy=policy, granted=found, op=op)
        entry = yield from read_at_owner(runtime, first.op)
        is_marked = entry is not None and entry.version == lease.version
        is_same_store = runtime.store.shared is shared
        if is_marked and is_same_store and not active.is_outdated(shared.tags.covers):
            active.tag_hashes.update(op.tags)
            return (yield from second.complete(value, seconds, active))
        yield from fail_loads([second], Absent(), active)
        if entry is not None and entry.version == first.op.newer_than:
            deletion = Change(first.op.key, b"", 0, when=entry.version)
            with suppress(PeerUnavailable):
                yield from write_one(region, runtime, Verb.SET, deletion)
    return CachedValue(value, Age.FRESH, UNSTORED)


def read_at_owner(runtime: Runtime, op: LoadKey) -> Steps[Entry | ReadResult | None]:
    """Return the owner's entry, without counting a read."""
    if runtime.store.holds(op.hashed):
        return runtime.store.get(op.key, op.hashed, monotonic())
    got = yield from read_one(runtime, op.key, op.hashed, ask_owner=True, waits=False)
    return got or None
