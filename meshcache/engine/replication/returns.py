"""Keep a host that returns from serving its entries before they are merged.

It may not know that it was replaced, so the other hosts tell it, and name their side.
If that is larger than its own, or it was only paused, its partitions become dormant, as
after a restart, and theirs go on serving. This needs backups, from which a partition
can be merged if one of those hosts dies meanwhile. Until it has been told, they do not
trust it (`engine.cluster.fences`).

It accepts that news only from a host that it has listed again, for which its own
connections must work. That can be seconds later, so the others keep telling it.
"""

from __future__ import annotations

from functools import partial
from typing import Final, final

from meshcache.clock import time_of
from meshcache.engine.cluster.calls import Answer, Loss
from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.cluster.fences import FenceState, begin_return, end_return
from meshcache.engine.context import Context
from meshcache.engine.dispatch import Dispatch
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.replication.backfills import Backfills
from meshcache.engine.replication.merging import REUNION_TIMEOUT
from meshcache.engine.tasks import Task
from meshcache.model import host_id_of
from meshcache.store.backups import HostRow, Rejoin
from meshcache.wire.handover import HostReplaced
from meshcache.wire.messages import Reason, Refused
from meshcache.wire.outgoing import Route
from meshcache.wire.replication import Acknowledged

RETRY_DELAY: Final = 0.02
LATE_RETRY_DELAY: Final = 0.2


@final
class Returns:
    """Both sides of a host's return. Confined to the I/O thread."""

    def __init__(
        self,
        context: Context,
        manager: PartitionManager,
        cluster: Cluster,
        dispatch: Dispatch,
        backfills: Backfills,
    ) -> None:
        self._backfills = backfills
        self._context = context
        self._manager = manager
        self._cluster = cluster
        cluster.hosts.returning.connect(self._greet)
        dispatch.on_request(HostReplaced, self._stop_serving)

    def _list_side(self) -> set[int]:
        """Return the listed hosts, except those that have just come back."""
        waited, cursors = (
            self._context.count_waited,
            self._manager.outbox.cursors.read(),
        )
        back = {
            cursor.store
            for cursor in cursors.values()
            if cursor.lost_at and waited(cursor.met_at) < REUNION_TIMEOUT
        }
        return self._manager.ownership.hosts().keys() - back

    def _greet(self, store: int) -> None:
        manager = self._manager
        me, row = manager.store.shared.host, manager.store.backups.find_row(store)
        if row is not None and manager.ownership.replication_enabled:
            # A host that was cut off still lists those that it had not given up yet.
            is_confirmed = not manager.store.backups.unconfirmed_loss
            has_others = is_confirmed and row.rejoin & Rejoin.AT_FAULT
            side = self._list_side() if has_others else {me}
            if len(side) > 1:
                begin_return(row, Rejoin.AT_FAULT)
            else:
                is_equal = is_confirmed and self._has_kept_running(row)
                begin_return(row, Rejoin.UNMERGED if is_equal else 0)
            request = partial(
                HostReplaced, store=me, version=row.dead_version, side=(*sorted(side),)
            )
            self._context.run(self._tell(store, request))

    def _has_kept_running(self, row: HostRow) -> bool:
        """Return False if a dead host has restarted, and so serves nothing yet."""
        nodes = self._cluster.peers.list_on_host(host_id_of(row.store))
        return any(node.member.epoch < time_of(row.dead_version) for node in nodes)

    def _tell(self, store: int, request: partial[HostReplaced]) -> Task[None]:
        context, cluster = self._context, self._cluster
        until = context.now + REUNION_TIMEOUT
        while True:
            answer: Answer | Loss = Loss.GONE
            if peer := cluster.peers.choose(host_id_of(store)):
                answer = yield from cluster.calls.ask(peer, request, avoided_too=True)
            if (row := self._manager.store.backups.find_row(store)) is None:
                return
            is_late = context.now >= until
            if isinstance(answer, Acknowledged) or (
                is_late and cluster.fences.read_state(row) is not FenceState.RETURNING
            ):
                end_return(row)
                return
            yield LATE_RETRY_DELAY if is_late else RETRY_DELAY

    def _find_separation(self, message: HostReplaced) -> int:
        """Return the version from which this host has served alone; 0 if it has not."""
        store, since = self._manager.store, message.version
        if loss := store.backups.find_row(store.backups.unconfirmed_loss):
            since = min(since, loss.lost_version)
        return since if store.has_versions_above(since) else 0

    def _make_dormant(self, message: HostReplaced) -> Task[list[int]]:
        alone_since = self._find_separation(message)
        yield from self._backfills.end_cut_short(message.version)
        return (yield from self._manager.make_dormant(message.version, alone_since))

    def _stop_serving(self, route: Route, message: HostReplaced) -> Task[None]:
        context, manager, peers = self._context, self._manager, self._cluster.peers
        refusal = Refused(message.rid, Reason.TIMED_OUT)
        sender = host_id_of(message.store)
        # 1. The sender replaced this host, and promoted its backups.
        # 2. This host returns, and still lists those backups.
        # 3. The partitions that the sender releases would pass for them.
        # So they are forgotten first.
        manager.forget_backups_on(message.store, message.version)
        others = self._list_side() - {context.me.store, *message.side}
        others -= self._cluster.fences.list_new_hosts()  # They took no side.
        own_side = 1 + sum(bool(peers.list_usable(host_id_of(s))) for s in others)
        was_paused = context.now >= manager.store.shared.trusted_until
        must_stop = was_paused or len(message.side) > own_side
        # A host that withdraws or drains is never listed, and its handover would wait.
        weights = {node.member.weight for node in peers.list_on_host(sender)}
        is_awaited = must_stop or weights != {0}
        if is_awaited and message.store not in manager.ownership.hosts():
            # This host has not listed the sender yet. It would claim its dormant
            # partitions from nobody, and serve them again.
            context.reply(route, refusal)
        elif must_stop:
            # A backup host that is still away may have taken over too, and then died.
            listed = manager.ownership.hosts().keys()
            for store in {s for s, _ in manager.store.backups.list_backups()} - listed:
                manager.forget_backups_on(store, message.version)
            dormant = yield from self._make_dormant(message)
            # A partition that was arriving can become dormant only when it has.
            is_left = manager.ownership.review().arriving
            context.reply(route, refusal if is_left else Acknowledged(message.rid))
            if dormant:
                self._cluster.hosts.reconcile()
        else:
            context.reply(route, Acknowledged(message.rid))
