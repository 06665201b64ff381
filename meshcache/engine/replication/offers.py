"""Tell owners that this host still has entries of their partitions.

After a split, several hosts hold a partition. Its owner has its own side, so it would
never ask. An *offer* makes it claim the partition and merge the entries (`arrivals`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Final, final

from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.cluster.peers import Peer
from meshcache.engine.cluster.queues import Queue
from meshcache.engine.context import Context
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.replication.merging import (
    can_merge,
    has_reunited,
)
from meshcache.engine.tasks import Task
from meshcache.store.partitions import pack
from meshcache.wire.handover import PartitionsOffered, SideOffered

OFFER_INTERVAL: Final = 0.1
"""Seconds between offers after a split, while an owner may serve stale entries."""


@final
class Offers:
    """The offers that this node sends. Confined to the I/O thread."""

    def __init__(
        self, context: Context, manager: PartitionManager, cluster: Cluster
    ) -> None:
        self._context = context
        self._manager = manager
        self._ownership = manager.ownership
        self._peers = cluster.peers
        self._calls = cluster.calls
        self._is_repeating = False
        self._due_at = context.now + cluster.queues.timers.offer_delay
        self._unread: set[bytes] = set()

    def send_due(self) -> None:
        """Offer the partitions that their owners have not claimed in time."""
        context, review = self._context, self._ownership.review()
        timers = self._calls.queues.timers
        if not review.misplaced and not review.leaving:
            self._due_at = context.now + timers.offer_delay
            return
        unreleased = [*review.misplaced, *self._list_orphans(review.leaving)]
        is_urgent = bool(unreleased) and has_reunited(context, self._manager)
        if is_urgent and not self._is_repeating:
            context.run(self._repeat())
        is_due = is_urgent or context.now >= self._due_at
        if not (is_due and can_merge(context, self._manager)):
            return
        self._due_at = max(self._due_at, context.now + timers.offer_interval)
        owners = self._ownership.host_ids()
        sides: defaultdict[bytes, list[int]] = defaultdict(list)
        for partition in unreleased:
            sides[owners[partition]].append(partition)
        # An owner that had its own entries does not notice if a release was lost.
        host_ids = {*sides, *(owners[p] for p in review.leaving)} - self._unread
        for peer in self._peers.choose_on_other_holders(context.me.host_id):
            if peer.member.host_id in host_ids:
                context.run(self._send(peer, sides[peer.member.host_id]))

    def _repeat(self) -> Task[None]:
        self._is_repeating = True
        yield OFFER_INTERVAL
        self._is_repeating = False
        self.send_due()

    def _send(self, peer: Peer, side: list[int]) -> Task[None]:
        """Send an offer, and a ping whose reply shows that the offer has been read."""
        me = self._context.me.node_id
        offer = SideOffered(me, pack(side)) if side else PartitionsOffered(me)
        self._unread.add(peer.member.host_id)
        yield from self._calls.ping(
            peer,
            preceded_by=offer,
            avoided_too=True,
            may_be_slow=True,
            queue=Queue.BACKGROUND,
        )
        self._unread.discard(peer.member.host_id)

    def _list_orphans(self, partitions: Iterable[int]) -> list[int]:
        ledger = self._manager.recovery.ledger
        return [p for p in partitions if ledger.is_orphaned(p) or ledger.is_dormant(p)]
