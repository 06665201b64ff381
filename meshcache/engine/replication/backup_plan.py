"""Decide which hosts keep which backups, and record how far each has come.

A partition's *backup host* is the host that would own it if its owner's failure domain
were lost (`placement.choices`). So when a host dies or shuts down, each partition is
already at its new owner, unless that is in the same domain.

**Until the backup there is complete, the partition keeps the backups that it has**: at
its previous backup host, or at its previous owner. So no move costs it a host.

The table in `store.backups` says which backups are complete, and each `BackupHost` is
the sending node's view of it. The ledger only adds the positions from which a sibling,
or a new owner, can resume without a snapshot.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, final

from meshcache.clock import NEVER, time_of
from meshcache.config.timers import DOUBT_SECONDS
from meshcache.engine.cluster.peers import Peers
from meshcache.engine.context import Context
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.partitions.sets import States
from meshcache.engine.replication.backup_host import BackupHost, Description
from meshcache.engine.replication.follower import Bandwidth, FlowControl
from meshcache.engine.replication.terms import Terms
from meshcache.engine.roles import HeldRole
from meshcache.engine.tasks import Task
from meshcache.hashing import PARTITIONS
from meshcache.model import host_id_of
from meshcache.sets import (
    ALL,
    NONE,
    both,
    find_changed,
    find_words,
    held_by,
    members,
    without,
)
from meshcache.store.backups import BackupState, Lag, Listing, Rejoin
from meshcache.store.partitions import split_by_segment
from meshcache.store.recovery.ledger import digest_hosts
from meshcache.wire.replication import StreamCursor


class _Inputs(NamedTuple):
    """What the assignment of backups depends on."""

    hosts: dict[int, int]
    running: set[int]
    floors: bytes
    tenures: bytes
    inherited: bytes


class _TargetInputs(NamedTuple):
    """What the final backup host of each partition depends on."""

    served: bytes
    here: bytes
    staying: bytes
    backup_hosts: Sequence[bytes]
    hosts: list[bytes]


def _narrow(partitions: set[int], allowed: set[int]) -> set[int]:
    """Return the intersection. It is mostly the first set, which is then not copied."""
    return partitions if partitions <= allowed else partitions & allowed


@final
class BackupPlan:
    """The backups of this host's partitions. Confined to the I/O thread.

    Attributes:
        backups: the record of each other host, by its id, if this node is the sender.
        expected: the result of `list_expected` at the latest change.
        is_moving: whether partitions have yet to come to this host, or to leave it.
        moved_at: when the partitions here, or their backup hosts, last changed.
    """

    def __init__(
        self,
        context: Context,
        manager: PartitionManager,
        peers: Peers,
        *,
        role: HeldRole,
        bandwidth: Bandwidth,
        terms: Terms,
    ) -> None:
        self._context = context
        self._manager = manager
        self._store = manager.store
        self._recovery = manager.recovery
        self._ownership = manager.ownership
        self._peers = peers
        self._role = role
        self._bandwidth = bandwidth
        self._terms = terms
        self.expected: set[int] = set()
        self._served: set[int] = set()
        self._here: set[int] = set()
        self._targets: dict[bytes, set[int]] = {}
        self._tokens: dict[int, int] = {}
        self._resumable: dict[int, set[int]] | None = None
        self._heads: list[StreamCursor] = []
        self._heads_term = 0
        self.hosts_digest = 0
        self.moved_at = self.hosts_changed_at = -NEVER
        self.is_moving = False
        self.backups: dict[bytes, BackupHost] = {}
        self._seen: _Inputs | None = None
        self._basis: _TargetInputs | None = None

    def reset(self, *, is_sender: bool) -> None:
        """Forget what a sibling may have changed in the table and the ledger."""
        self.backups.clear()
        self._seen = self._resumable = None
        if not is_sender:
            self._heads = []

    def update(self, inherited: bytes) -> None:
        """Reassign the backups if hosts, partitions or backups have changed."""
        context, shared = self._context, self._store.shared
        ledger = self._recovery.ledger
        new = _Inputs(
            shared.read_hosts(),
            self._list_running(),
            shared.read_floors(),
            ledger.backup_tenures(),
            inherited,
        )
        seen = self._seen
        if new != seen or any(b.changed for b in self.backups.values()):
            if not seen or (new.hosts, new.running) != (seen.hosts, seen.running):
                self.hosts_changed_at = context.now
                self.hosts_digest = digest_hosts(new.hosts)
                self._update_hosts(new.running)
            if new != seen:
                self._check_tokens(new, seen)
                self._adopt_inherited(inherited, new.floors)
                self._choose_targets(new.floors)
            self._seen = new
            self._choose_hosts()
            self.record_progress(changed=True)
            ledger.backed_up_among = self.hosts_digest
            self.report_overlap()

    def report_overlap(self) -> None:
        """Make a sibling that has taken over read the table and the ledger again.

        Call this after writing to them. They have no lock, and a node can stall for its
        whole term between checking its role and writing.
        """
        if not self._role.is_held:
            self._store.backups.overlaps += 1

    def read_inherited(self) -> bytes:
        """Return the inherited backups, and note the log's heads from before them."""
        store, backups = self._store, self.backups.values()
        heads = [*map(self._manager.stream.read_head, range(len(store.segments)))]
        inherited = store.backups.read_inherited()
        if inherited == bytes(len(inherited)) and not any(b.offered for b in backups):
            self._heads, self._heads_term = heads, store.backups.term
        return inherited

    def rewind(self, backup: BackupHost, adopted: set[int]) -> None:
        """Send *adopted* backups the earlier removals too, in case a writer has failed.

        If the log has lost those, they start over if a write has skipped them, or as
        soon as an earlier one does (`terms`).
        """
        store, heads = self._store, self._heads
        segments = split_by_segment(adopted & backup.kept, len(store.segments))
        for segment, partitions in segments.items():
            if heads and not self._manager.stream.is_lost(segment, heads[segment]):
                backup.rewind(segment, heads[segment])
            elif backup.row.lag and store.backups.term != self._heads_term:
                backup.forget({*partitions})
            else:
                backup.table.adopted_version = store.new_version(self._context.wall_ns)

    def _list_running(self) -> set[int]:
        """Return the other hosts that are listed, or that drain and keep backups."""
        shared = self._store.shared
        if not shared.owns_partitions and not any(self._ownership.find_served()):
            keeping = {
                b.store_id for b in self.backups.values() if b.listed or b.wanted
            }
            return {s for s in keeping if host_id_of(s) in self._peers.host_ids}
        holders, known = self._peers.list_holders(), self._store.backups.list_stores()
        listed = self._ownership.hosts().keys() - {shared.host}
        listed.update(b.store_id for b in self.backups.values() if self._may_live(b))
        return listed | {store for store in known if host_id_of(store) in holders}

    def _may_live(self, backup: BackupHost) -> bool:
        """Return whether a host that was just declared dead may still have its backups.

        Writers then stay with them, and the log can repair them without emptying them.
        """
        row = backup.row
        # A third host can be heard again just before a verdict, so the term must fail.
        is_awaited = bool(backup.listed) and row.lag != Lag.SKIPPED
        # After a wrong date, versions are ahead of the clock.
        age = abs(self._context.wall_ns - time_of(row.dead_version)) / 1e9
        return age < DOUBT_SECONDS and (is_awaited or backup.table.may_be_alive(row))

    def _update_hosts(self, running: set[int]) -> None:
        """Keep a record of each host, with the backups that it has from before."""
        table, known, self.backups = self._store.backups, self.backups, {}
        listing = table.list_backups()
        listed = {store for store, _ in listing}
        for store in sorted(running | listed):
            host_id, row = host_id_of(store), table.find_row(store)
            if store not in running and host_id not in self._peers.host_ids:
                self._context.run(self._unlist(store))
            elif host_id in known:
                self.backups[host_id] = backup = known[host_id]
                is_accused = backup.row.is_dead and backup.row.rejoin & Rejoin.AT_FAULT
                if is_accused and backup.listed:
                    self._context.run(self._skip_later(store))
            elif row is not None:
                flow = FlowControl(self._context, self._bandwidth)
                new = BackupHost(host_id, table, row, len(self._store.segments), flow)
                self.backups[host_id] = new
                self._resume(new, listing)

    def _skip_later(self, store: int) -> Task[bool]:
        """Skip a host after this poll: a skip can finish at once, and then polls."""
        yield 0.0
        return (yield from self._terms.skip(store))

    def _resume(self, backup: BackupHost, listing: Listing) -> None:
        """Take over the backups that a sibling has listed for a host."""
        table, ledger = self._store.backups, self._recovery.ledger
        for state in BackupState:
            backup.offer(listing.get((backup.store_id, state), ()), state)
        is_valid = (
            p for p in backup.offered if table.tokens[p] == ledger.digest_token(p)
        )
        tokens = {partition: ledger.read_token(partition) for partition in is_valid}
        backup.forget(backup.offered - tokens.keys())
        backup.resume(*ledger.find_resumable(backup.store_id, tokens))
        if backup.row.lag:
            backup.forget(backup.offered.copy())

    def _unlist(self, store: int) -> Task[None]:
        """Forget the backups on a host that is gone, once every host knows that."""
        is_skipped = yield from self._skip_later(store)
        table = self._store.backups
        row = table.find_row(store)
        if is_skipped and row is not None and host_id_of(store) not in self.backups:
            for state in BackupState:
                table.remove_backups(table.list_backups().get((store, state), ()), row)

    def _check_tokens(self, new: _Inputs, old: _Inputs | None) -> None:
        """Start the backups of partitions again that have changed outside the log."""
        table, ledger = self._store.backups, self._recovery.ledger
        invalid, same = set[int](), NONE
        if old:
            same = without(ALL, find_changed(old.floors, new.floors))
            same = without(same, find_changed(old.tenures, new.tenures))
        for partition in members(without(States(new.floors).is_here, same)):
            self._tokens[partition] = ledger.read_token(partition)
            if table.tokens[partition] != ledger.digest_token(partition):
                invalid.add(partition)
        for backup in self.backups.values():
            backup.forget(invalid)
        for partition in invalid:
            table.tokens[partition] = ledger.digest_token(partition)

    def _adopt_inherited(self, inherited: bytes, floors: bytes) -> None:
        """Offer their previous owners the backups of partitions that have arrived.

        *floors* was read after *inherited*, so it says nothing about later arrivals.
        """
        table, shared = self._store.backups, self._store.shared
        states, unknown = States(floors), find_words(inherited, (0,))
        ready = {*members(without(without(states.is_here, states.arriving), unknown))}
        for (store, state), partitions in table.list_backups(inherited=True).items():
            backup, done = self.backups.get(host_id_of(store)), set[int]()
            if backup is not None:  # Also that of a dead host that `_may_live`.
                backup.forget(done := partitions & ready)
                backup.offer(backup.set_state(done, state), state)
            elif host_id_of(store) not in self._peers.host_ids:
                done = partitions
            if not shared.is_handing_over:  # Those that have never arrived.
                done |= {p for p in partitions if not shared.is_served(p)}
            for partition in done:
                table.end_inheritance(partition)

    def may_finish_repair(self, backup: BackupHost) -> bool:
        """Return whether only the log is due. Inherited backups do not get it yet."""
        table = self._store.backups
        return backup.may_finish_repair and (
            table.term == self._heads_term
            or all(s != backup.store_id for s, _ in table.list_backups(inherited=True))
        )

    def _choose_targets(self, floors: bytes) -> None:
        """Find the final backup host of each partition that is here to stay."""
        states, ownership = States(floors), self._ownership
        me = self._context.me.host_id
        staying = both(states.held, held_by(ownership.host_ids(), {me}))
        backup_hosts = ownership.place_backups(me) if self.backups else []
        basis = _TargetInputs(
            states.served, states.is_here, staying, backup_hosts, [*self.backups]
        )
        if basis != self._basis:  # Most changes are of the backups that are kept here.
            self._basis, self.moved_at = basis, self._context.now
            self._served = {*members(states.served)}
            self._here = {*members(states.is_here)}
            self._targets = {host_id: set() for host_id in self.backups}
            for partition in members(staying) if backup_hosts else ():
                if (targets := self._targets.get(backup_hosts[partition])) is not None:
                    targets.add(partition)
        # After a restart, the other hosts have the backups that these are filled from.
        expected, review = self.list_expected(), ownership.review()
        self.is_moving = bool(review.missing or review.misplaced)
        if not self.expected <= expected:
            for backup in self.backups.values():
                if backup.has_others:
                    backup.require_assignment()
        self.expected = expected

    def list_expected(self) -> set[int]:
        """Return the partitions for which other hosts may bring entries."""
        review = self._ownership.review()
        dormant = self._manager.list_dormant(review.leaving)
        return {*review.missing, *review.arriving, *dormant}

    def _choose_hosts(self) -> None:
        """Give each partition its backup host, and its others until that is done."""
        waiting = self._here.copy()
        for host_id, backup in self.backups.items():
            if not backup.row.lag:
                waiting -= _narrow(self._targets[host_id], backup.complete)
        for host_id, backup in self.backups.items():
            targets = self._targets[host_id]
            useful = (waiting & backup.complete) | (waiting & backup.inherited)
            backup.set_wanted(targets | useful if useful else targets, targets)

    def record_progress(self, *, changed: bool = False, has_moved: bool = True) -> None:
        """Write to the store how far the backups have come.

        Unless a cursor *has_moved*, this need not compare those of all hosts.
        """
        if self._role.is_held:
            has_news = changed or any(b.has_progressed for b in self.backups.values())
            if has_news or has_moved:
                self._record_positions(changed=has_news)
            if changed:
                self._count_protected()
            self.record_lag()
        self.report_overlap()

    def _record_positions(self, *, changed: bool) -> None:
        backups, ledger = self.backups.values(), self._recovery.ledger
        cursors = [self._find_slowest(n) for n in range(len(self._store.segments))]
        resumable = (
            {b.store_id: b.kept - b.unsent for b in backups} if changed else None
        )
        for backup in backups:
            backup.mark_recorded()
        if resumable is None or resumable == self._resumable:
            ledger.record_cursors(cursors)
            return
        old, self._resumable, tokens = self._resumable, resumable, self._tokens
        if old is None or old.keys() != resumable.keys():
            replaced = {*range(PARTITIONS)}
        else:
            replaced = set[int]().union(*(old[s] ^ resumable[s] for s in old))
        complete = (
            (p, tokens[p], s) for s, kept in resumable.items() for p in kept & replaced
        )
        ledger.record_resumable(replaced, complete, cursors)

    def _count_protected(self) -> None:
        protected, finished = set[int](), 0
        for backup in self.backups.values():
            backup.finish_review(self._describe(backup))
            if backup.is_current:
                protected |= backup.complete
                finished += backup.count_finished()
        self._store.shared.backed_up = finished
        self._store.backups.protected = len(_narrow(protected, self._served))

    def _describe(self, backup: BackupHost) -> Description:
        # 1. Writers overwrite a log, so a complete backup gets its snapshot again.
        # 2. Telling the host that it is unfinished would take a round trip.
        # 3. The log could be overwritten again meanwhile. So it stays finished.
        was_finished = backup.notices.description.among == self.hosts_digest
        is_repeated = was_finished and backup.incomplete <= backup.complete
        is_finished = backup.agreed and (is_repeated or not backup.incomplete)
        is_finished &= backup.is_current or not backup.kept  # It may have restarted.
        among = self.hosts_digest if is_finished and not self.expected else 0
        served = _narrow(backup.kept, self._served)
        return Description(among, served, _narrow(backup.kept, backup.complete))

    def record_lag(self) -> None:
        """Write to the ledger since when a backup has been behind."""
        times = (b.backlog.behind_since for b in self.backups.values() if b.wanted)
        since = min(times, default=NEVER)
        since_ms = 0 if since == NEVER else max(int(since * 1000), 1)
        self._recovery.ledger.behind_since = since_ms

    def _find_slowest(self, segment: int) -> StreamCursor:
        """Return a position in a segment's log that every backup has reached."""
        started = [
            at
            for backup in self.backups.values()
            if (at := backup.cursors.get(segment)) and at.log_id
        ]
        if not started:
            return StreamCursor()
        log_ids, small, main, *_ = zip(*started, strict=True)
        if len({*log_ids}) > 1:
            return StreamCursor()
        return StreamCursor(log_ids[0], min(small), min(main))
