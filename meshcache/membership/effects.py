"""The effects that the membership machine returns to its driver."""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

from meshcache.model import Member, State
from meshcache.wire.outgoing import Reply, Send


class Changed(NamedTuple):
    """A member is new, or its state, epoch, addresses, host or weight has changed.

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
