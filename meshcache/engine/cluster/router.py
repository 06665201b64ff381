"""Derive the partition table and the routes from the members."""

from __future__ import annotations

from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from itertools import compress
from typing import Final, final

from meshcache import sets
from meshcache.engine.cluster.peers import Peer, Peers
from meshcache.engine.context import Context
from meshcache.engine.dispatch import Signal
from meshcache.engine.effects import TableChanged
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.partitions.ownership import TOGETHER_SECONDS
from meshcache.hashing import partition_of
from meshcache.membership.machine import Swim
from meshcache.membership.stances import has_had_weight
from meshcache.model import Member, host_id_of, store_of
from meshcache.placement.placement import Placement
from meshcache.placement.table import NO_HOST, Table
from meshcache.sets import both, differing, held_by, members, without
from meshcache.store.layout import HOSTS
from meshcache.store.partitions import State
from meshcache.store.store import StoreSteps

STEP_PAUSE: Final = 0.002, 0.012
"""The range of the random pause between steps towards a new table, in seconds.

A step blocks its process for a millisecond, and siblings must not all block at once.
"""

MEETING_SECONDS: Final = 3.0
"""For so long, a node that joins a running host judges no host that it has not met."""


def _limit_owners(members: Iterable[Member]) -> list[Member]:
    """Return those of the hosts that a store can list. The others work as clients."""
    owners = [member for member in members if member.routable]
    stores = {*sorted({member.store for member in owners})[:HOSTS]}
    return [member for member in owners if member.store in stores]


@final
class Router:
    """Keeps the table and the routes up to date. Confined to the I/O thread.

    Attributes:
        table: each partition's owner.
        routes: the host that serves each partition now.
        recomputing: whether a new table is being computed.
        hosts_met: emitted with the reachable hosts that are new to this node.
        recomputed: emitted when the table matches the members again.
    """

    def __init__(
        self,
        context: Context,
        manager: PartitionManager,
        peers: Peers,
        placement: Placement,
        swim: Swim,
    ) -> None:
        self._context = context
        self._store = manager.store
        self._ownership = manager.ownership
        self._ledger = manager.recovery.ledger
        self._peers = peers
        self._placement = placement
        self._swim = swim
        self._stale = False
        self._is_new = self._has_joined_running_host = self._ownership.opened
        self._met = {context.me.host_id}
        self.table = placement.update([context.me])
        owners = self.table.host_ids
        self.routes = Routes(owners, owners, set(), context.me.host_id)
        self.recomputing = False
        self.hosts_met: Final = Signal[[set[bytes]]]()
        self.recomputed: Final = Signal[[]]()

    def find_owner_peer(self, hashed: int) -> Peer | None:
        """Return a node of the host that owns a key; None if it is local or unowned.

        The table spreads keys over a host's nodes. If its choice is unresponsive, a
        sibling is returned.
        """
        host_id = self.routes.host_ids[partition_of(hashed)]
        owner = self.table.owner_of(hashed)
        if host_id == self._context.me.host_id:
            return None
        first = None
        if owner is not None and owner.host_id == host_id:
            first = self._peers.get(owner.node_id)
        if first is not None and first.usable:
            return first
        for peer in self._peers.list_on_host(host_id):
            if peer.usable:
                return peer
        return first

    def has_heard_of(self, store: int) -> bool:
        """Return whether this node knows a member of a host, in any state."""
        return any(member.store == store for member in self._swim.members())

    @property
    def _is_meeting(self) -> bool:
        age = self._context.count_waited(self._context.started_at)
        return self._has_joined_running_host and age < MEETING_SECONDS

    def list_unmet(self) -> list[int]:
        """Return the living hosts in the store that this new node has yet to meet.

        Its callers use the store at once, before a sibling has named the members.
        """
        if not self._is_meeting:
            return []
        met = self._met.union(self._peers.host_ids)
        living = self._store.backups.list_living()
        return [store for store in living if host_id_of(store) not in met]

    def avoid(self, peer: Peer) -> None:
        """Send no new requests to an unresponsive peer.

        If its host has no usable node left, route its moving partitions to their new
        owners.
        """
        peer.avoid()
        host_id = peer.member.host_id
        if not any(
            sibling.usable or sibling.is_busy
            for sibling in self._peers.list_on_host(host_id)
        ):
            self.invalidate_near(self.routes.reroute_from(host_id))

    def correct_route(self, partition: int) -> bytes:
        """Return the host to ask for a partition that is not served here. Thread-safe.

        A redirect can name this host before it has taken over, or before it has handed
        over. The route then goes to the host that sends its backup, or to the owner.
        """
        routes, ledger, mine = self.routes, self._ledger, self._context.me.host_id
        if routes.host_ids[partition] != mine:
            return routes.host_ids[partition]
        is_backup = self._store.shared.get_state(partition) is State.BACKUP and not (
            ledger.is_orphaned(partition) or ledger.is_switching(partition)
        )
        senders = (
            host_id
            for host_id in (routes.reachable if is_backup else ())
            if ledger.is_sender(partition, store_of(host_id))
        )
        routes.follow_redirect(partition, mine, next(senders, NO_HOST))
        return routes.host_ids[partition]

    def follow_redirect(self, hashed: int, host_id: bytes, holder: int = 0) -> bool:
        """Record that a host does not own a key. Thread-safe.

        Args:
            hashed: the key's hash.
            host_id: the host that was asked.
            holder: the store id of the owner that it named, if any.

        Returns:
            whether the key is now routed to another host.
        """
        partition, named = partition_of(hashed), host_id_of(holder)
        if named == self._context.me.host_id:
            state = self._store.shared.get_state(partition)
            if state in {State.LEAVING, State.AWAY, State.BACKUP}:
                named = NO_HOST  # It does not know that this host has released it.
        partitions = self.routes.follow_redirect(partition, host_id, named)
        # The old owner no longer sends invalidations for these.
        self.invalidate_near(partitions)
        return self.routes.host_ids[partition] != host_id

    def invalidate_near(self, partitions: Iterable[int]) -> None:
        """Invalidate the near entries of those *partitions* that other hosts own.

        Own partitions are skipped: their invalidation would echo between hosts.
        """
        is_served = self._store.shared.is_served
        self._store.invalidate_near([p for p in partitions if not is_served(p)])

    def on_members_changed(self) -> None:
        """Recompute the table over several turns; the old one applies until then."""
        if self._is_meeting:
            self._met.update(self._peers.host_ids)
        self._stale = True
        if not self.recomputing:
            self.recomputing = True
            self._context.run(self._recompute(), lambda _none: self.recomputed.emit())

    def _recompute(self) -> StoreSteps[None]:
        context = self._context
        placement = self._placement
        while self._stale:
            yield 0.0  # Recompute once for all messages of this turn.
            while not placement.ready(members := _limit_owners(self._swim.owners())):
                yield STEP_PAUSE[0]
            self._stale = False
            old, table = self.table, placement.update(members)
            moves = table.host_ids is not old.host_ids
            if moves:
                yield context.rng.uniform(*STEP_PAUSE)
            self._switch_table(table)
            if table is not old:
                context.out.append(TableChanged(table))
            if moves:
                yield context.rng.uniform(*STEP_PAUSE)
        self.recomputing = False

    def _switch_table(self, table: Table) -> None:
        """Switch to *table*. A moving partition stays routed to its old owner."""
        reachable, routes = self._find_usable_hosts(), self.routes
        old, self.table = self.table, table
        has_met = not self._ownership.opened and reachable != routes.reachable
        if (
            table.host_ids is not old.host_ids
            or routes.reachable - reachable
            or has_met
        ):
            before = self._list_current_routes()
            self.routes = Routes(
                table.host_ids, before, reachable, self._context.me.host_id, routes.lost
            )
            if not self._catch_up(table) or routes.reachable - reachable:
                # Their old owners no longer send invalidations.
                self.invalidate_near(self.routes.changed)
            known = {member.host_id for member in old.members}
            self.hosts_met.emit(reachable - routes.reachable - known)

    def _catch_up(self, table: Table) -> bool:
        """Return whether a new process is only learning of the hosts in its store.

        No partition has moved then, so its siblings keep their copies.
        """
        if not self._is_new:
            return False
        stores = {member.store for member in table.members}
        listed = self._ownership.hosts().keys()
        self._is_new = stores < listed
        return stores <= listed

    def _find_usable_hosts(self) -> set[bytes]:
        """Return the other hosts that answer."""
        return {p.member.host_id for p in self._peers if p.usable or p.is_busy} - {
            self._context.me.host_id
        }

    def _guess_holders(self) -> tuple[Member, ...]:
        """Return the nodes that a starting host should ask, who redirect it if need be.

        Hosts that start with it could only guess too. Those that drain still know.
        """
        me, holders = self._context.me, self._peers.list_holders()
        others = [m for m in self.table.members if m.host_id != me.host_id]
        started_by = me.epoch - int(TOGETHER_SECONDS * 1e9)
        older = [p.member for p in self._peers if p.member.epoch < started_by]
        knowing = {m.host_id for m in older} & holders - {me.host_id}
        owners = [m for m in others if m.host_id in knowing]
        retired = (m for m in older if has_had_weight(m) and m.host_id in knowing)
        return tuple(owners or sorted(m._replace(weight=1) for m in retired) or others)

    def _list_current_routes(self) -> list[bytes]:
        """Return the host to which each partition has been routed so far.

        On a host that has just started, the other hosts own all partitions.
        """
        if not self._ownership.opened and (others := self._guess_holders()):
            return self._placement.table_of(others).host_ids
        host_ids, mine = self.routes.host_ids.copy(), self._context.me.host_id
        known = sets.held_by(host_ids, {mine})
        for partition in sets.members(
            sets.without(self._ownership.find_served(), known)
        ):
            host_ids[partition] = mine
        return host_ids


# --- The host that serves each partition now, which may lag behind the table --------
#
# The table changes as soon as a host joins or leaves, but the old owner serves a
# partition until the handover. Requests go there until it redirects them.

GROUP_SIZE: Final = 1024
"""Neighbouring partitions that move together from one host to another."""


def group_of(partition: int) -> int:
    """Return the number of the group with which a partition changes owners."""
    return partition // GROUP_SIZE


@final
class Routes:
    """The routes under one table. Thread-safe.

    Args:
        owners: the assigned owner of each partition, by `Member.host_id`.
        before: the previous routes.
        reachable: the other hosts that are reachable.
        mine: this host.
        lost: the `lost` partitions of the previous routes.

    Attributes:
        host_ids: the host to ask for each partition.
        changed: partitions that were rerouted because their host is unreachable.
        lost: partitions of a dead host, unavailable until their new owner opens them.
    """

    __slots__ = ("_mine", "_owners", "changed", "host_ids", "lost", "reachable")

    def __init__(
        self,
        owners: list[bytes],
        before: list[bytes],
        reachable: AbstractSet[bytes],
        mine: bytes,
        lost: frozenset[int] = frozenset(),
    ) -> None:
        self._owners: Final = owners
        self._mine: Final = mine
        self.reachable: Final = reachable
        self.host_ids: Final = before.copy()
        moving = differing(before, owners)
        self.changed: Final = members(without(moving, held_by(before, reachable)))
        for partition in self.changed:
            self.host_ids[partition] = owners[partition]
        now = members(without(moving, held_by(before, {*reachable, mine, NO_HOST})))
        self.lost: Final = frozenset([p for p in lost if not moving[p]] + now)

    def follow_redirect(
        self, partition: int, host_id: bytes, holder: bytes = NO_HOST
    ) -> list[int]:
        """Follow a redirect.

        Args:
            partition: the one that was requested.
            host_id: the host that does not serve it.
            holder: the host that does, according to that one.

        Returns:
            the rerouted partitions; none if *host_id* is about to take over.
        """
        first, owner = group_of(partition) * GROUP_SIZE, self._owners[partition]
        if self.host_ids[partition] != host_id:  # Another key has been redirected.
            return []
        known = holder in self.reachable or holder == self._mine
        if known and holder not in {host_id, owner}:
            self.host_ids[partition] = holder
            return [partition]
        if owner == host_id:
            return []
        if owner == self._mine:  # Callers check the local store first anyway.
            return self._route_to_owners((partition,), host_id)
        near = range(first, first + GROUP_SIZE)
        theirs = held_by(self._owners[first : first + GROUP_SIZE], {owner})
        return self._route_to_owners(compress(near, theirs), host_id)

    def record_owner(self, partitions: Iterable[int], host_id: bytes) -> None:
        """Route partitions to *host_id*, if they are assigned to it."""
        owners, host_ids = self._owners, self.host_ids
        for partition in partitions:
            if owners[partition] == host_id:
                host_ids[partition] = host_id

    def reroute_from(self, host_id: bytes) -> list[int]:
        """Reroute the moving partitions of an unreachable host, and return them."""
        if self.host_ids == self._owners:  # Each call that waits for it asks again.
            return []
        moving = differing(self.host_ids, self._owners)
        return self._route_to_owners(
            members(both(moving, held_by(self.host_ids, {host_id}))), host_id
        )

    def _route_to_owners(self, partitions: Iterable[int], host_id: bytes) -> list[int]:
        owners, host_ids = self._owners, self.host_ids
        gone = [p for p in partitions if host_ids[p] == host_id != owners[p]]
        for partition in gone:
            host_ids[partition] = owners[partition]
        return gone
