"""Verify the advertised addresses of unknown nodes, and of this one.

A message can claim any address and list any members. An unknown sender is therefore
pinged at its advertised address, and its reports count only once it has answered there.
Other nodes verify this one in the same way.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, final

from meshcache.clock import NEVER
from meshcache.membership.core import Core, Unreached
from meshcache.model import Member
from meshcache.wire.messages import Control, Gossip, PushPull

MAX_VERIFICATIONS: Final = 32
"""Concurrent verifications. Further nodes are verified when they send again."""

WARN_AFTER_ATTEMPTS: Final = 10
"""Failed verifications before a warning; there is one in each `probe_interval`."""


@final
@dataclass(slots=True)
class _Attempt:
    """The deadline of the latest ping to an address, and the failures before it."""

    until: float
    missed: int = 0


@final
class Admission:
    """The addresses that are being verified. Confined to the I/O thread."""

    __slots__ = ("_attempts", "_core")

    def __init__(self, core: Core) -> None:
        self._core = core
        self._attempts: dict[str, _Attempt] = {}

    def verify_address(self, address: str) -> None:
        """Ping *address*, unless a ping to it is outstanding."""
        core, until = self._core, self._core.now + self._core.settings.probe_timeout
        visit = self._attempts.get(address)
        if visit is None:
            if len(self._attempts) >= MAX_VERIFICATIONS:
                under_way = (v for v in self._attempts.items() if core.now < v[1].until)
                self._attempts = dict(under_way)
            if len(self._attempts) >= MAX_VERIFICATIONS:
                core.counters.refused += 1
                return
            self._attempts[address] = _Attempt(until)
        elif core.now < visit.until:
            return
        else:
            visit.until, visit.missed = until, visit.missed + 1
            if visit.missed == WARN_AFTER_ATTEMPTS:
                core.out.append(Unreached(address))
        core.counters.visits += 1
        core.ping_address(address)

    def handle_ack(self, address: str) -> None:
        """Record that a node has answered at *address*."""
        self._attempts.pop(address, None)


@final
class AddressCheck:
    """Whether other members can reach this node. Confined to the I/O thread.

    Attributes:
        confirmed: whether one has connected.
    """

    __slots__ = ("_core", "_unlisted_until", "_until", "confirmed")

    def __init__(self, core: Core) -> None:
        self._core = core
        self._until: float | None = None  # None while the node is alone.
        self._unlisted_until: float | None = None
        self.confirmed = False

    def check_list(self, reply: PushPull) -> None:
        """Emit `Unreached` once if the lists of other hosts keep lacking this node.

        Siblings can connect to it, and so can hosts that have it as a seed, even if its
        advertised address is wrong.
        """
        core, me = self._core, self._core.roster.me
        if reply.sender.store == me.store or not me.weight or self._until == NEVER:
            return
        if any(member[:2] == me[:2] for member in reply.members):
            self.record_listing(reply.sender)
        elif self._unlisted_until is None:
            seconds = WARN_AFTER_ATTEMPTS * core.settings.probe_interval
            self._unlisted_until = core.now + seconds
        elif core.now >= self._unlisted_until:
            self._until = NEVER
            core.out.append(Unreached(me.address))

    def record_listing(self, sender: Member) -> None:
        """Note that a member lists this node."""
        if sender.store != self._core.roster.me.store:
            self._unlisted_until = NEVER

    def warn_if_unreached(self) -> None:
        """Emit `Unreached` once if there are members but none has connected."""
        core, me = self._core, self._core.roster.me
        if self.confirmed or not me.weight:
            return
        if not core.roster.live():
            self._until = None
        elif self._until is None:
            self._until = core.now + WARN_AFTER_ATTEMPTS * core.settings.probe_interval
        elif core.now >= self._until:
            self._until = NEVER
            core.out.append(Unreached(me.address))


def strip_updates(me: Member, message: Control) -> Control:
    """Return an unverified sender's *message* with only the updates about *me*.

    Those must be kept, so that this node can refute its own death. An update with an
    incarnation above this node's cannot be true, and is dropped.
    """

    def among(members: tuple[Member, ...]) -> tuple[Member, ...]:
        return tuple(
            member
            for member in members
            if member[:2] == me[:2] and member.incarnation <= me.incarnation
        )

    match message:
        case PushPull():
            return message._replace(members=among(message.members))
        case Gossip():
            return message._replace(updates=among(message.updates), accusations=())
        case _:
            return message._replace(updates=among(message.updates))
