"""Compute the partition table from the members.

    members --> hosts --> Choices --> balance --> owners --> Table

Partitions are assigned to hosts by weight, and then to the members of each host. The
second step moves no data, since those members share a store.

The table depends only on the routable members, not on their order or on earlier tables.
Only the preferred hosts are cached, because scoring is the slow part. Suspects keep
their partitions; observers, dead and departed members own none.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, final

from meshcache.hashing import PARTITIONS
from meshcache.model import NodeId
from meshcache.placement.balancing import NODES_MAX, balance, capacities
from meshcache.placement.choices import Choices
from meshcache.placement.table import NO_HOST, Table

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from meshcache.model import Member


HOSTS_PER_STEP: Final = 4
"""The approximate number of hosts that `ready` scores in one call."""

CACHED_PLACEMENTS: Final = 4
"""Sets of hosts whose assignments are cached."""


@final
class Placement:
    """The current table, and the caches for computing the next.

    Scoring a new host takes about 2 ms. After many have joined, call `ready` until it
    returns True, so that `update` does not block.

    Confined to the I/O thread. The tables are thread-safe.
    """

    __slots__ = ("_choices", "_placed", "table")

    def __init__(self) -> None:
        self._choices = Choices()
        self._placed: dict[frozenset[tuple[NodeId, int]], list[bytes]] = {}
        self.table = self.table_of(())

    def ready(self, members: Iterable[Member]) -> bool:
        """Score a few new hosts; return whether all have been scored."""
        hosts = _hosts_of(_routable(members))
        known = frozenset(hosts.items()) in self._placed
        return known or self._choices.change(hosts, HOSTS_PER_STEP)

    def update(self, members: Iterable[Member]) -> Table:
        """Return the table for *members*: the same object if nothing has changed.

        A new address, incarnation or suspicion gives a new table with the same epoch
        and owners.
        """
        routable = _routable(members)
        if routable != self.table.members:
            self.table = self.table_of(routable)
        return self.table

    def table_of(self, routable: tuple[Member, ...]) -> Table:
        """Return the table for members that all own partitions, sorted by id."""
        return Table(routable, self.place(_hosts_of(routable)))

    def place(self, hosts: Mapping[NodeId, int]) -> list[bytes]:
        """Return the host of each partition; `NO_HOST` if there are no hosts.

        *hosts* maps host ids to weights. The result is cached and must not be changed.
        """
        assert len(hosts) <= NODES_MAX
        name = frozenset(hosts.items())
        found = self._placed.get(name)
        if found is None:
            if len(self._placed) >= CACHED_PLACEMENTS:
                del self._placed[next(iter(self._placed))]
            found = self._placed[name] = self._assign(hosts)
        return found

    def _assign(self, hosts: Mapping[NodeId, int]) -> list[bytes]:
        self._choices.change(hosts)
        if len(hosts) <= 1:
            return [*(hosts or (NO_HOST,))] * PARTITIONS
        return [*balance(self._choices, capacities(hosts))]


def _hosts_of(members: Iterable[Member]) -> dict[NodeId, int]:
    """Return the weight of each host: the greatest of its members'."""
    hosts: dict[NodeId, int] = {}
    for member in members:
        host_id = NodeId(member.host_id)
        hosts[host_id] = max(hosts.get(host_id, 0), member.weight)
    return hosts


def _routable(members: Iterable[Member]) -> tuple[Member, ...]:
    """Return the members that own partitions, sorted by id, in their latest epochs."""
    latest = {member.node_id: member for member in sorted(members)}
    return tuple(member for member in latest.values() if member.routable)
