"""Elect the node that does a job for its host: a role in the store, held for a term.

The holder renews its term for as long as it has work. If it is paused, a sibling takes
over when the term ends; if it leaves or dies, at once. The store's words are written
without a lock, so two nodes can briefly believe that they hold a role. A holder
therefore checks `is_held` after every wait.

A sibling that is overloaded itself waits longer. It would be no faster, and would first
have to repeat the holder's work.
"""

from __future__ import annotations

from typing import Final, final

from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.cluster.liveness import MAX_BUSY_SECONDS
from meshcache.engine.cluster.peers import Peer
from meshcache.engine.context import Context
from meshcache.model import Member
from meshcache.store.shared import Role, Shared

TERM_SECONDS: Final = {Role.HANDOVER: 4.0, Role.BACKUP: 2.5, Role.OUTBOX: 1.0}
"""A new holder repeats a whole handover, so that role tolerates the longest stall.

The sender of backups always has its role, so heartbeats must suffice to renew it.
"""
RENEWALS_PER_TERM: Final = 3


def _shorten(node_id: bytes) -> int:
    return int.from_bytes(node_id[:8])


@final
class HeldRole:
    """This node's claim to one role. Confined to the I/O thread.

    Attributes:
        term: changes whenever this node acquires the role anew.
    """

    def __init__(
        self, context: Context, shared: Shared, cluster: Cluster, role: Role
    ) -> None:
        self._context = context
        self._shared = shared
        self._peers = cluster.peers
        self._router = cluster.router
        self._role = role
        self._seconds = TERM_SECONDS[role]
        self._me = _shorten(context.me.node_id)
        self.term = 0
        cluster.member_gone.connect(self._expire)
        if role is Role.BACKUP:
            context.heartbeat.insert(0, self._extend)

    @property
    def is_held(self) -> bool:
        """Whether this node has the role. It keeps it until a sibling takes it."""
        holder, _ = self._shared.read_role(self._role)
        return holder == self._me and not self._context.leaving

    @property
    def is_vacant(self) -> bool:
        """Whether this node could take the role now."""
        if self._role is Role.BACKUP and self._router.list_unmet():
            return False  # It could not tell those hosts that it skips a backup.
        return not (self.is_held or self._context.leaving or self._read_other_holder())

    def _read_other_holder(self) -> int:
        """Return the other node whose term is running, or 0."""
        holder, until = self._shared.read_role(self._role)
        grace = MAX_BUSY_SECONDS if until and self._context.is_overloaded else 0.0
        is_running = -grace < until - self._context.now <= 2 * self._seconds
        return holder if is_running and holder != self._me else 0

    def find_holder(self) -> Peer | None:
        """Return the sibling that has the role."""
        other = self._read_other_holder()
        siblings = self._peers.list_on_host(self._context.me.host_id)
        return next((p for p in siblings if _shorten(p.member.node_id) == other), None)

    def try_acquire(self) -> bool:
        """Take the role unless a sibling has it; return whether this node has it."""
        if self.is_vacant:
            self.term += 1
            self._renew(self.term)
        return self.is_held

    def _extend(self) -> None:
        if self.is_held:
            self._renew(self.term)

    def _renew(self, term: int) -> None:
        def renew_if_held(_now: float) -> None:
            if self.is_held and self.term == term:
                self._renew(term)

        now = self._context.now
        self._shared.write_role(self._role, self._me, now + self._seconds)
        if self._role is not Role.BACKUP:
            due = now + self._seconds / RENEWALS_PER_TERM
            self._context.timers.at(due, renew_if_held)

    def release(self) -> None:
        """Record that the job is done, unless a sibling is doing it."""
        if self._shared.read_role(self._role)[0] and not self._read_other_holder():
            self._shared.write_role(self._role, 0, 0.0)

    def _expire(self, member: Member) -> None:
        """End the term of a node that is gone. The job remains to be done."""
        holder, _ = self._shared.read_role(self._role)
        if holder == _shorten(member.node_id):
            self._shared.write_role(self._role, holder, 0.0)
