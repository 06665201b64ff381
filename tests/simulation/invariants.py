"""Invariants of the member list and of backups, checked on every node after its inputs.

They follow from `membership.view` and `replication.backup_host` under any network
behaviour, so a violation is always a bug.

`seen` counts the checked transitions, so that a test can confirm that it has
exercised them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from operator import attrgetter
from typing import TYPE_CHECKING, Final, final

from meshcache.model import Member, NodeId, State

if TYPE_CHECKING:
    from meshcache.engine.replication.backup_host import BackupHost

_UPDATES_PER_MEMBER: Final = 6
"""A member's record, and an accusation by each of the first few accusers."""

_get_collections: Final = attrgetter(
    *("wanted", "targets", "listed", "offered", "kept"),
    *("complete", "inherited", "unsent", "incomplete", "cursors"),
)


class InvariantBroken(AssertionError):
    """A node violated an invariant. The message says which, and how to reproduce it."""


@final
class Invariants:
    """Checks the state of all nodes. Confined to the simulation's thread."""

    def __init__(self) -> None:
        self.seen: Counter[str] = Counter()
        self._announced: dict[tuple[bytes, int], int] = {}
        self._described: dict[tuple[bytes, int, int], tuple[object, ...]] = {}
        self._terminal: dict[tuple[str, bytes], Member] = {}
        self._outlines: dict[tuple[str, bytes], tuple[object, ...]] = {}

    def check(
        self,
        observer: str,
        me: Member,
        before: tuple[Member, ...],
        after: tuple[Member, ...],
    ) -> None:
        """Compare two successive member lists of one node.

        Raises:
            InvariantBroken: the change violates an invariant.
        """
        self._check_own_record(observer, me, after)
        known = {member.node_id: member for member in before}
        for member in after:
            was = known.pop(member.node_id, None)
            if was is not member:
                self._check_member(observer, me.node_id, was, member)
        for was in known.values():
            self._require(
                was.state >= State.DEAD,
                f"{observer} forgot {was.name} while it was alive",
            )
            self._terminal.pop((observer, was.node_id), None)

    def check_bounds(self, observer: str, queued: int, members: int) -> None:
        """Check that the gossip queue is bounded by the number of members."""
        self._require(
            queued <= _UPDATES_PER_MEMBER * members,
            f"{observer} queues {queued} updates for only {members} members",
        )

    def check_backups(self, observer: str, backups: Iterable[BackupHost]) -> None:
        """Check an owner's records of its backup hosts.

        Their sets are large, so a record is checked only if its outline has changed.
        """
        for backup in backups:
            outline = (
                backup.agreed,
                backup.busy or not backup.sent,
                backup.kept_bits,
                backup.incomplete_bits,
                *map(len, _get_collections(backup)),
            )
            if outline != self._outlines.get(key := (observer, backup.host_id)):
                self._outlines[key] = outline
                self.seen["backups"] += 1
                broken = backup.list_violations()
                self._require(not broken, f"{observer}'s backups violate {broken}")

    def _check_own_record(
        self, observer: str, me: Member, after: tuple[Member, ...]
    ) -> None:
        self._require(
            me.state in (State.ALIVE, State.LEFT), f"{observer} believes it is {me}"
        )
        key = (me.node_id, me.epoch)
        self._require(
            me.incarnation >= self._announced.get(key, 0),
            f"{observer} lowered its own incarnation",
        )
        self._announced[key] = me.incarnation
        self._require(
            after.count(me) == 1,
            f"{observer} does not list itself once",
        )

    def _check_member(
        self, observer: str, my_id: NodeId, was: Member | None, member: Member
    ) -> None:
        before = "unknown" if was is None else was.state.name
        self.seen[f"{before} -> {member.state.name}"] += 1
        key = (member.node_id, member.epoch)
        self._require(
            member.incarnation <= self._announced.get(key, -1),
            f"{observer} knows {member.name} at incarnation {member.incarnation}, "
            f"which it never raised itself to ({self._announced.get(key)})",
        )
        described = self._described.setdefault((*key, member.incarnation), member[4:])
        self._require(
            described == member[4:], f"{member.name} is described in two ways"
        )
        if was is not None:
            self._require(
                was[1:3] <= member[1:3],
                f"{observer} went back from {was[1:3]} to {member[1:3]} "
                f"on {member.name}",
            )
        if member.node_id != my_id:
            self._check_resurrection(observer, member)

    def _check_resurrection(self, observer: str, member: Member) -> None:
        key = (observer, member.node_id)
        if member.state >= State.DEAD:
            self._terminal[key] = member
            return
        buried = self._terminal.pop(key, None)
        if buried is not None:
            self.seen["resurrection"] += 1
            self._require(
                member[1:3] > buried[1:3],
                f"{observer} brought {member.name} back from {buried[1:4]} "
                f"by {member[1:4]}",
            )

    def _require(self, holds: bool, otherwise: str) -> None:  # noqa: FBT001 - a claim
        if not holds:
            raise InvariantBroken(otherwise)
