"""The state shared by the parts of the membership machine."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias, final

from meshcache.clock import NEVER
from meshcache.counters import Counters, counter
from meshcache.membership.broadcast import Broadcasts
from meshcache.membership.roster import Roster
from meshcache.membership.settings import Settings
from meshcache.model import Member, NodeId, State
from meshcache.wire.messages import Accusation, Ack, Ping
from meshcache.wire.outgoing import Reply, Route, Send

# --- The counters of the membership machine -----------------------------------------


@final
@dataclass(slots=True, repr=False, eq=False)
class MembershipCounters(Counters):
    """Failure detection and gossip.

    Totals since the node started. Confined to the I/O thread.
    """

    probes: int = counter("probes started, on schedule or after a lost connection")
    acks: int = counter("probes answered, directly or through a helper")
    timeouts: int = counter("probes without a direct answer in time")
    indirect_probes: int = counter("requests to other members to probe a silent one")
    failures: int = counter("probes without any answer")
    late_acks: int = counter(
        "failed probes that were answered later than probe_interval"
    )
    relayed: int = counter("probes sent on behalf of other members")
    nacks_sent: int = counter("negative acknowledgements sent for indirect probes")
    nacks: int = counter("negative acknowledgements received for indirect probes")
    refutations: int = counter("suspicions of this node that it refuted")
    accusations: int = counter(
        "suspicions that this node raised or confirmed by its own probe"
    )
    suspicions: int = counter("members marked suspect, on any member's report")
    false_suspicions: int = counter("suspects that turned out to be alive")
    deaths: int = counter("members marked dead, on any member's report")
    verdicts: int = counter(
        "members marked dead because this node's suspicion timed out"
    )
    links_lost: int = counter(
        "connections to living members that were refused, broke or fell silent"
    )
    displaced: int = counter("members replaced by a newer process at the same address")
    resurrections: int = counter("members marked dead that rejoined")
    push_pulls: int = counter("exchanges of the full member list started")
    mismatches: int = counter("full exchanges started because checksums differed")
    reconnects: int = counter("attempts to contact dead members")
    seed_contacts: int = counter("attempts to contact seeds")
    visits: int = counter("pings to verify the address of an unknown member")
    updates_sent: int = counter("gossip updates sent, counted once per message")
    updates_merged: int = counter("gossip updates accepted")
    stale_dropped: int = counter("gossip updates dropped as outdated")
    misaddressed: int = counter("probes meant for another process at this address")
    conflicts: int = counter(
        "signs that another process uses this node's id; should be 0"
    )
    refused: int = counter(
        "members refused because the table was full or too many joined at once"
    )
    forgotten: int = counter("dead and departed members removed from the table")
    late: int = counter(
        "timer ticks so late that this node distrusted its own timeouts"
    )


# --- The state shared by the parts of the membership machine ------------------------

MAX_CONTACTS: Final = 256


@final
@dataclass(slots=True, eq=False)
class Core:
    """The members, the gossip queue and the effects. Confined to the I/O thread.

    `now` is the time of the current input, and `out` collects its effects. `contested`
    has the addresses that several members claim, which must be pinged. `minor` has
    the news to pass along the ring. Until `learns_until`, the members that this node
    meets are news to nobody else.
    """

    settings: Settings
    rng: random.Random
    roster: Roster
    awareness: Awareness
    broadcasts: Broadcasts = field(default_factory=Broadcasts)
    counters: MembershipCounters = field(default_factory=MembershipCounters)
    now: float = 0.0
    out: list[Effect] = field(default_factory=list)
    contested: list[str] = field(default_factory=list)
    minor: list[Member] = field(default_factory=list)
    learns_until: float = -NEVER
    contacts: dict[int, str] = field(default_factory=dict)
    gossip_at: float = NEVER
    gossiped_at: float = -NEVER
    seq: int = 0

    @property
    def live_count(self) -> int:
        """The number of alive or suspect members, including this node."""
        return self.roster.live_count + 1

    @property
    def retransmit_limit(self) -> int:
        """How many times each update is sent."""
        return self.settings.retransmit_limit(self.live_count)

    def next_seq(self) -> int:
        """Return the sequence number for a new request."""
        self.seq += 1
        return self.seq

    def gossip_member(self, member: Member) -> None:
        """Queue a member's record for gossip."""
        self.broadcasts.put(member)
        self.wake_gossip()

    def spread_change(self, known: Member | None, member: Member) -> None:
        """Tell others of a member's new record, at a cost that suits the news."""
        has_joined = known is None and member.state is State.ALIVE
        if has_joined and self.now < self.learns_until:
            return
        has_left = member.state is State.LEFT
        if (has_joined or has_left) and self.moves_no_keys(known or member):
            self.broadcasts.put(member)
            self.minor.append(member)
        else:
            self.gossip_member(member)

    def moves_no_keys(self, member: Member) -> bool:
        """Return whether the hosts keep their weights with and without *member*."""
        if not (member.weight or member.incarnation):
            return True
        return bool(member.store) and any(
            other.store == member.store and other.node_id != member.node_id
            for other in self.roster.members()
            if other.state is State.ALIVE and other.weight >= max(member.weight, 1)
        )

    def gossip_accusation(self, accusation: Accusation) -> None:
        """Queue an accusation for gossip."""
        self.broadcasts.accuse(accusation)
        self.wake_gossip()

    def wake_gossip(self) -> None:
        """Schedule the next gossip round, unless one is scheduled."""
        if self.gossip_at == NEVER:
            next_round = self.gossiped_at + self.settings.gossip_interval
            self.gossip_at = max(self.now, next_round)

    def draw_updates(self, first: tuple[Member, ...] = ()) -> tuple[Member, ...]:
        """Return the updates for one message: *first*, then the least-sent ones."""
        if not self.broadcasts:
            return first
        capacity = self.settings.max_updates - len(first)
        updates = self.broadcasts.draw(capacity, self.retransmit_limit)
        self.counters.updates_sent += len(updates)
        if not first:
            return tuple(updates)
        return first + tuple(member for member in updates if member not in first)

    def must_notify(self, member: Member) -> bool:
        """Return whether a message to *member* must include its own state."""
        return member.state > State.ALIVE and self.settings.buddy

    def ping(self, member: Member, seq: int) -> None:
        """Ping a member, including any suspicion of it so that it can refute that."""
        ill = (member,) if self.must_notify(member) else ()
        self.send_ping(
            member.address, seq, member.node_id, member.epoch, self.draw_updates(ill)
        )

    def send_ping(
        self,
        address: str,
        seq: int,
        target: bytes,
        epoch: int,
        updates: tuple[Member, ...],
    ) -> None:
        """Ping one process, or any node at the address if *target* is empty."""
        roster = self.roster
        ping = Ping(seq, roster.me, target, epoch, roster.checksum, updates)
        self.out.append(Send(address, ping))

    def acknowledge(
        self, route: Route, seq: int, subject: NodeId, updates: tuple[Member, ...]
    ) -> None:
        """Reply along *route* that *subject* is alive."""
        roster = self.roster
        ack = Ack(seq, roster.me, subject, roster.checksum, updates)
        self.out.append(Reply(route, ack))

    def ping_address(self, address: str) -> None:
        """Ping whichever node listens at *address*."""
        seq = self.expect_answer(address)
        self.send_ping(address, seq, b"", 0, self.draw_updates())

    def expect_answer(self, address: str) -> int:
        """Return an unguessable sequence number; its ack verifies the address."""
        if len(self.contacts) >= MAX_CONTACTS:
            del self.contacts[next(iter(self.contacts))]
        seq = self.rng.getrandbits(64)
        self.contacts[seq] = address
        return seq


# --- The local health score (Lifeguard section IV.A) --------------------------------
#
# A node that misses acks may itself be slow. Each sign of that raises the score, each
# successful probe lowers it, and all of the node's timeouts scale with it.


@final
class Awareness:
    """A score from 0 (healthy) to *limit*. Confined to the I/O thread."""

    __slots__ = ("_limit", "score")

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self.score = 0

    @property
    def is_healthy(self) -> bool:
        """Whether this node shows no sign of being slow: its score is 0."""
        return self.score == 0

    def lower_score(self, by: int = 1) -> None:
        """Lower the score by *by*."""
        self.score = max(0, self.score - by)

    def raise_score(self, by: int = 1) -> None:
        """Raise the score by *by*."""
        self.score = min(self._limit, self.score + by)

    def scale_timeout(self, seconds: float) -> float:
        """Return a timeout of *seconds*, scaled by the score."""
        return seconds * (self.score + 1)


# --- The effects that the membership machine returns to its driver ------------------


class Changed(NamedTuple):
    """A member is new, or its state, epoch, addresses, host, weight or backups changed.

    `previous` is its earlier state, or None if it is new. A new incarnation alone is
    not reported. This node reports its own join and leave too.
    """

    member: Member
    previous: State | None


class Outbid(NamedTuple):
    """This node cannot refute a report about itself, and must restart with a new id."""


class Reached(NamedTuple):
    """A member has connected to this node, which may now own partitions."""


class Unreached(NamedTuple):
    """A node does not answer at its advertised address. Emitted once.

    For this node's own address, it means that no member has connected.
    """

    address: str


Effect: TypeAlias = Send | Reply | Changed | Outbid | Reached | Unreached
