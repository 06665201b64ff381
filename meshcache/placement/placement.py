"""Compute the partition table, which names the *owner* of each partition.

    members --> hosts --> Choices --> balance --> owners --> Table

Each partition prefers one host (`choices`). Chance would give some hosts too many, so
`balance` limits each host to about its share. The table then divides a host's
partitions among its members. That step moves no data, since they share a store.

A member is *routable*, and can own partitions, if it is alive or only suspected, and
its weight is above 0. The table depends only on the routable members, not on their
order or on earlier tables, so all nodes that know the same members compute the same
one. Only the preferred hosts are cached, because scoring is the slow part.
"""

from __future__ import annotations

from collections import Counter
from heapq import heapify, heappop, heapreplace
from math import isqrt
from typing import TYPE_CHECKING, Final, final

from meshcache.hashing import PARTITIONS
from meshcache.model import NodeId
from meshcache.placement.choices import Choices
from meshcache.placement.table import NO_HOST, Table
from meshcache.sets import held_by, members, tally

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

        A new address, incarnation or suspicion gives a new table with the same owners,
        and the same digest of them (`Table.epoch`).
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
    """Return the routable members, sorted by id. Only a node's latest run counts."""
    latest = {member.node_id: member for member in sorted(members)}
    return tuple(member for member in latest.values() if member.routable)


# --- Limit each node to its share of the partitions ---------------------------------
#
# A full node keeps the partitions for which it scores highest. A rejected partition
# tries its next preferred node. This is deferred acceptance (Gale and Shapley, 1962).
# The result does not depend on the order of the attempts (McVitie and Wilson, 1971),
# and changes little when the nodes do. Only the few rejected partitions need a full
# ranking of nodes.

NODES_MAX: Final = PARTITIONS // 2
"""The maximum number of owners. Equal shares need at least two partitions each."""


def capacity(nodes: float) -> int:
    """Return the maximum partitions of a node whose share is 1 / *nodes*.

    The limit is 10 % above the share. Beyond 64 nodes it is 1.6 standard deviations of
    an unbounded share instead: a tighter one would move too many partitions at each
    change.
    """
    assert 0 < nodes <= NODES_MAX
    tenth = int(11 * PARTITIONS // (10 * nodes))
    spread = isqrt(int(256 * PARTITIONS // (100 * nodes)))
    deviations = int(PARTITIONS // nodes) + spread
    return max(tenth, deviations)


def capacities(weights: Mapping[NodeId, int]) -> dict[NodeId, int]:
    """Return how many partitions each node may hold, by its weight."""
    total = sum(weights.values())
    return {node: capacity(total / weight) for node, weight in weights.items()}


def balance(choices: Choices, seats: Mapping[NodeId, int]) -> list[NodeId]:
    """Return the owner of each partition, given each node's capacity in *seats*."""
    assert sum(seats.values()) >= PARTITIONS
    balancer = _Balancer(choices, seats)
    balancer.settle()
    return balancer.owners


@final
class _Balancer:
    """One run of deferred acceptance.

    `_lowest` has a heap of (score, partition) for each full node, with the next
    partition to reject on top. A full node stays full.
    """

    __slots__ = ("_asks", "_choices", "_held", "_lowest", "_nodes", "_seats", "owners")

    def __init__(self, choices: Choices, seats: Mapping[NodeId, int]) -> None:
        self._choices = choices
        self._nodes = choices.nodes
        self._seats = seats
        self._held = Counter(tally(choices.first))
        self._lowest: dict[NodeId, list[tuple[int, int]]] = {}
        self._asks: dict[int, list[tuple[int, NodeId]]] = {}
        self.owners = choices.first.copy()

    def settle(self) -> None:
        """Reassign rejected partitions until no node is over its capacity."""
        displaced = [p for node in self._nodes for p in self._trim(node)]
        while displaced:
            displaced.extend(self._place(displaced.pop()))

    def _trim(self, node: NodeId) -> list[int]:
        """Return the partitions that exceed the capacity of *node*."""
        over = self._held[node] - self._seats[node]
        if over <= 0:
            return []
        lowest = self._heap(node)
        return [heappop(lowest)[1] for _ in range(over)]

    def _place(self, partition: int) -> list[int]:
        """Assign *partition* to the best accepting node; return any it displaces."""
        asks = self._order(partition)
        while True:
            inverse, node = heappop(asks)
            if self._held[node] < self._seats[node]:
                self._held[node] += 1
                self.owners[partition] = node
                return []
            lowest = self._heap(node)
            if (~inverse, partition) > lowest[0]:
                self.owners[partition] = node
                return [heapreplace(lowest, (~inverse, partition))[1]]

    def _heap(self, node: NodeId) -> list[tuple[int, int]]:
        """Return the heap of a full node, creating it if necessary."""
        lowest = self._lowest.get(node)
        if lowest is None:
            held = members(held_by(self.owners, {node}))
            lowest = list(zip(self._choices.scores(node, held), held, strict=True))
            heapify(lowest)
            self._lowest[node] = lowest
        return lowest

    def _order(self, partition: int) -> list[tuple[int, NodeId]]:
        """Return a heap of the nodes that *partition* has not tried yet."""
        order = self._asks.get(partition)
        if order is None:
            order = self._choices.order(partition)
            heapify(order)
            heappop(order)  # The preferred node has rejected it.
            self._asks[partition] = order
        return order
