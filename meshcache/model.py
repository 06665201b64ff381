"""The nouns that every floor shares: members, and the two sentinels."""

from __future__ import annotations

from enum import Enum, IntEnum
from typing import Final, Literal, NamedTuple, NewType

__all__ = [
    "MISSING",
    "REVISION",
    "UNSET",
    "Member",
    "Missing",
    "NodeId",
    "State",
    "Unset",
    "home_of",
    "make_node_id",
]

NodeId = NewType("NodeId", bytes)
"""16 bytes, made when a node starts and never used again; see `make_node_id`."""

REVISION: Final = 1
"""The additions to wire protocol 2 that this release understands, from 0 to 15."""

_UUID_VERSION_BYTE: Final = 6
_CUSTOM_UUID: Final = 0x80


def make_node_id(entropy: bytes, revision: int = REVISION) -> NodeId:
    """Return a node id, made from 16 random bytes, that announces *revision*.

    Nodes of revision 0 reject a member record with an extra field, but they relay any
    id. Their own ids are version 4 UUIDs. Later ids carry version 8, followed by the
    revision, so every node knows a peer's revision as soon as it knows the peer.
    """
    node_id = bytearray(entropy)
    node_id[_UUID_VERSION_BYTE] = _CUSTOM_UUID | revision
    return NodeId(bytes(node_id))


class State(IntEnum):
    """What membership believes of a member, from good news to bad.

    ALIVE -> SUSPECT -> DEAD by silence; SUSPECT -> ALIVE by the member's own word;
    ALIVE or SUSPECT -> LEFT by the member's own farewell. DEAD and LEFT come back to
    ALIVE only with a higher incarnation or epoch, which only the member can issue.
    """

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    LEFT = 3


class Member(NamedTuple):
    """A node as membership records it; also how it travels in messages.

    Identity is `(node_id, epoch)`. `host` is the machine's name, for people. Members
    with the same `store` share one memory: to all others they are one host, whose share
    of the partitions goes by the greatest `weight` among them. `weight` 0 marks an
    observer, such as a command line client: it may ask, but it owns no partition.
    """

    node_id: NodeId
    epoch: int
    incarnation: int
    state: State
    address: str
    data_address: str
    host: str
    weight: int
    store: int = 0

    @property
    def name(self) -> str:
        """The first eight hex digits of the node id, for people."""
        return self.node_id[:4].hex()

    @property
    def revision(self) -> int:
        """The member's `REVISION`. It must not be sent messages of a later one."""
        marker = self.node_id[_UUID_VERSION_BYTE]
        return marker & 0x0F if marker & 0xF0 == _CUSTOM_UUID else 0

    @property
    def home(self) -> bytes:
        """What names its host: the store's id, or its own if it shares with nobody."""
        return home_of(self.store) if self.store else self.node_id

    @property
    def routable(self) -> bool:
        """Whether this member holds partitions. Suspects do, until the verdict."""
        return self.state <= State.SUSPECT and self.weight > 0


def home_of(store: int) -> bytes:
    """Return what names the host whose store has this id."""
    return store.to_bytes(8, "big")


class Missing(Enum):
    """The type of `MISSING`: not in the cache. Falsy, and unlike any cached value."""

    MISSING = "MISSING"

    def __bool__(self) -> Literal[False]:
        return False

    def __repr__(self) -> str:
        return "meshcache.MISSING"

    __str__ = __repr__


class Unset(Enum):
    """The type of `UNSET`: the caller did not say, so the cache's default holds."""

    UNSET = "UNSET"

    def __repr__(self) -> str:
        return "meshcache.UNSET"


MISSING: Final = Missing.MISSING
UNSET: Final = Unset.UNSET
