"""Keep a host that returns from serving its entries before they are merged.

It may not know that it was replaced, and it cannot tell which side of a split was the
larger. So the hosts of the majority tell it. Its partitions then become dormant, as
after a restart, and theirs go on serving. This needs backups, from which a partition
can be merged if one of those hosts dies meanwhile.
"""

from __future__ import annotations

from functools import partial
from typing import Final, final

from meshcache.engine.cluster.calls import Answer, Loss
from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.context import Context
from meshcache.engine.dispatch import Dispatch
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.replication.merging import REUNION_TIMEOUT, SAME_SPLIT_WINDOW
from meshcache.model import State, host_id_of
from meshcache.wire.handover import HostReplaced
from meshcache.wire.messages import Reason, Refused
from meshcache.wire.outgoing import Route
from meshcache.wire.replication import Acknowledged

RETRY_DELAY: Final = 0.02


@final
class Returns:
    """Both sides of a host's return. Confined to the I/O thread."""

    def __init__(
        self,
        context: Context,
        manager: PartitionManager,
        cluster: Cluster,
        dispatch: Dispatch,
    ) -> None:
        self._context = context
        self._manager = manager
        self._cluster = cluster
        cluster.hosts.returning.connect(self._tell_if_outnumbered)
        dispatch.on_request(HostReplaced, self._stop_serving)

    def _tell_if_outnumbered(self, store: int) -> None:
        manager, context = self._manager, self._context
        cursors = manager.outbox.cursors.read()
        row = manager.store.backups.find_row(store)
        if row is None or store not in cursors or not manager.ownership.has_two_holders:
            return
        lost_at, members = cursors[store].lost_at, self._cluster.swim.members()
        dead = {store} | {
            member.store for member in members if member.state is State.DEAD
        }
        together = [
            cursor
            for cursor in cursors.values()
            if cursor.lost_at and abs(cursor.lost_at - lost_at) < SAME_SPLIT_WINDOW
            if (cursor.store in dead if cursor.absent else cursor.met_at > lost_at)
        ]
        back = sum(not cursor.absent for cursor in together)
        if len(manager.ownership.hosts()) - back > len(together):
            row.was_outnumbered = True
            self._tell(store, row.lost_version, context.now + REUNION_TIMEOUT)

    def _tell(self, store: int, version: int, until: float, _now: float = 0.0) -> None:
        context, peer = self._context, self._cluster.peers.choose(host_id_of(store))

        def on_answer(answer: Answer | Loss) -> None:
            if not isinstance(answer, Acknowledged) and context.now < until:
                retry = partial(self._tell, store, version, until)
                context.timers.at(context.now + RETRY_DELAY, retry)

        if peer is not None:
            me = self._manager.store.shared.host
            request = partial(HostReplaced, store=me, version=version)
            self._cluster.calls.request(peer, request, on_answer, avoided_too=True)

    def _stop_serving(self, route: Route, message: HostReplaced) -> None:
        context, manager = self._context, self._manager

        def done(_dormant: list[int]) -> None:
            context.reply(route, Acknowledged(message.rid))
            self._cluster.hosts.reconcile()

        if message.store in manager.ownership.hosts():
            context.run(manager.make_dormant(message.version), done)
        else:  # It would claim its partitions from nobody, and serve them again.
            context.reply(route, Refused(message.rid, Reason.TIMED_OUT))
