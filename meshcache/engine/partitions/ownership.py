"""The store's list of hosts, and the assignment of partitions that follows from it.

The processes of a host learn about other hosts at different times, so they all go by
this list. `engine.replication` moves the partitions to their owners.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable, Mapping
from typing import Final, NamedTuple, final

from xxhash import xxh3_64_intdigest

from meshcache.clock import NEVER
from meshcache.engine.partitions.sets import States
from meshcache.hashing import PARTITIONS
from meshcache.model import Member, State, host_id_of
from meshcache.placement.choices import find_domain
from meshcache.placement.placement import Placement
from meshcache.placement.table import NO_HOST
from meshcache.sets import ALL, NONE, both, count_members, held_by, members, without
from meshcache.store.recovery.ledger import ReplicationState, digest_hosts
from meshcache.store.recovery.outbox import Outbox
from meshcache.store.store import Store

MAX_CACHED_PLACEMENTS: Final = 8
"""The maximum number of hosts whose placement of backups is cached."""
MAX_CACHED_BACKUPS: Final = 2
"""The lists of hosts whose backups are cached: with and without the newcomers."""


class Review(NamedTuple):
    """The partitions whose state differs from their assignment.

    Attributes:
        missing: assigned to this host, but not served here.
        arriving: served here, but incomplete.
        misplaced: served here, but assigned to another host.
        leaving: released or orphaned, and kept until their new owner has the entries.
        stranded: reassigned while they were changing owners; see `manager`.
        unchecked: left here by a dead host, and not yet compared with other backups.
    """

    missing: list[int]
    arriving: list[int]
    misplaced: list[int]
    leaving: list[int]
    stranded: list[int]
    unchecked: list[int]


class _Assignment(NamedTuple):
    """The owners of all partitions, for one list of hosts.

    Attributes:
        hosts: their weights by store id.
        host_ids: the owner of each partition, by `Member.host_id`.
        ours, others: the sets of partitions of this host, and of all others.
    """

    hosts: dict[int, int]
    host_ids: list[bytes]
    ours: bytes
    others: bytes


def digest_stores(hosts: Iterable[int]) -> int:
    """Return the checksum by which hosts compare their lists of store ids."""
    return xxh3_64_intdigest(b"".join(map(host_id_of, sorted(hosts))))


@final
class Ownership:
    """Read-only queries about the owners and states of partitions.

    Attributes:
        replication_enabled: whether this host keeps backups.
        awaits_backups: whether any host may, so that writers must ask for backups.
        is_left_alone: whether the last heartbeat found no other host to ask. A sibling
            may have listed one since.
    """

    def __init__(
        self, store: Store, placement: Placement, ledger: ReplicationState
    ) -> None:
        self.replication_enabled = self.awaits_backups = self.is_left_alone = False
        self._store = store
        self._ledger = ledger
        self._me = host_id_of(store.shared.host)
        self._backups: dict[frozenset[tuple[int, int]], list[bytes | None]] = {}
        self._placement = placement
        self._backup_hosts: dict[bytes, tuple[dict[int, int], list[bytes]]] = {}
        self._assignment: _Assignment = _Assignment(
            {}, [NO_HOST] * PARTITIONS, NONE, NONE
        )
        self._reviewed: tuple[object, ...] = ()
        self._review = Review([], [], [], [], [], [])

    @property
    def opened(self) -> bool:
        """Whether this host knows which partitions it owns."""
        return self._store.shared.is_opened

    @property
    def has_cluster(self) -> bool:
        """Whether discovery has finished, and some host owns the partitions."""
        return self.opened and self._store.shared.host_count > 0

    @property
    def remaining(self) -> int:
        """How many partitions other hosts could take over from this one."""
        shared = self._store.shared
        if not self.hosts().keys() - {shared.host}:
            return 0
        here = States(shared.read_floors()).here
        here += count_members(self._ledger.find_orphaned())
        # A partition may be on its way here, which this host has to pass on.
        return here or int(shared.is_handing_over)

    @property
    def backups_left(self) -> int:
        """How many backups this host keeps that two other hosts could do without."""
        others = self.hosts().keys() - {self._store.shared.host}
        if not self.replication_enabled or len(others) <= 1:
            return 0
        return count_members(States(self._store.shared.read_floors()).backups)

    @property
    def needs_witness(self) -> bool:
        """Whether this host must take the silence of all others for its own fault."""
        is_in_doubt = self.replication_enabled and self._store.backups.unconfirmed_loss
        return bool(is_in_doubt) or self.is_outnumbered_by(self.hosts())

    def is_outnumbered_by(self, stores: Iterable[int]) -> bool:
        """Return whether those of *stores* that are listed would not all fail as one.

        They would if they are one host, zone or machine, whose backups are here.
        """
        shared = self._store.shared
        others = (self.hosts().keys() & stores) - {shared.host}
        if not self.replication_enabled or not others:
            return False
        domain = find_domain(shared.list_locations(), min(others))
        return not others <= domain

    def is_complete(self, hosts: Collection[int], replicas: int) -> bool:
        """Return whether no partition is moving, and all backups are complete.

        Those are the backups of this host's partitions, and the ones that it keeps.

        Args:
            hosts: the store ids of the owners that membership knows.
            replicas: the number of backups that each partition needs.
        """
        shared, known = self._store.shared, self.hosts().keys()
        if not self.opened:
            return False
        if shared.is_handing_over or known != {*hosts} or any(self.review()):
            return False
        if not replicas or len(known) <= 1 or shared.host not in known:
            return True
        among = digest_hosts(shared.read_hosts())
        rows = filter(None, map(self._store.backups.find_row, known))
        if self._ledger.backed_up_among != among or any(
            row.term and (row.complete_among, row.current_term) != (among, row.term)
            for row in rows
        ):
            return False
        return shared.backed_up == count_members(States(shared.read_floors()).held)

    def hosts(self) -> dict[int, int]:
        """Return the weights of all hosts that share the partitions, by store."""
        return self._store.shared.list_hosts()

    def host_ids(self) -> list[bytes]:
        """Return the owner of each partition, by `Member.host_id`."""
        return self._read_assignment().host_ids

    @property
    def known_host_ids(self) -> list[bytes]:
        """The last result of `host_ids`. Thread-safe."""
        return self._assignment.host_ids

    def list_assigned(self) -> list[int]:
        """Return the partitions that are assigned to this host."""
        return members(self._read_assignment().ours)

    def find_served(self) -> bytes:
        """Return the set of partitions that this host serves."""
        return States(self._store.shared.read_floors()).served

    def _read_assignment(self) -> _Assignment:
        hosts = self.hosts()
        if self._assignment.hosts != hosts:
            host_ids = self.place(hosts)
            ours = held_by(host_ids, {self._me})
            others = NONE if host_ids[0] == NO_HOST else without(ALL, ours)
            self._assignment = _Assignment(hosts, host_ids, ours, others)
        return self._assignment

    def place(self, hosts: Mapping[int, int]) -> list[bytes]:
        """Return the owner of each partition among hosts with these weights."""
        names = {host_id_of(store): w for store, w in hosts.items() if w}
        return self._placement.place(names)

    def place_backups(
        self, gone: bytes, excluding: Collection[int] = ()
    ) -> list[bytes]:
        """Return the owner of each partition without the failure domain of *gone*.

        That is where the host *gone* keeps its backups, in the absence of some others.
        """
        listed = self._store.shared.list_locations()
        locations = {s: at for s, at in listed.items() if s not in excluding}
        domain = find_domain(locations, int.from_bytes(gone[:8]))
        domain.update(excluding)
        rest = {s: w for s, w in self.hosts().items() if s not in domain}
        known = self._backup_hosts.get(gone)
        if known is None or known[0] != rest:
            if len(self._backup_hosts) >= MAX_CACHED_PLACEMENTS:
                self._backup_hosts.clear()
            self._backup_hosts[gone] = known = rest, self.place(rest)
        return known[1]

    def list_owned(self, store: int, *, excluding: Collection[int] = ()) -> list[int]:
        """Return the partitions that a host owns in the absence of some others."""
        hosts = {s: weight for s, weight in self.hosts().items() if s not in excluding}
        return members(held_by(self.place(hosts), {host_id_of(store)}))

    def find_backups(
        self, partitions: Iterable[int], excluding: Collection[int] = ()
    ) -> list[bytes]:
        """Return the host of each partition's backup, in the absence of some others."""
        hosts = self._store.shared.read_hosts()
        name = frozenset(row for row in hosts.items() if row[0] not in excluding)
        if name not in self._backups:
            if len(self._backups) >= MAX_CACHED_BACKUPS:
                del self._backups[next(iter(self._backups))]
            self._backups[name] = [None] * PARTITIONS
        backups, found = self._backups[name], []
        for partition in partitions:
            if backups[partition] is None:
                rest = {s: w for s, w in self.hosts().items() if s not in excluding}
                owners = self.place(rest)
                backup_hosts = self.place_backups(owners[partition], excluding)
                for sibling in members(held_by(owners, {owners[partition]})):
                    backups[sibling] = backup_hosts[sibling]
            found.append(backups[partition] or NO_HOST)
        return found

    def find_backups_of(self, senders: Iterable[int]) -> bytes:
        """Return the set of the backups that these hosts have sent and still feed."""
        ledger, states = self._ledger, States(self._store.shared.read_floors())
        sent = both(states.backups, ledger.find_sent_by(senders))
        return without(without(sent, ledger.find_stranded()), ledger.find_orphaned())

    def find_unfed_backups(self, known: Iterable[Member]) -> bytes:
        """Return the set of the backups that no host which is surely alive feeds."""
        alive = {each.store for each in known if each.state is State.ALIVE}
        backups = States(self._store.shared.read_floors()).backups
        return without(backups, self.find_backups_of(alive))

    def list_without_sender(self) -> list[int]:
        """Return the partitions that have entries here, but no host to update them."""
        leaving = States(self._store.shared.read_floors()).leaving
        return members(leaving) + members(self._ledger.find_orphaned())

    def review(self) -> Review:
        """Return the partitions that have to move, or are moving."""
        shared = self._store.shared
        stranded, orphaned = self._ledger.find_stranded(), self._ledger.find_orphaned()
        unchecked = self._store.backups.unchecked.tobytes()
        seen = (
            shared.read_floors(),
            shared.encode_hosts(),
            stranded,
            orphaned,
            unchecked,
        )
        if seen == self._reviewed:
            return self._review
        owned, states = self._read_assignment(), States(shared.read_floors())
        missing = without(both(owned.ours, states.closed), stranded)
        self._review = found = Review(
            missing=members(without(missing, unchecked)),
            arriving=members(states.arriving),
            misplaced=members(without(owned.others, states.closed)),
            leaving=members(states.leaving) + members(both(orphaned, owned.others)),
            stranded=members(without(stranded, unchecked)),
            unchecked=members(unchecked),
        )
        self._reviewed = seen
        return found


# --- The hosts that have just joined, or are shutting down --------------------------
#
# Either moves backups. A caller that has no backup note must allow for that: see
# `BackupFinder.guess_backups`.

NEWCOMER_SECONDS: Final = 30.0
"""Longer than it takes to declare a host dead."""

TOGETHER_SECONDS: Final = 1.0
"""Hosts that are met within this time count as one join."""


def list_newcomers(outbox: Outbox, me: int, now: float) -> set[int]:
    """Return the store ids of the last join. A host that met all then is new itself."""
    present = [cursor for cursor in outbox.cursors.read().values() if not cursor.absent]
    latest = max((cursor.met_at for cursor in present), default=-NEVER)
    if now >= latest + NEWCOMER_SECONDS:
        return set()
    new = {c.store for c in present if c.met_at > latest - TOGETHER_SECONDS}
    return {me} if len(new) == len(present) else new


def list_leavers(outbox: Outbox, running: Container[bytes]) -> list[bytes]:
    """Return those of the *running* hosts that were taken off the list."""
    cursors = outbox.cursors.read().values()
    absent = (c.store for c in cursors if c.absent and c.met_at)  # Not observers.
    return [host_id for host_id in map(host_id_of, absent) if host_id in running]
