"""This node's view of the cluster: how it applies reports about members.

Every report goes through `apply_report` and every state change through `update_member`.
So each change is always gossiped, starts or ends a suspicion, emits `Changed`, and
checks for an address conflict.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, final

from meshcache.clock import NEVER
from meshcache.membership.core import Changed, Core, Outbid
from meshcache.membership.roster import MemberRecord
from meshcache.membership.stances import read_stance
from meshcache.membership.suspicion import Suspicion, Suspicions
from meshcache.model import Member, NodeId, State
from meshcache.wire.messages import Accusation

INCARNATION_MAX: Final = 2**32 - 1

MAX_PROOFS: Final = 1024
"""Proofs of death that are kept for processes that this node has not met yet."""


@final
class View:
    """The members as this node sees them. Confined to the I/O thread."""

    __slots__ = ("_core", "_proofs", "mute_until", "suspicions")

    def __init__(self, core: Core) -> None:
        self._core = core
        # The epochs of dead processes that this node has not met yet.
        self._proofs: dict[NodeId, int] = {}
        self.suspicions = Suspicions()
        self.mute_until = -NEVER  # See `Swim.resign`.

    def knows(self, sender: Member) -> bool:
        """Return whether *sender* is a live member with the known address."""
        record = self._core.roster.get(sender.node_id)
        if record is None or not record.live:
            return False
        known = record.member
        return (known.epoch, known.address) == (sender.epoch, sender.address)

    def apply_report(self, reported: Member, *, from_list: bool = False) -> None:
        """Apply *reported* if it is newer. *from_list* means from a member list."""
        roster = self._core.roster
        if reported.node_id == roster.me.node_id:
            self._apply_self_report(reported)
            return
        record = roster.get(reported.node_id)
        if record is None:
            self._admit(reported, from_list=from_list)
            return
        known = record.member
        if reported == known:
            return
        if not supersedes(reported, known):
            self._correct_report(known, reported, from_list=from_list)
            return
        if reported.epoch == known.epoch:
            if record.live and reported.state is State.DEAD:
                self._apply_death_report(record, reported, from_list=from_list)
                return
            if record.proven and reported.state <= State.SUSPECT:
                reported = reported._replace(state=State.DEAD)
        self.update_member(reported)

    def _apply_death_report(
        self, record: MemberRecord, verdict: Member, *, from_list: bool
    ) -> None:
        """Accept a death report if the member has had time to refute it.

        A suspicion normally arrives long before the death. If none has, the reporter
        was cut off or has proof of death, and the member gets `refutation_time`.
        """
        period = self._core.settings.refutation_time
        suspicion = self.suspicions.get(verdict.node_id)
        warned = suspicion is not None and suspicion.began + period <= self._core.now
        if not from_list and (warned or record.unlinked):
            self.update_member(verdict)
            return
        suspect = verdict._replace(state=State.SUSPECT)
        if supersedes(suspect, record.member):
            self.update_member(suspect)
        if not from_list:
            self.suspicions.limit_deadline(verdict.node_id, self._core.now + period)

    def update_member(self, member: Member) -> None:
        """Store a member's new record, gossip it, and emit the resulting effects."""
        core = self._core
        record = core.roster.get(member.node_id)
        known = record.member if record else None
        core.counters.updates_merged += 1
        core.roster.put(member, core.now)
        core.spread_change(known, member)
        self._update_suspicion(known, member)
        if known is None:
            core.out.append(Changed(member, None))
        elif _list_reported(known) != _list_reported(member):
            core.out.append(Changed(member, known.state))
        moved = known is None or known.address != member.address
        if moved and member.state <= State.SUSPECT:
            self._check_address(member)

    def update_self(self, me: Member) -> None:
        """Replace this node's own record, and gossip it."""
        core = self._core
        core.roster.put(me, core.now)
        core.gossip_member(me)

    def accuse(self, node_id: NodeId, epoch: int) -> None:
        """Suspect a process because this node's probe of it failed."""
        core = self._core
        record = core.roster.get(node_id)
        if record is None or not record.live or record.member.epoch != epoch:
            return
        if record.member.state is State.ALIVE:
            self.update_member(record.member._replace(state=State.SUSPECT))
        accuser = core.roster.me.node_id
        if self.suspicions.confirm(node_id, accuser):
            core.counters.accusations += 1
            self._gossip_accusation(record.member)

    def repeat_accusations(self) -> None:
        """Gossip this node's unconfirmed accusations again.

        The first attempt may have gone only to unreachable members.
        """
        for node_id in self.suspicions.unconfirmed(self._core.roster.me.node_id):
            record = self._core.roster.get(node_id)
            assert record is not None
            self._gossip_accusation(record.member)

    def _gossip_accusation(self, member: Member) -> None:
        node_id, epoch, incarnation = member[:3]
        me = self._core.roster.me.node_id
        self._core.gossip_accusation(Accusation(node_id, epoch, incarnation, me))

    def confirm(self, accusation: Accusation) -> None:
        """Record that another node's probe of a suspect failed too."""
        core = self._core
        record = core.roster.get(NodeId(accusation.subject))
        if record is None or not _is_about(accusation, record.member):
            return
        accuser = NodeId(accusation.accuser)
        if self.suspicions.confirm(record.member.node_id, accuser):
            core.gossip_accusation(accusation)

    def accused(self, accusation: Accusation) -> Member | None:
        """Return the subject of an accusation, if it is still suspect."""
        record = self._core.roster.get(NodeId(accusation.subject))
        if record is None or not _is_about(accusation, record.member):
            return None
        return record.member

    def find_refutable(self, member: Member) -> tuple[Member, ...]:
        """Return the suspicion or death that *member* needs to refute, if any."""
        record = self._core.roster.get(member.node_id)
        if record is None or not accuses(record.member, member):
            return ()
        return (record.member,) if self._core.settings.buddy else ()

    def find_tombstones(self, reported: Iterable[Member]) -> list[Member]:
        """Return the records of the members that were reported live, but are gone.

        A report with no such member gets none, so two nodes cannot keep replying.
        """
        roster = self._core.roster
        return [
            record.member
            for member in reported
            if member.state <= State.SUSPECT
            and (record := roster.get(member.node_id)) is not None
            and not record.live
            and supersedes(record.member, member)
        ]

    def deadline(self) -> float | None:
        """Return when the first suspicion times out."""
        return self.suspicions.deadline(well=self._core.awareness.is_healthy)

    def lose_link(self, record: MemberRecord) -> None:
        """Record that the connection to a member was refused or broke."""
        self._core.roster.unlink(record, lost=True)
        self._core.counters.links_lost += 1
        self.suspicions.unlink(record.member.node_id, lost=True)

    def restore_link(self, node_id: NodeId, epoch: int) -> None:
        """Record a message from a process, or a new connection to it."""
        record = self._core.roster.get(node_id)
        if record is None or record.member.epoch != epoch:
            return
        record.contacted = self._core.now
        if record.unlinked:
            self._core.roster.unlink(record, lost=False)
            self.suspicions.unlink(node_id, lost=False)

    def reap_suspects(self) -> None:
        """Declare the members dead whose suspicions have timed out."""
        core = self._core
        for node_id in self.suspicions.due(core.now, well=core.awareness.is_healthy):
            record = core.roster.get(node_id)
            assert record is not None
            core.counters.verdicts += 1
            self.update_member(record.member._replace(state=State.DEAD))

    def prove_dead(self, node_id: NodeId, epoch: int) -> None:
        """Declare a process dead on proof, whatever it has reported.

        The proof is kept for an unknown process, which others may still report alive.
        """
        record = self._core.roster.get(node_id)
        if record is None and len(self._proofs) < MAX_PROOFS:
            self._proofs[node_id] = epoch
        if record is None or record.member.epoch != epoch:
            return
        record.proven = True
        if record.live:
            self.update_member(record.member._replace(state=State.DEAD))

    def confirm_address(self, address: str, member: Member) -> None:
        """Displace older members at *address*, where *member* has answered."""
        for record in self._core.roster.at(address):
            if record.live and record.member.epoch < member.epoch:
                self._displace(record.member.node_id)

    def _admit(self, reported: Member, *, from_list: bool) -> None:
        # Ignore unknown dead members in a list. Each node would restart their retention
        # time, and the tombstones would circulate forever.
        if from_list and reported.state >= State.DEAD:
            return
        if not self._core.roster.has_capacity():
            self._core.counters.refused += 1
            return
        self.update_member(reported)
        if self._proofs.get(reported.node_id) == reported.epoch:
            self.prove_dead(reported.node_id, reported.epoch)

    def _correct_report(
        self, known: Member, reported: Member, *, from_list: bool
    ) -> None:
        """Gossip a death again if an outdated ALIVE is still circulating."""
        if reported[:4] == known[:4]:
            return
        core = self._core
        core.counters.stale_dropped += 1
        if (
            not from_list
            and known.state >= State.DEAD
            and accuses(known, reported)
            and known.node_id not in core.broadcasts
        ):
            core.gossip_member(known)

    def _update_suspicion(self, known: Member | None, member: Member) -> None:
        was = None if known is None else known.state
        ended = self.suspicions.end(member.node_id)
        if ended is not None:
            self._core.broadcasts.drop_accusations(member.node_id, ended.accusers)
        if member.state is State.SUSPECT:
            self._begin_suspicion(member.node_id)
        if was is not member.state:
            self._count(was, member.state)
            if self.suspicions:
                self.suspicions.require(self._confirmations())

    def _begin_suspicion(self, node_id: NodeId) -> None:
        core, settings = self._core, self._core.settings
        suspicion = Suspicion(
            core.now,
            *settings.suspicion_bounds(core.live_count),
            self._confirmations(),
            settings.suspicion_unlinked,
        )
        record = core.roster.get(node_id)
        suspicion.unlinked = record is not None and record.unlinked
        self.suspicions.start(node_id, suspicion)

    def _confirmations(self) -> int:
        # This node, the others that could accuse, and the accused itself.
        return self._core.settings.confirmations(self._core.roster.alive_count + 2)

    def _count(self, was: State | None, state: State) -> None:
        counters = self._core.counters
        if state is State.SUSPECT:
            counters.suspicions += 1
        elif state is State.DEAD:
            counters.deaths += 1
        elif state is State.ALIVE and was is State.SUSPECT:
            counters.false_suspicions += 1
        elif state is State.ALIVE and was is not None:
            counters.resurrections += 1

    def _apply_self_report(self, reported: Member) -> None:
        core = self._core
        me = core.roster.me
        if reported.epoch != me.epoch:
            if reported.epoch > me.epoch:
                core.counters.conflicts += 1
                core.out.append(Outbid())
        elif reported.incarnation < me.incarnation:
            # The sender has missed our latest refutation, so gossip it again.
            if reported.state > State.ALIVE and me.node_id not in core.broadcasts:
                core.gossip_member(me)
        elif reported.state > me.state or reported.incarnation > me.incarnation:
            self._refute(reported)

    def _refute(self, reported: Member) -> None:
        core = self._core
        me = core.roster.me
        if reported.incarnation > me.incarnation:
            core.counters.conflicts += 1
        if me.state is State.LEFT or core.now < self.mute_until:
            return
        if reported.incarnation >= INCARNATION_MAX:
            core.out.append(Outbid())
            return
        self.update_self(me._replace(incarnation=reported.incarnation + 1))
        core.awareness.raise_score()
        core.counters.refutations += 1
        core.gossip_at = core.now

    def _check_address(self, member: Member) -> None:
        """Resolve a conflict if other members have the address of *member*."""
        core = self._core
        me = core.roster.me
        if member.address == me.address:
            if member.epoch < me.epoch:
                self._displace(member.node_id)
            return
        rivals = [rival for rival in core.roster.at(member.address) if rival.live]
        if len(rivals) > 1 and not all(rival.displaced for rival in rivals):
            core.contested.append(member.address)

    def _displace(self, node_id: NodeId) -> None:
        core = self._core
        record = core.roster.get(node_id)
        assert record is not None
        if not record.displaced:
            record.displaced = True
            core.counters.displaced += 1
            self.update_member(record.member._replace(state=State.DEAD))


def _is_about(accusation: Accusation, member: Member) -> bool:
    return (
        member.state is State.SUSPECT
        and member.epoch == accusation.epoch
        and member.incarnation == accusation.incarnation
    )


# --- The precedence of reports about a member ---------------------------------------
#
# Reports arrive repeatedly and out of order. `supersedes` is a strict total order, so
# all nodes converge on the greatest report (SWIM section 4.2).
#
# Two rules follow memberlist rather than the paper. DEAD does not outrank a higher
# incarnation, so a member wrongly declared dead can rejoin. And the stored incarnation
# rises even if the state does not change; otherwise an old ALIVE could revive the
# member.


def _list_reported(member: Member) -> tuple[object, ...]:
    """Return the parts of a record whose change is reported."""
    return member.epoch, member[3:], read_stance(member)


def supersedes(new: Member, known: Member) -> bool:
    """Return whether *new* replaces *known*. Both must name the same member.

    The newer epoch wins, then the higher incarnation, then the worse state.
    """
    assert new.node_id == known.node_id
    return (new.epoch, new.incarnation, new.state) > (
        known.epoch,
        known.incarnation,
        known.state,
    )


def accuses(known: Member, report: Member) -> bool:
    """Return whether *known* is a newer, worse state of the process in *report*."""
    return (
        known.epoch == report.epoch
        and known.incarnation >= report.incarnation
        and known.state > report.state
    )
