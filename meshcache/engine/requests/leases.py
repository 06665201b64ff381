"""End leases for callers that cannot wait for a reply or a lock.

A caller normally ends its lease itself, or with a `FILL` or `FAIL` request. One that
was cancelled, or could not do that, leaves the lease to its engine, which notifies the
owner with a one-way message.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Final, final

from meshcache.codec.failure import STALLED_FAILURE, Failure, encode_failure
from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.context import Context
from meshcache.engine.ops import EndLoad
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.tasks import Task
from meshcache.hashing import key_hash
from meshcache.model import host_id_of
from meshcache.store.access import LockUnavailable
from meshcache.store.layout import ROWS
from meshcache.store.outcomes import ABANDONED, FAILED, VALUE, encode_outcome
from meshcache.store.remote_leases import expire_lease
from meshcache.store.segment import UNSHARED
from meshcache.wire.messages import LeaseRelease, LeaseSet, LoadLease

LOCKED_RETRY_DELAY: Final = 0.25
"""Seconds between attempts to end a lease while a paused process holds the lock."""


@final
class LeaseReleases:
    """Ends leases, and calls *on_end* after each. Confined to the I/O thread."""

    def __init__(
        self,
        context: Context,
        manager: PartitionManager,
        cluster: Cluster,
        on_end: Callable[[], None],
    ) -> None:
        self._context = context
        self._store = manager.store
        self._peers = cluster.peers
        self._on_end = on_end

    def end(self, load: EndLoad) -> None:
        """End a lease in this host's store, or notify the host that granted it."""
        if load.store != self._context.me.store:
            self._notify_owner(load)
            return
        outcome: bytes | None
        if (
            load.value is not None
            and len(load.value) > self._context.config.max_value_bytes
        ):
            load, outcome = load._replace(value=None, ttl_ms=0), UNSHARED
        elif load.value is not None:
            outcome = encode_outcome(VALUE, load.key, load.value)
        elif load.failure:
            outcome = encode_outcome(FAILED, load.key, encode_failure(load.failure))
        else:
            outcome = ABANDONED
        self._context.run(self._finish(load, outcome))

    def receive(self, message: LeaseSet | LeaseRelease) -> None:
        """End the lease of a caller on another host."""
        if message.store != self._context.me.store:
            return
        load = EndLoad(message.store, message.lease, message.key, key_hash(message.key))
        if isinstance(message, LeaseSet):
            load = load._replace(value=message.value, ttl_ms=message.ttl_ms)
        elif message[3:] == STALLED_FAILURE:
            expire_lease(self._store, load.lease, load.hashed)
            self._on_end()
            return
        elif message.type_name:
            load = load._replace(failure=Failure(*message[3:]))
        self.end(load)

    def release(self, leases: Iterable[tuple[LoadLease, int]]) -> None:
        """Release leases, each given with its key's hash, so that waiters load next."""
        for lease, hashed in leases:
            self.end(EndLoad(self._context.me.store, lease, b"", hashed))

    def _notify_owner(self, load: EndLoad) -> None:
        lease = (load.store, load.lease, load.key)
        peer = self._peers.choose(host_id_of(load.store))
        if peer is None:
            return
        if load.value is None:
            failure = load.failure or Failure("", "", "", b"")
            self._context.send(
                peer.member, LeaseRelease(load.store, load.lease, load.key, *failure)
            )
        else:
            self._context.send(peer.member, LeaseSet(*lease, load.value, load.ttl_ms))

    def _finish(self, load: EndLoad, outcome: bytes | None) -> Task[None]:
        context = self._context
        if not -1 <= load.lease.row < ROWS:
            return  # A peer sent an invalid lease.
        deadline = context.now + context.config.load_timeout
        expires = context.expires(load.ttl_ms) if load.ttl_ms else 0.0
        entry = load.key, load.hashed, load.value, expires
        while True:
            with suppress(LockUnavailable):
                yield from self._store.finish(
                    load.lease, *entry, *context.clock, outcome
                )
                break
            if context.now >= deadline:
                return
            yield LOCKED_RETRY_DELAY
        self._on_end()
