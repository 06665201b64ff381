"""The host that serves each partition now, which may lag behind the table.

The table changes as soon as a host joins or leaves, but the old owner serves a
partition until the handover. Requests go there until it redirects them.
"""

from __future__ import annotations

from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from itertools import compress
from typing import Final, final

from meshcache.placement.sets import both, differing, held_by, members, without
from meshcache.placement.table import NO_HOST

GROUP_SIZE: Final = 1024
"""Neighbouring partitions that move together from one host to another."""


def group_of(partition: int) -> int:
    """Return the number of the group with which a partition changes owners."""
    return partition // GROUP_SIZE


@final
class Routes:
    """The routes under one table. Thread-safe.

    Args:
        owners: the assigned owner of each partition, by `Member.host_id`.
        before: the previous routes.
        reachable: the other hosts that are reachable.
        mine: this host.
        lost: the `lost` partitions of the previous routes.

    Attributes:
        host_ids: the host to ask for each partition.
        changed: partitions that were rerouted because their host is unreachable.
        lost: partitions of a dead host, unavailable until their new owner opens them.
    """

    __slots__ = ("_mine", "_owners", "changed", "host_ids", "lost", "reachable")

    def __init__(
        self,
        owners: list[bytes],
        before: list[bytes],
        reachable: AbstractSet[bytes],
        mine: bytes,
        lost: frozenset[int] = frozenset(),
    ) -> None:
        self._owners: Final = owners
        self._mine: Final = mine
        self.reachable: Final = reachable
        self.host_ids: Final = before.copy()
        moving = differing(before, owners)
        self.changed: Final = members(without(moving, held_by(before, reachable)))
        for partition in self.changed:
            self.host_ids[partition] = owners[partition]
        now = members(without(moving, held_by(before, {*reachable, mine, NO_HOST})))
        self.lost: Final = frozenset([p for p in lost if not moving[p]] + now)

    def follow_redirect(
        self, partition: int, host_id: bytes, holder: bytes = NO_HOST
    ) -> list[int]:
        """Follow a redirect.

        Args:
            partition: the one that was requested.
            host_id: the host that does not serve it.
            holder: the host that does, according to that one.

        Returns:
            the rerouted partitions; none if *host_id* is about to take over.
        """
        first, owner = group_of(partition) * GROUP_SIZE, self._owners[partition]
        known = holder in self.reachable or holder == self._mine
        if (
            known
            and holder not in {host_id, owner}
            and self.host_ids[partition] == host_id
        ):
            self.host_ids[partition] = holder
            return [partition]
        if owner == self._mine:  # Callers check the local store first anyway.
            return self._route_to_owners((partition,), host_id)
        near = range(first, first + GROUP_SIZE)
        theirs = held_by(self._owners[first : first + GROUP_SIZE], {owner})
        return self._route_to_owners(compress(near, theirs), host_id)

    def record_owner(self, partitions: Iterable[int], host_id: bytes) -> None:
        """Route partitions to *host_id*, if they are assigned to it."""
        owners, host_ids = self._owners, self.host_ids
        for partition in partitions:
            if owners[partition] == host_id:
                host_ids[partition] = host_id

    def reroute_from(self, host_id: bytes) -> list[int]:
        """Reroute the moving partitions of an unreachable host, and return them."""
        moving = differing(self.host_ids, self._owners)
        return self._route_to_owners(
            members(both(moving, held_by(self.host_ids, {host_id}))), host_id
        )

    def _route_to_owners(self, partitions: Iterable[int], host_id: bytes) -> list[int]:
        owners, host_ids = self._owners, self.host_ids
        gone = [p for p in partitions if host_ids[p] == host_id != owners[p]]
        for partition in gone:
            host_ids[partition] = owners[partition]
        return gone
