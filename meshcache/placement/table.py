"""The immutable partition table."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, final

from meshcache.hashing import PARTITIONS, partition_of, set_hash
from meshcache.sets import differing, members

if TYPE_CHECKING:
    from meshcache.model import Member, NodeId


NO_HOST: Final = b""


@final
class Table:
    """The owner of each partition. Immutable and thread-safe.

    `members` are the owners, sorted by id. `host_ids` has each partition's host, by
    `Member.host_id`, or `NO_HOST`; a host's members own its partitions in turn. `epoch`
    is a digest of the members, so tables with the same one agree on every owner. It is
    0 for an empty table.
    """

    __slots__ = ("_by_host", "epoch", "host_ids", "members")

    def __init__(self, members: tuple[Member, ...], host_ids: list[bytes]) -> None:
        """Keep *host_ids* without copying, so that tables can share the list."""
        assert len(host_ids) == PARTITIONS
        self.host_ids: Final = host_ids
        self.members: Final = members
        self.epoch: Final = _digest_members(members)
        self._by_host: Final[dict[bytes, list[int]]] = {}
        for index, member in enumerate(members):
            self._by_host.setdefault(member.host_id, []).append(index)

    @property
    def owners(self) -> list[int]:
        """The index of each partition's owner in `members`; all 0 if there are none."""
        if not self.members:
            return [0] * PARTITIONS
        of_each = enumerate(map(self._by_host.__getitem__, self.host_ids))
        return [indexes[partition % len(indexes)] for partition, indexes in of_each]

    def owner(self, partition: int) -> Member | None:
        """Return the owner of *partition*; None if the table is empty."""
        assert 0 <= partition < PARTITIONS
        if not self.members:
            return None
        indexes = self._by_host[self.host_ids[partition]]
        return self.members[indexes[partition % len(indexes)]]

    def owner_of(self, hashed: int) -> Member | None:
        """Return the owner of a 64-bit key hash."""
        return self.owner(partition_of(hashed))

    def count(self, node_id: NodeId) -> int:
        """Return how many partitions *node_id* owns."""
        return len(self.partitions_of(node_id))

    def partitions_of(self, node_id: NodeId) -> list[int]:
        """Return the partitions that *node_id* owns, in order."""
        for index, member in enumerate(self.members):
            if member.node_id == node_id:
                return [p for p, owner in enumerate(self.owners) if owner == index]
        return []

    def __repr__(self) -> str:
        names = " ".join(member.name for member in self.members) or "nobody"
        return f"<Table {self.epoch:016x} of {len(self.members)}: {names}>"


def find_moved(old: list[bytes], new: list[bytes]) -> list[int]:
    """Return the partitions whose host has changed in *new*."""
    return [] if old is new else members(differing(old, new))


def _digest_members(members: tuple[Member, ...]) -> int:
    if not members:
        return 0
    return set_hash([m.node_id + m.epoch.to_bytes(8, "big") for m in members])
