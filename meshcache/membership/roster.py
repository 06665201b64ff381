"""The table of all members that this node knows.

Lists by state are cached, and the checksum and counts are updated incrementally. Dead
and departed members remain as tombstones, so that old updates cannot revive them, until
they expire or the table is full.
"""

from __future__ import annotations

from math import inf
from typing import final

from xxhash import xxh3_64_intdigest

from meshcache.model import Member, NodeId, State


@final
class MemberRecord:
    """A member with this node's local knowledge. Confined to the I/O thread."""

    __slots__ = ("contacted", "displaced", "member", "proven", "since", "unlinked")

    def __init__(self, member: Member, now: float) -> None:
        self.member = member
        self.since = now
        """When the member entered its current state."""
        self.contacted = now
        """The time of its last message or new connection."""
        self.proven = False
        """Its process is known to have exited, so it cannot refute its death."""
        self.displaced = False
        """A newer process has answered at its address. This counts only once."""
        self.unlinked = False
        """The connection to it was lost, and no message has arrived since."""

    @property
    def live(self) -> bool:
        """Whether the member is alive or suspect."""
        return self.member.state <= State.SUSPECT


@final
class Roster:
    """All members by id, this node among them. Confined to the I/O thread."""

    __slots__ = (
        "_alive",
        "_by_address",
        "_dead",
        "_limit",
        "_linked",
        "_live",
        "_members",
        "_records",
        "alive_count",
        "checksum",
        "live_count",
        "me",
    )

    def __init__(self, me: Member, limit: int) -> None:
        self.me = me
        self._limit = limit
        self._records = {me.node_id: MemberRecord(me, 0.0)}
        self._by_address: dict[str, dict[NodeId, None]] = {}
        self._members: tuple[Member, ...] | None = None
        self._live: tuple[Member, ...] | None = None
        self._alive: tuple[Member, ...] | None = None
        self._linked: tuple[Member, ...] | None = None
        self._dead: dict[NodeId, MemberRecord] = {}
        self.live_count = 0
        """How many others are alive or suspect."""
        self.alive_count = 0
        """How many others are alive and not suspect."""
        self.checksum = _hash_of(me)
        """A hash that is equal on nodes that agree on the live members.

        It covers incarnations, which version addresses and weights. It omits states:
        suspicions are temporary, and tombstones expire at different times.
        """
        self._index(me)

    def __len__(self) -> int:
        return len(self._records)

    def get(self, node_id: NodeId) -> MemberRecord | None:
        """Return the record of a member, if it is known."""
        return self._records.get(node_id)

    def put(self, member: Member, now: float) -> None:
        """Store a member's latest record."""
        record = self._records.get(member.node_id)
        self._count(record.member if record else None, member)
        if member.node_id == self.me.node_id:
            self.me = member
        if record is None:
            record = self._records[member.node_id] = MemberRecord(member, now)
            self._index(member)
        else:
            self._replace(record, member, now)
        if member.state is State.DEAD:
            self._dead[member.node_id] = record
        else:
            self._dead.pop(member.node_id, None)
        self._members = self._live = self._alive = self._linked = None

    def last_contact(self, member: Member) -> float:
        """Return the time of the last contact with a member."""
        return self._records[member.node_id].contacted

    def has_capacity(self) -> bool:
        """Return whether a new member fits, evicting a tombstone if necessary."""
        if len(self._records) < self._limit:
            return True
        gone = [record for record in self._records.values() if not record.live]
        if gone:
            self._remove(min(gone, key=lambda record: record.since))
        return bool(gone)

    def remove_tombstones(self, before: float, observers: float = -inf) -> list[NodeId]:
        """Remove the tombstones older than *before*, and return their ids.

        Members of weight 0 use the cutoff *observers*, because every run of the command
        line adds one.
        """
        old = [
            record
            for record in self._records.values()
            if not record.live
            and record.since < (before if record.member.weight else observers)
            and record.member.node_id != self.me.node_id
        ]
        for record in old:
            self._remove(record)
        return [record.member.node_id for record in old]

    def at(self, address: str) -> list[MemberRecord]:
        """Return the members, in any state, that have this control address."""
        return [self._records[node_id] for node_id in self._by_address.get(address, ())]

    def members(self) -> tuple[Member, ...]:
        """Return all members: this node, the suspects, the dead and the departed."""
        if self._members is None:
            self._members = tuple(record.member for record in self._records.values())
        return self._members

    def live(self) -> tuple[Member, ...]:
        """Return the others that are alive or suspect."""
        if self._live is None:
            self._live = tuple(
                member
                for member in self.members()
                if member.state <= State.SUSPECT and member is not self.me
            )
        return self._live

    def unlink(self, record: MemberRecord, *, lost: bool) -> None:
        """Record that the connection to a member was lost or restored."""
        record.unlinked = lost
        self._linked = None

    def linked(self) -> tuple[Member, ...]:
        """Return the live members whose connection is not lost."""
        if self._linked is None:
            records = self._records
            self._linked = tuple(
                m for m in self.live() if not records[m.node_id].unlinked
            )
        return self._linked

    def alive(self) -> tuple[Member, ...]:
        """Return the others that are alive and not suspect."""
        if self._alive is None:
            self._alive = tuple(
                member for member in self.live() if member.state is State.ALIVE
            )
        return self._alive

    def dead(self, since: float) -> list[Member]:
        """Return the members that died after *since*, and may still be running."""
        dead = self._dead.values()
        return [r.member for r in dead if r.since >= since and not r.proven]

    def _count(self, known: Member | None, member: Member | None) -> None:
        """Update the counts and the checksum for a changed member."""
        for word, sign in ((known, -1), (member, 1)):
            if word is None or word.state > State.SUSPECT:
                continue
            self.checksum = (self.checksum + sign * _hash_of(word)) % 2**64
            if word.node_id != self.me.node_id:
                self.live_count += sign
                self.alive_count += sign * (word.state is State.ALIVE)

    def _replace(self, record: MemberRecord, member: Member, now: float) -> None:
        known = record.member
        if known.address != member.address:
            record.unlinked = False
            self._unindex(known)
            self._index(member)
        if known.epoch != member.epoch:
            record.proven = record.displaced = record.unlinked = False
        if known.state is not member.state:
            record.since = now
        record.member = member

    def _remove(self, record: MemberRecord) -> None:
        del self._records[record.member.node_id]
        self._dead.pop(record.member.node_id, None)
        self._unindex(record.member)
        self._count(record.member, None)
        self._members = self._live = self._alive = self._linked = None

    def _index(self, member: Member) -> None:
        self._by_address.setdefault(member.address, {})[member.node_id] = None

    def _unindex(self, member: Member) -> None:
        ids = self._by_address[member.address]
        del ids[member.node_id]
        if not ids:
            del self._by_address[member.address]


def _hash_of(member: Member) -> int:
    return xxh3_64_intdigest(
        member.node_id
        + member.epoch.to_bytes(8, "big")
        + member.incarnation.to_bytes(4, "big")
    )
