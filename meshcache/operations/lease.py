"""Asking for a value or for the lease to load it, and handing in what the load brought.

Where this host holds the key, the lease lies in its store, and no message is needed: a
caller finds the value, takes the lease, or waits until the caller that has it is done.
Where another host does, the engine asks that one.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final

from meshcache.clock import NEVER, monotonic, time_ns
from meshcache.codec.envelope import MARK, unwrap
from meshcache.codec.failure import Failure, packed, unpacked
from meshcache.codec.fields import expiry_of
from meshcache.codec.messages import Lease as StoreLease
from meshcache.engine.ops import (
    Busy,
    Closed,
    EndLoad,
    Got,
    Granted,
    Here,
    LoadKey,
    Outcome,
    Raised,
    Tier,
    TimedOut,
)
from meshcache.errors import LoadTimeout, SerializationError, ValueTooLarge
from meshcache.operations.freshness import Age, StorePolicy
from meshcache.operations.reads import UNSTORED, CachedValue, keep_near
from meshcache.operations.region import Region
from meshcache.operations.remote import (
    ALONE,
    fill_remote,
    is_soon_here,
    read_copy,
    read_one,
    take_one,
)
from meshcache.operations.steps import Answer, Await, Steps
from meshcache.runtime.chain import loading
from meshcache.runtime.failures import failure_of
from meshcache.runtime.runtime import Runtime
from meshcache.runtime.tickets import SyncTicket, Ticket
from meshcache.store.near import admits
from meshcache.store.record import Entry
from meshcache.store.segment import UNSHARED, Code
from meshcache.store.store import Stuck
from meshcache.store.waits import AGAIN, FAILED, VALUE, look, pack

__all__ = ["UNASKED", "Absent", "Lease", "acquire", "take_here"]

UNASKED: Final = SyncTicket()
"""The ticket of what this host's store answers; nobody settles it."""

NAP: Final = 0.02, 0.5
"""Seconds of the first sleep, and of the longest, of a caller that is woken otherwise:
it looks whether the process that loads still lives."""

BRIEF: Final = 0.1
"""Once its sleeps are longer, it also ends the lease of a process that was stopped."""


class Absent(Exception):
    """A loader of many keys brought nothing for this one.

    Nothing is stored, and who waits for it loads for itself.
    """


def acquire(region: Region, runtime: Runtime, op: LoadKey) -> Steps[Answer]:
    """Return the value of a key as it is stored, the lease to load it, or an error."""
    until = monotonic() + op.timeout
    here = runtime.store.holds(op.hashed)
    while not runtime.closed:
        if here:
            found: Outcome | StoreLease = yield from take_here(runtime, op, until)
            if isinstance(found, StoreLease):
                found = yield from _wait_here(region, runtime, op, until, found)
            answer = Answer(UNASKED, found)
        else:
            answer = yield from _acquire_there(runtime, op, until)
        if type(answer.outcome) is not Here:
            return answer
        # The engine says that it is here, or the store that it is not.
        here = not here
    return Answer(UNASKED, Closed())


def _acquire_there(runtime: Runtime, op: LoadKey, until: float) -> Steps[Answer]:
    """Take the lease from another host's store, or have the engine wait for it there.

    A loader that may run there is the engine's to ask for, too.
    """
    found: Got | Granted | Busy | None
    if not op.loader:
        found = yield from take_one(
            runtime,
            op.key,
            op.hashed,
            until - monotonic(),
            op.tags,
            op.newer_than,
        )
        if not isinstance(found, Busy):
            return Answer(UNASKED, found)
        if (yield from is_soon_here(runtime, op.hashed)):
            return Answer(UNASKED, Here())
    elif not op.newer_than:
        silent_at = monotonic() + runtime.config.request_timeout
        found = yield from read_one(runtime, op.key, op.hashed)
        if found is not None:
            return Answer(UNASKED, found)
        if monotonic() >= silent_at:
            return Answer(UNASKED, ALONE)
    answer: Answer = yield op._replace(timeout=max(0.001, until - monotonic()))
    if isinstance(answer.outcome, Granted) and answer.outcome.lease is None:
        copy = yield from read_copy(runtime, op.key, op.hashed)
        if copy is not None and copy.version > op.newer_than:
            return Answer(UNASKED, copy)
    return answer


def _wait_here(
    region: Region, runtime: Runtime, op: LoadKey, until: float, waited: StoreLease
) -> Steps[Outcome]:
    """Wait for the caller that has the lease, for what it brings or the next lease."""
    region.counters.waited()
    port, nap = 0, NAP[0]
    while True:
        left = max(0.0, until - monotonic())
        known, port = port, (yield Await(waited, op.hashed, port, min(nap, left)))
        if port == known:  # Else nobody has waited: see `Await`.
            nap = min(2 * nap, NAP[1])
        if runtime.closed or monotonic() >= until:
            return Closed() if runtime.closed else TimedOut()
        if nap > BRIEF and runtime.place.is_stopped(waited, op.hashed):
            host = runtime.store.shared.host
            runtime.finish(EndLoad(UNASKED, host, waited, op.key, op.hashed), None)
        found = yield from take_here(runtime, op, until, port)
        if isinstance(found, Got):
            return replace(found, tier=Tier.FILL)
        if isinstance(found, Here):
            return found
        lease = found.lease if isinstance(found, Granted) else found
        if lease is None:
            return ALONE
        parcel = _left_for(runtime, op, waited, lease)
        if parcel is not None:
            return parcel
        if isinstance(found, Granted):
            return found
        waited = lease


def take_here(
    runtime: Runtime, op: LoadKey, until: float, port: int = 0
) -> Steps[Got | Granted | StoreLease | Here]:
    """Return what this host's store has of a key: its value, or a lease to load it.

    That is somebody else's if it is not granted. `Here` is that another host holds the
    key by now, and `ALONE` that the store cannot be asked.
    """
    store, hashed, now = runtime.store, op.hashed, monotonic()
    stamp = store.stamp(hashed)
    newer_than, me = op.newer_than, store.me
    try:
        found = yield from store.take(
            op.key, hashed, now, time_ns(), until, me, newer_than, op.tags, port
        )
    except Stuck:
        return ALONE
    if isinstance(found, Entry):
        return Got(found.value, found.expires, found.version, Tier.HOST, stamp)
    if isinstance(found, int):
        return Here()
    return Granted(found, store.shared.host, Tier.FILL, stamp) if found.born else found


def _left_for(
    runtime: Runtime, op: LoadKey, waited: StoreLease, found: StoreLease
) -> Outcome | None:
    """Return what the load that this caller waited for left, where it stored nothing.

    By then the caller may have been granted the lease of the next load: it gives that
    back.
    """
    if waited.token == found.token:
        return None
    store = runtime.store
    left = look(store, waited, op.key, op.hashed, monotonic())
    if left is None or left.kind == AGAIN:
        return None
    if found.born:
        host = store.shared.host
        given_back = EndLoad(UNASKED, host, found, op.key, op.hashed)
        runtime.finish(given_back, None)
    if left.kind == VALUE:
        return Got(left.content, NEVER, 0, Tier.FILL, None)
    return Raised(unpacked(left.content)) if left.kind == FAILED else ALONE


@dataclass(slots=True)
class Lease:
    """A load that this caller was granted, and how it hands in what came of it."""

    region: Region
    runtime: Runtime
    near_key: object
    policy: StorePolicy
    granted: Granted
    ticket: Ticket
    op: LoadKey

    def brought(self, value: Any, cost: float, scope: loading) -> Steps[CachedValue]:
        """Give what was loaded in *cost* seconds to all who wait, and to the store.

        It bears the tags that its loader has *told*, too. What this host has stored is
        kept near if a read from there would be (`admits`).
        What cannot be stored is the caller's all the same, and each that waits loads.

        Raises:
            SerializationError, ValueTooLarge: that, where the node is `strict`.
        """
        region, runtime = self.region, self.runtime
        key = self.op.key
        if scope.private:
            self._end(None, 0, None)
            return CachedValue(value, Age.FRESH, UNSTORED)
        try:
            policy = self.policy._replace(tags=scope.stored_tags())
            stored, ttl_ms = region.encode_loaded(value, policy, cost)
            region.check_size(runtime, key, stored)
        except (SerializationError, ValueTooLarge) as error:
            if runtime.config.strict:
                raise
            region.keep_out(error)
            self._end(None, 0, UNSHARED)
            return CachedValue(value, Age.FRESH, UNSTORED)
        return (yield from self._store(value, stored, ttl_ms))

    def _store(self, value: Any, stored: bytes, ttl_ms: int) -> Steps[CachedValue]:
        region, runtime, granted = self.region, self.runtime, self.granted
        key, hashed, lease = self.op.key, self.op.hashed, granted.lease
        store, now = runtime.store, monotonic()
        expires, stamp = expiry_of(ttl_ms, now), granted.stamp if ttl_ms else None
        if lease is not None and granted.store == store.shared.host:
            parcel = pack(VALUE, key, stored)
            try:
                code = yield from store.finish(
                    lease, key, hashed, stored, expires, now, time_ns(), parcel
                )
            except Stuck:
                self._end(stored, ttl_ms, parcel)
                code = Code.NOTHING
            if code == Code.NOTHING:
                stamp = None  # Another value may be there by now.
            elif code >= Code.VERSION and stamp and region.near_seconds:
                worth = admits(runtime.near.door, hashed, stamp.generation, len(stored))
                stamp = stamp if worth else None
        elif lease is not None:
            seconds = max(0.0, expires - now)
            if not (yield from fill_remote(runtime, granted, key, stored, seconds)):
                self._end(stored, ttl_ms, None)
        got = Got(stored, expires, 0, granted.tier, stamp)
        if stamp is not None and region.near_seconds:
            envelope = unwrap(stored) if stored[:1] == MARK else None
            keep_near(region, runtime, self.near_key, value, got, envelope=envelope)
        return CachedValue(value, Age.FRESH, got)

    def failed(self, error: BaseException, scope: loading) -> None:
        """Tell all who wait how the load failed.

        A raised error is the answer to all of them. A caller that was stopped
        (cancelled, interrupted, out of time) has none, and the next one loads.
        """
        if (
            scope.private
            or isinstance(error, LoadTimeout | Absent)
            or not isinstance(error, Exception)
        ):
            self._end(None, 0, None)
        elif self.policy.remembers(error):
            stored, ttl_ms = self.region.encode_error(failure_of(error), self.policy)
            self._end(stored, ttl_ms, pack(VALUE, self.op.key, stored))
        else:
            failure = failure_of(error)
            parcel = pack(FAILED, self.op.key, packed(failure))
            self._end(None, 0, parcel, failure)

    def give_up(self) -> bool:
        """Let somebody else load, if anybody waits: this caller does not get on.

        What it brings all the same is for itself.
        """
        lease, store = self.granted.lease, self.runtime.store
        here = lease if self.granted.store == store.shared.host else None
        if here is not None and not store.is_waited_for(here, self.op.hashed):
            return False
        self._end(None, 0, None)
        return True

    def _end(
        self,
        value: bytes | None,
        ttl_ms: int,
        parcel: bytes | None,
        failure: Failure | None = None,
    ) -> None:
        """Hand in a value, or what is left for those who wait, without waiting."""
        granted, op = self.granted, self.op
        if granted.lease is not None:
            lease = self.ticket, granted.store, granted.lease, op.key, op.hashed
            done = EndLoad(*lease, value, ttl_ms, failure)
            self.runtime.finish(done, parcel)
