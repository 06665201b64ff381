"""Keep a starting host from serving one side of a partition that has two.

    1. A host dies in a merge, which leaves two sides on two other hosts.
    2. This host joins. One of them releases its side before the other can.
    3. That side alone would give old values and counts.

So a release counts as refused while another host refuses the same partition, which is
then *contested*. A job that has run while all hosts were stopped leaves two sides too.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import chain
from typing import Final, final

from meshcache.clock import NEVER
from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.context import Context
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.replication.merging import (
    discount_explained_gap,
    discount_shared_gap,
)
from meshcache.engine.tasks import Task
from meshcache.store.partitions import State, pack, unpack
from meshcache.wire.recovery import PartitionsReleased
from meshcache.wire.replication import DeclineClaim

MEETING_TIMEOUT: Final = 10.0
"""Seconds that a new node has to meet the hosts that its siblings have listed."""

CONTEST_TIMEOUT: Final = 1.0
"""Seconds for which a new host waits for the other side of a released partition."""

DECLINE_INTERVAL: Final = 0.5
DECLINES: Final = 8
"""A source ignores a decline until it, too, has reassigned the partitions."""


@final
class Deferrals:
    """The releases that this host has not accepted yet. Confined to the I/O thread."""

    def __init__(
        self, context: Context, manager: PartitionManager, cluster: Cluster
    ) -> None:
        self._context = context
        self._store = manager.store
        self._outbox = manager.outbox
        self._ownership = manager.ownership
        self._peers = cluster.peers
        self._contested_at = NEVER
        self._deferred: dict[bytes, set[int]] = {}

    def list_unfamiliar(self, answer: PartitionsReleased) -> set[int]:
        """Return the released partitions of which a starting host has no side."""
        now, shared = self._context.now, self._store.shared
        is_starting = self._is_new() or now < shared.cold_start_until_ms / 1000
        if not is_starting or now >= self._contested_at + CONTEST_TIMEOUT:
            return set()
        return self._list_away(unpack(answer.given))

    def _is_new(self) -> bool:
        """Return whether this host has just joined a cluster with backups."""
        return (
            self._ownership.replication_enabled
            and self._context.now < self._outbox.created_at + MEETING_TIMEOUT
            and not any(c.lost_at for c in self._outbox.cursors.read().values())
        )

    def _list_away(self, partitions: Iterable[int]) -> set[int]:
        get_state = self._store.shared.get_state
        return {p for p in partitions if get_state(p) is State.AWAY}

    def defer(
        self,
        host_id: bytes,
        answer: PartitionsReleased,
        releases: Mapping[int, PartitionsReleased],
    ) -> PartitionsReleased:
        """Return a host's *answer* as it counts beside all *releases* of its round.

        Those are given by store id.
        """
        refused = chain.from_iterable(
            unpack(each.refused) for each in releases.values()
        )
        if contested := self.list_unfamiliar(answer).intersection(refused):
            self._contested_at = min(self._contested_at, self._context.now)
            self._deferred.setdefault(host_id, set()).update(contested)
        answer = answer._replace(refused=pack(contested.union(unpack(answer.refused))))
        if not self._is_new():
            return answer
        all_gaps = [gap for each in releases.values() for gap in each.gaps]
        given = {store: each.given for store, each in releases.items()}
        gaps = (discount_shared_gap(gap, all_gaps) for gap in answer.gaps)
        parts = (discount_explained_gap(gap, given) for gap in gaps)
        return answer._replace(gaps=tuple(chain.from_iterable(parts)))

    def decline_reassigned(self) -> None:
        """Give back the deferred partitions that have got another owner meanwhile.

        Their source would wait for this host, and then drop them. To fetch them from
        there would be to serve one side alone.
        """
        if not self._deferred:
            return
        assigned = {*self._ownership.list_assigned()}
        deferred, self._deferred = self._deferred, {}
        for host_id, partitions in deferred.items():
            self._context.run(self.decline(host_id, partitions))
            if waiting := self._list_away(partitions & assigned):
                self._deferred[host_id] = waiting

    def decline(self, host_id: bytes, partitions: set[int]) -> Task[None]:
        """Tell a host which *partitions* this one neither has nor is to have."""
        for _ in range(DECLINES):
            partitions = self._list_away(
                partitions.difference(self._ownership.list_assigned())
            )
            if not partitions or (peer := self._peers.choose(host_id)) is None:
                return
            message = DeclineClaim(self._store.shared.host, pack(partitions))
            self._context.send(peer.member, message)
            yield DECLINE_INTERVAL
