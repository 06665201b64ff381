"""Keep the store's list of hosts in step with membership.

A starting node changes nothing until discovery has finished (`joining`). After that,
every node records the hosts that it sees come and go. A host whose nodes all have
weight 0 is draining, and counts as gone.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import partial
from typing import Final, final

from meshcache.clock import NEVER, version_at
from meshcache.engine.cluster.joining import Joining
from meshcache.engine.cluster.peers import Peers
from meshcache.engine.cluster.router import MEETING_SECONDS, Router
from meshcache.engine.cluster.standby import Standby
from meshcache.engine.context import Context
from meshcache.engine.dispatch import Signal
from meshcache.engine.effects import TableChanged
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.tasks import Task
from meshcache.membership.settings import Settings
from meshcache.model import Member, State, host_id_of, store_of
from meshcache.store.access import LockUnavailable
from meshcache.store.store import StoreSteps

DISCOVERY_POLL_INTERVAL: Final = 0.02
EXCLUDED_POLL_INTERVAL: Final = 0.25

RETRY_DELAY: Final = 1.0
UNSEEN_HOST_TIMEOUT: Final = 10.0
"""Seconds after which a new node drops a listed host that it has never met."""

SIBLING_LAG: Final = 2.0
"""Seconds by which a node may learn later than its siblings that a host has left."""

CONTACT_SECONDS: Final = 2.0
"""Less than any suspicion lasts. Hosts gossip about it during that time."""

MAX_DETECTION_TIME: Final = 30.0
"""A host that is declared dead is assumed to have been reachable this long before."""


@final
class Hosts:
    """The hosts that this node knows. Confined to the I/O thread.

    Attributes:
        checking: emitted before the list is checked, and after it has changed.
        current: emitted when the list matches the members.
        losing: emitted with a host that is about to be dropped, and the last contact.
        returning: emitted with a dead host that is about to be listed again.
    """

    def __init__(
        self,
        context: Context,
        manager: PartitionManager,
        peers: Peers,
        router: Router,
        *,
        joining: Joining,
        standby: Standby,
        is_first: bool,
    ) -> None:
        self._is_first = is_first
        self._context = context
        self._manager = manager
        self._store = manager.store
        self._recovery = manager.recovery
        self._outbox = manager.outbox
        self._ownership = manager.ownership
        self._peers = peers
        self._router = router
        self.checking: Final = Signal[[]]()
        self.current: Final = Signal[[]]()
        self.losing: Final = Signal[[int, float]]()
        self.returning: Final = Signal[[int]]()
        self._joining = joining
        self._standby = standby
        self._seen: set[int] = set()
        self._dropped: dict[int, float] = {}
        self._own_listed_at = NEVER
        self._changing = False
        context.run(self._poll_discovery())

    def weights(self) -> dict[int, int]:
        """Return the weights of the hosts that hold partitions, by store id."""
        hosts: dict[int, int] = {}
        for member in self._router.table.members:
            store = store_of(member.host_id)
            hosts[store] = max(hosts.get(store, 0), member.weight)
        return hosts

    def _locate(self) -> dict[int, int]:
        """Return the location of each host: that of its newest node."""
        members = sorted(self._router.table.members, key=lambda member: member.epoch)
        return {store_of(m.host_id): m.location for m in members}

    def has_suspect(self) -> bool:
        """Return whether some listed host has no node that is known to be alive."""
        alive = {p.member.store for p in self._peers if p.member.state is State.ALIVE}
        return bool(self._ownership.hosts().keys() - alive - {self._store.shared.host})

    def record_owners(self, members: Iterable[Member]) -> None:
        """Note the listed hosts that were just met, while the table is recomputed.

        One that begins to drain meanwhile never gets into the table, and a new node
        would keep it on the list for `UNSEEN_HOST_TIMEOUT`.
        """
        met = {member.store for member in members if member.routable}
        met -= {*self._seen, self._store.shared.host}
        if met and self._ownership.opened:
            self._seen |= met & self._ownership.hosts().keys()

    def _poll_discovery(self) -> Task[None]:
        yield 0.0
        self.reconcile()
        while not self._ownership.opened:
            is_excluded = self._joining.exclusion
            yield EXCLUDED_POLL_INTERVAL if is_excluded else DISCOVERY_POLL_INTERVAL
            self.reconcile()
        # A sibling may have opened the store, and that notifies nobody here.
        self._context.out.append(TableChanged(self._router.table))

    def reconcile(self) -> None:
        """Record which hosts have joined or left, and start the resulting handovers."""
        context = self._context
        self.checking.emit()
        busy = self._changing or context.leaving or self._router.recomputing
        if busy or not self._joining.is_finished() or self._standby.update():
            return
        hosts, known = self.weights(), self._ownership.hosts()
        listed_at = min(self._own_listed_at, context.now)
        self._own_listed_at = listed_at if self._store.shared.host in known else NEVER
        if context.config.observer and not hosts and self._store.shared.is_only_host:
            # The workers have stopped, or are out of reach in another container.
            self.current.emit()
            return
        if self._must_defer_change(hosts, known):
            return
        gone = {store for store in self._seen if store not in hosts}
        gone -= (unsure := self._list_unsure(gone & known.keys()))
        gone.update(filter(self._is_overdue, known.keys() - hosts.keys()))
        # 1. A sibling hears that a host drains, drops it, and starts the handover.
        # 2. This node has not heard yet. Listing the host again would abort that.
        dropped = (self._seen & hosts.keys()) - known.keys()
        self._dropped = {
            store: self._dropped.get(store, context.now) for store in dropped
        }
        self._seen = set(hosts) | unsure
        for store, since in self._dropped.items():
            if context.count_waited(since) < SIBLING_LAG:
                del hosts[store]
        for store in self._peers.contacts.keys() - known.keys() - self._seen:
            del self._peers.contacts[store]
        joined = {store: w for store, w in hosts.items() if known.get(store, 0) < w}
        listed = self._store.shared.list_locations()
        has_moved = any(listed.get(s, at) != at for s, at in self._locate().items())
        is_written = self._ownership.opened or bool(known)
        vanished = self._list_vanished(known)
        if is_written and not (joined or has_moved or gone & set(known) or vanished):
            self.current.emit()
            return
        context.run(self._change(hosts, gone, vanished, joined.keys()))

    def _change(
        self,
        hosts: dict[int, int],
        gone: set[int],
        vanished: list[int],
        joined: Collection[int],
    ) -> Task[None]:
        self._changing = True
        try:
            yield from self._write_list(hosts, gone, vanished)
        except LockUnavailable:
            self._changing = False
            self._seen = (self._seen | gone).difference(joined)
            self._context.after(RETRY_DELAY, self.reconcile)
            return
        self._changing = False
        self.checking.emit()
        self.current.emit()
        self._context.out.append(TableChanged(self._router.table))

    def _must_defer_change(
        self, hosts: Collection[int], known: Collection[int]
    ) -> bool:
        """Return whether an observer or a waiting node must not change the list yet.

        It could leave this host as the only one, which opens all partitions empty.
        """
        if not (self._context.config.observer or self._standby.is_held):
            return False
        own = self._store.shared.host
        if own in hosts:  # A new owner lists it, and those that it has waited for.
            return own not in known
        # Its owners may have left before this node could meet them.
        return own in known and own not in self._seen and not self._is_overdue(own)

    def _is_overdue(self, store: int) -> bool:
        """Return whether to give up meeting an owner on a host that a sibling listed.

        If this node knows only nodes without weight there, they wait to hand over. The
        owners of other hosts would have named any that are left on this one.
        """
        context, cursor = self._context, self._outbox.cursors.read().get(store)
        since = max(context.started_at, cursor.met_at) if cursor else context.started_at
        is_draining = self._peers.list_on_host(host_id_of(store))
        is_vacant = False
        if store == self._store.shared.host:  # It has no cursor.
            since, is_vacant = self._own_listed_at, bool(self.weights())
        limit = MEETING_SECONDS if is_draining or is_vacant else UNSEEN_HOST_TIMEOUT
        return context.count_waited(since) > limit

    def _list_unsure(self, gone: set[int]) -> set[int]:
        """Return the hosts whose new workers a new worker may only not have met yet.

        A worker that leaves names its siblings to the nodes that it knows of. A new
        worker that stops may be the last one, and must hand its own host over at once.
        """
        context = self._context
        if self._is_first or context.now >= context.started_at + MEETING_SECONDS:
            return set()
        unsure = gone if context.me.weight else gone - {self._store.shared.host}
        return {s for s in unsure if not self._peers.list_on_host(host_id_of(s))}

    def _list_vanished(self, listed: Collection[int]) -> list[int]:
        """Return the hosts that have exited or died after they were taken off the list.

        A host stays among them until all of its backups are orphaned. A node that has
        just started may not have met a host that is still draining.
        """
        context, table = self._context, self._store.backups
        stores, find_backups = table.list_living(), self._ownership.find_backups_of
        dead = {*table.list_stores()}.difference(stores)
        if dead and 1 in find_backups(dead):
            stores += (store for store in dead if 1 in find_backups([store]))
        is_new = context.count_waited(context.started_at) <= UNSEEN_HOST_TIMEOUT
        return [
            store
            for store in stores
            if store not in listed and not self._peers.list_on_host(host_id_of(store))
            if not is_new or self._router.has_heard_of(store)
        ]

    def _write_list(
        self, hosts: dict[int, int], gone: set[int], vanished: list[int]
    ) -> StoreSteps[None]:
        lost = gone & self._ownership.hosts().keys() - {self._store.shared.host}
        for store in lost:
            self._record_loss(store)
        for store in sorted(hosts.keys() - self._ownership.hosts().keys()):
            if (row := self._store.backups.find_row(store)) is not None and row.is_dead:
                self.returning.emit(store)
        for store in sorted({*lost, *vanished}):
            if not self._peers.list_on_host(host_id_of(store)):
                yield from self._manager.orphan_backups(
                    store,
                    self.find_last_version(store),
                    self._context.wall_ns,
                    has_heard_others=self._has_heard_others(store),
                )

        def track(present: Collection[int]) -> None:
            # A backlog must begin before the silence, however late the verdict was.
            within = Settings.of(self._context.config).detection_time
            find_contact = partial(self._last_contact, within=within)
            self._outbox.track_hosts(present, find_contact, self._context.now)
            self._store.track_hosts(present, self._context.now)

        yield from self._manager.update_hosts(hosts, gone, track, self._locate())
        if lost:
            yield from self._manager.restart_histories(self._context.wall_ns)

    def _has_heard_others(self, lost: int) -> bool:
        """Return whether a third host was heard from while one was suspected."""
        since = self._context.now - CONTACT_SECONDS
        heard = {store for store, at in self._peers.contacts.items() if at > since}
        return bool(heard - {lost, self._store.shared.host})

    def _record_loss(self, store: int) -> None:
        self._recovery.lineage.add_gap(
            self._ownership.list_owned(store), self.find_last_version(store), store
        )
        self.losing.emit(store, self._last_contact(store))

    def find_last_version(self, store: int) -> int:
        """Return the version that this host had at its last contact with another."""
        at = int(self._last_contact(store) * 1e9) + self._context.wall_offset_ns
        return version_at(at)

    def _last_contact(self, store: int, within: float = MAX_DETECTION_TIME) -> float:
        earliest = self._context.now - within
        return max(self._peers.contacts.get(store, earliest), earliest)
