"""Serve released partitions at once, and keep track of them until they are filled.

Each source has one `Backfill`. If a source fails before all of its entries have
arrived, the arrival is *cut short*. With backups, the rest is then claimed from those.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from itertools import chain
from typing import Final, final

from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.cluster.peers import Peer
from meshcache.engine.context import Context
from meshcache.engine.dispatch import Signal
from meshcache.engine.effects import TableChanged
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.replication.backfill import Backfill
from meshcache.engine.replication.expectations import Expectations
from meshcache.engine.replication.follower import Bandwidth, confirm_taken
from meshcache.engine.replication.merging import (
    ReleasedPartitions,
)
from meshcache.engine.roles import HeldRole
from meshcache.engine.tasks import Task
from meshcache.hashing import key_hash, partition_of
from meshcache.model import State as MemberState
from meshcache.model import host_id_of, store_of
from meshcache.store.access import LockUnavailable
from meshcache.store.partitions import unpack
from meshcache.store.recovery.lineage import NO_WRITES, WriteHistory
from meshcache.wire.handover import FetchKeys, KeysFetched


@final
class BrokenArrivals:
    """The arrivals that were cut short. Confined to the I/O thread.

    Attributes:
        restorable: what their merge has discarded, and the next one may restore.
    """

    def __init__(
        self, context: Context, manager: PartitionManager, cluster: Cluster
    ) -> None:
        self._context = context
        self._manager = manager
        self._lineage = manager.recovery.lineage
        self._cluster = cluster
        self._partitions: set[int] = set()
        self._version = 0  # Of the latest release that was cut short.
        self.restorable: set[int] = set()

    def add(self, partitions: set[int], backfill: Backfill) -> None:
        """Record that the source of a *backfill* has failed to send *partitions*."""
        self._partitions |= partitions
        self._version = max(self._version, backfill.merge.version)
        source = store_of(backfill.host_id)
        version = self._cluster.hosts.find_last_version(source)
        if (row := self._manager.store.backups.find_row(source)) is not None:
            # This node forgets its contacts with a dead host. A gap that began
            # before this host joined would count against the source's backups.
            version = max(version, row.lost_version)
        self._lineage.add_gap(partitions, version, source)
        self.restorable = backfill.merge.discarded

    def clear(self) -> None:
        """Forget them all, because nothing is arriving any more."""
        self._partitions, self.restorable = set(), set()

    def give_up(self, partitions: list[int], passing: set[int]) -> Task[None]:
        """Complete arriving *partitions* that no host will send the rest of.

        The *passing* ones have got another owner.
        """
        # The host that had the rest is gone, and only the mover had its history.
        unknown = WriteHistory(self._manager.store.new_version(self._context.wall_ns))
        histories = {
            p: NO_WRITES if p in self._partitions else unknown for p in partitions
        }
        orphaned = self._list_orphaned()
        if passing & orphaned:
            yield from self._manager.suspend_arrival(passing & orphaned)
        resumable = self._partitions - orphaned  # Their source still has its side.
        yield from self._manager.finish_arrival(histories, resumable=resumable)
        self._partitions.difference_update(partitions)

    def end_before(self, version: int, resumed: Iterable[int]) -> Task[None]:
        """Complete those from before *version*, unless they have been *resumed*."""
        is_old = self._version <= version
        ended = self._partitions.difference(resumed) if is_old else set()
        histories = dict.fromkeys(ended, NO_WRITES)
        yield from self._manager.finish_arrival(histories, resumable=ended)
        self._partitions -= ended

    def _list_orphaned(self) -> set[int]:
        """Return the partitions whose source is gone."""
        gaps = self._lineage.list_gaps(self._partitions, lambda *_: True)
        running = self._cluster.peers.host_ids
        gone = (gap for gap in gaps if host_id_of(gap.store) not in running)
        return {partition for gap in gone for partition in unpack(gap.partitions)}


@final
class Backfills:
    """The partitions that are served here, but incomplete. Confined to the I/O thread.

    For *on_rejected*, see `Backfill`.

    Attributes:
        running: the backfill from each host.
        finishing: the partitions of ended ones that still wait for the store's locks.
        completed, cut_short, blocked: one of these is emitted after each backfill.
    """

    def __init__(
        self,
        context: Context,
        manager: PartitionManager,
        cluster: Cluster,
        *,
        role: HeldRole,
        bandwidth: Bandwidth,
        on_rejected: Callable[[dict[bytes, int]], object],
    ) -> None:
        self._context = context
        self._manager = manager
        self._store = manager.store
        self._outbox = manager.outbox
        self._ownership = manager.ownership
        self._lineage = manager.recovery.lineage
        self._peers = cluster.peers
        self._router = cluster.router
        self._calls = cluster.calls
        self._role = role
        self.running: Final[dict[bytes, Backfill]] = {}
        self.finishing: Final[set[int]] = set()
        self.broken: Final = BrokenArrivals(context, manager, cluster)
        self.expected: Final = Expectations(manager.store, role)
        self.completed: Final = Signal[[]]()
        self.cut_short: Final = Signal[[]]()
        self.blocked: Final = Signal[[]]()
        self._make_backfill = partial(
            Backfill,
            context,
            manager,
            cluster,
            backfills=self.running.values(),
            on_rejected=on_rejected,
            role=role,
            bandwidth=bandwidth,
        )

    def list_given(self) -> set[int]:
        """Return the partitions that a running backfill brings."""
        return {p for each in self.running.values() for p in each.merge.histories}

    def confirm_repeated(self, peer: Peer, release: ReleasedPartitions) -> set[int]:
        """Confirm and return the partitions that a host has released once more."""
        is_served, has_receipt = self._store.shared.is_served, self._lineage.has_receipt
        receipts = release.make_receipts(peer.member.host_id).items()
        repeated = {p for p, r in receipts if is_served(p) and has_receipt(p, r)}
        if repeated:
            confirm_taken(self._context, self._manager, peer, repeated)
        return repeated

    def accept(
        self, host_id: bytes, release: ReleasedPartitions, but: set[int]
    ) -> Task[set[int]]:
        """Own released partitions from now on, and fetch their entries.

        Return those that must be claimed again, because the store could not take them.
        """
        context, backfill = self._context, self.running.get(host_id)
        known = but.union(backfill.merge.histories) if backfill else but
        fresh = {p: h for p, h in release.histories.items() if p not in known}
        if not fresh:
            return set()
        if backfill is None:
            finish = partial(self.finish, host_id)
            backfill = self._make_backfill(host_id, on_finished=finish)
            backfill.merge.discarded |= self.broken.restorable
            backfill.merge.expected = self.expected.partitions
            self.running[host_id] = backfill
        try:
            opened = yield from backfill.receive(release._replace(histories=fresh))
        except LockUnavailable:
            if not backfill.lanes:
                self.running.pop(host_id, None)
            return {*fresh}
        context.counters.partitions_moved += len(opened)
        self._router.routes.record_owner(opened, context.me.host_id)
        self.running[host_id] = backfill  # Its earlier lanes may have ended meanwhile.
        backfill.add(fresh)
        return set()

    def finish(self, host_id: bytes) -> Task[None]:
        """End a host's backfill, from which nothing more will arrive.

        A partition stays incomplete while other hosts still send entries of it.
        """
        backfill = self.running.pop(host_id)
        if not backfill.is_mover():
            return  # A sibling takes over.
        merge, unfinished = backfill.merge, set[int]()
        histories = merge.histories.copy()
        is_claimed_again = bool(backfill.failed) and self._ownership.replication_enabled
        if is_claimed_again:  # The host's backups have the rest.
            # 1. The source fails before its entries have arrived.
            # 2. This host would keep its history, which lists their keys as written.
            # 3. The source returns, and that history rejects them. So it is left out.
            self.broken.add(backfill.failed & histories.keys(), backfill)
            histories = {p: h for p, h in histories.items() if p not in backfill.failed}
        for other in self.running.values():
            unfinished |= histories.keys() & other.merge.partitions
            other.merge.inherit(merge)
        # The other host keeps the rest, and offers it again.
        taken = [p for p in histories if p not in backfill.failed]
        gaps = frozenset(merge.gaps)
        for partition in taken:
            self._lineage.add_receipt(partition, merge.receipts[partition])
        self.finishing.update(histories)
        try:
            yield from merge.finish(taken)
            yield from self._manager.finish_arrival(
                histories, gaps, unfinished=unfinished, version=merge.version
            )
        except LockUnavailable:
            self.finishing.difference_update(histories)
            self.blocked.emit()
            return
        self.finishing.difference_update(histories)
        self._context.run(backfill.confirm_backed_up(taken))
        (self.cut_short if is_claimed_again else self.completed).emit()
        self._context.out.append(TableChanged(self._router.table))

    def end_cut_short(self, version: int) -> Task[None]:
        """Complete the broken arrivals of a host that was replaced at *version*.

        No host would release the rest until this one has stopped serving them.
        """
        resumed = (p for each in self.running.values() for p in each.merge.partitions)
        return self.broken.end_before(version, resumed)

    def list_unfinished(self, peer: Peer) -> set[int]:
        """Return the partitions that must arrive whole before *peer*'s side is merged.

        It may have been replaced before this host joined. If it failed again in the
        merge, the entries that had waited for its confirmation would be lost.

        The side of a host that this one has lost waits only for a suspected source. It
        may be that source's backup, whose entries would wait in vain for the source.
        """
        if not self._ownership.replication_enabled:
            return set()
        cursor = self._outbox.cursors.read().get(peer.member.store)
        finishing = self.finishing
        sources = self.running.keys() - {peer.member.host_id}
        if cursor and cursor.lost_at:
            alive = (p for p in self._peers if p.member.state is MemberState.ALIVE)
            finishing, sources = set(), sources - {p.member.host_id for p in alive}
        return finishing.union(*(self.running[s].merge.partitions for s in sources))

    def fetch(self, keys: Iterable[bytes]) -> Task[set[bytes]]:
        """Fetch *keys* ahead of their partitions.

        Return those that could not be fetched, and so may exist although the store
        lacks them.
        """
        missing = tuple(filter(self._may_arrive, keys))
        if not missing:
            return set()
        if (mover := self._role.find_holder()) is not None:
            reply = yield from self._calls.ask(mover, partial(FetchKeys, keys=missing))
            failed = reply.away if isinstance(reply, KeysFetched) else missing
            return {*filter(self._may_arrive, failed)}
        unasked, fetches = {*missing}, []
        for backfill in self.running.values():
            released = backfill.merge.histories
            wanted = tuple(k for k in missing if partition_of(key_hash(k)) in released)
            unasked.difference_update(wanted)
            fetches.append(backfill.fetch(wanted))
        failures = yield from self._context.run_all(fetches)
        return {*filter(self._may_arrive, chain(unasked, *failures))}

    def _may_arrive(self, key: bytes) -> bool:
        store, hashed = self._store, key_hash(key)
        is_arriving = store.accepts_writes(hashed) and not store.holds(hashed)
        return is_arriving and store.get(key, hashed, self._context.now) is None
