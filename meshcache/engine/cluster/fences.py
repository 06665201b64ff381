"""Decide when a host that was declared dead may be trusted again.

With backups, other hosts have served its partitions meanwhile, and it may not know. It
is *fenced* once it has confirmed that news (`engine.replication.returns`).

    state       ends when                                         next
    TRUSTED     it is declared dead                               REPLACED
    REPLACED    this host lists it again (`begin_return`)         RETURNING
    RETURNING   it confirms the news (`end_return`)               TRUSTED
                `MAX_UNFENCED_SECONDS` have passed since it       OVERDUE
                listed this host (`record_backlog_end`)
    OVERDUE     it confirms, or this host stops telling it        TRUSTED

A host that is REPLACED or RETURNING is *unfenced*, and may serve old entries. This host
then connects no caller to it, is not its witness, delays its backlog, and is not
stable. The wait has a limit, because the sibling that was telling it may have exited.

Neither of two lone hosts knows which was cut off, so a fenced one goes on serving its
side. It discards the outdated entries once the other has released its own side, and
then fetches that. Until that fetch it is *unmerged*, and gets no callers either: they
would overtake the release, and read what they have since changed.

The state is in the store, so all nodes of a host agree. A host that has joined after
the death has no record of it, and asks witnesses instead.
"""

from __future__ import annotations

from enum import Enum, auto
from functools import partial
from typing import Final, final

from meshcache.engine.cluster.calls import Calls
from meshcache.engine.cluster.peers import Peer, Peers
from meshcache.engine.context import Context
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.tasks import Task
from meshcache.model import Member, host_id_of
from meshcache.store.access import StoreSteps
from meshcache.store.backups import HostRow, Rejoin
from meshcache.wire.messages import Refused
from meshcache.wire.replication import AskWitness

MAX_UNFENCED_SECONDS: Final = 3.0
MAX_WITNESSES: Final = 2

MAX_UNMERGED_SECONDS: Final = 30.0
"""A merge begins at once, unless the link keeps failing without a verdict."""


class FenceState(Enum):
    """How far another host has come in its return; see the table above."""

    TRUSTED = auto()
    REPLACED = auto()
    RETURNING = auto()
    OVERDUE = auto()


_UNFENCED: Final = FenceState.REPLACED, FenceState.RETURNING


def begin_return(row: HostRow, flags: int) -> None:
    """Record that a host is listed again with these `Rejoin` flags, and is not told."""
    row.rejoin = Rejoin.NOT_FENCED | flags


def end_return(row: HostRow) -> None:
    """Record that a host needs no more telling."""
    row.rejoin &= ~Rejoin.NOT_FENCED


def record_backlog_end(
    manager: PartitionManager, store: int, now: float
) -> StoreSteps[None]:
    """Record that a host has listed this one. If it is returning, its limit starts."""
    row = manager.store.backups.find_row(store)
    is_returning = row is not None and row.rejoin & Rejoin.NOT_FENCED
    return manager.outbox.mark_synced(store, now if is_returning else 0)


@final
class Fences:
    """The state of each other host, and what it allows. Confined to the I/O thread."""

    def __init__(
        self, context: Context, manager: PartitionManager, peers: Peers, calls: Calls
    ) -> None:
        self._context = context
        self._store = manager.store
        self._ownership = manager.ownership
        self._outbox = manager.outbox
        self._peers = peers
        self._calls = calls

    def read_state(self, row: HostRow) -> FenceState:
        """Return the state of the host in *row*."""
        is_unconfirmed = row.rejoin & Rejoin.NOT_FENCED
        if is_unconfirmed and self._is_within_limit(row.store):
            return FenceState.RETURNING
        if row.is_dead:
            return FenceState.REPLACED
        return FenceState.OVERDUE if is_unconfirmed else FenceState.TRUSTED

    def _is_within_limit(self, store: int) -> bool:
        if (cursor := self._outbox.cursors.read().get(store)) is None:
            return False
        if self._context.now < cursor.met_at + MAX_UNFENCED_SECONDS:
            return True
        # Nobody lists a host without partitions, so it counts from the first contact.
        is_listed = self._store.shared.host in self._ownership.hosts()
        return is_listed and not (cursor.synced or cursor.absent)

    def is_unfenced(self, member: Member) -> bool:
        """Return whether a member's host may still serve its old entries."""
        if not (member.weight and self._ownership.replication_enabled):
            return False
        row = self._store.backups.find_row(member.store)
        return row is not None and self.read_state(row) in _UNFENCED

    def record_fetch(self, store: int) -> None:
        """Record that a host fetches entries, and so has discarded its outdated ones.

        It may first claim only those that it lacks. But one that was paused claims
        a few at a time, and serves none of the rest, so the wait for those is short.
        """
        row = self._store.backups.find_row(store)
        if row is None or not row.rejoin & Rejoin.UNMERGED:
            return
        is_early = self._has_returned_within(store, MAX_UNFENCED_SECONDS)
        if not (is_early and self._ownership.review().misplaced):
            row.rejoin &= ~Rejoin.UNMERGED

    def _has_returned_within(self, store: int, seconds: float) -> bool:
        cursor = self._outbox.cursors.read().get(store)
        return cursor is not None and self._context.now < cursor.met_at + seconds

    def _is_unmerged(self, member: Member) -> bool:
        row = self._store.backups.find_row(member.store)
        if not (member.weight and row and row.rejoin & Rejoin.UNMERGED):
            return False
        if not self._has_returned_within(member.store, MAX_UNMERGED_SECONDS):
            return False
        review = self._ownership.review()
        return bool(review.misplaced or review.leaving)

    def may_connect(self, member: Member) -> bool:
        """Return whether callers may use a member, unless a witness objects."""
        ownership = self._ownership
        # A host that is still joining may have met no witness yet.
        is_early = ownership.replication_enabled and not self._store.shared.host_count
        if is_early and not ownership.opened:
            return False
        return not (self.is_unfenced(member) or self._is_unmerged(member))

    def may_witness(self, store: int) -> bool:
        """Return whether this host may confirm that another has not been replaced."""
        row = self._store.backups.find_row(store)
        nodes = self._peers.list_on_host(host_id_of(store))
        is_unfenced = any(self.is_unfenced(node.member) for node in nodes)
        return not is_unfenced and (row is None or not row.is_dead)

    def may_send_backlog(self, member: Member, met_at: float) -> bool:
        """Return whether a host may get its backlog. Once fenced, it serves nothing.

        The wait is limited, or two unfenced hosts could each wait for the other's.
        """
        is_late = self._context.now >= met_at + MAX_UNFENCED_SECONDS
        return is_late or not self.is_unfenced(member)

    def list_new_hosts(self) -> set[int]:
        """Return the hosts that this one has just met for the first time."""
        cursors = self._outbox.cursors.read().values()
        recently = self._context.now - MAX_UNFENCED_SECONDS
        return {c.store for c in cursors if not c.lost_at and c.met_at > recently}

    def choose_witnesses(self, member: Member) -> list[Peer]:
        """Return the nodes to ask whether a host that is new here is unfenced."""
        if not (member.weight and self._ownership.replication_enabled):
            return []
        if member.store in self._outbox.cursors.read().keys() - self.list_new_hosts():
            return []
        me = self._context.me
        others = self._peers.host_ids.keys() - {member.host_id, me.host_id}
        peers = filter(None, map(self._peers.find_usable, sorted(others)))
        return sorted(peers, key=lambda peer: peer.member.epoch)[:MAX_WITNESSES]

    def ask_witnesses(self, witnesses: list[Peer], store: int) -> Task[bool]:
        """Return whether a host may be used, as none of *witnesses* objects."""
        request = partial(AskWitness, store=store, hosts=0)
        timeout = self._context.config.request_timeout / 4
        answers = yield from self._context.run_all(
            self._calls.ask(peer, request, timeout=timeout, may_be_slow=True)
            for peer in witnesses
        )
        return not any(isinstance(answer, Refused) for answer in answers)
