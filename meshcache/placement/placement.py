"""Compute the partition table, which names the *owner* of each partition.

    members --> hosts --> Choices --> balance --> owners --> Table

A *member* is a process of the cluster, and a *host* is the members that share a store.
Each partition prefers one host (`choices`). Chance would give some hosts too many, so
`balance` limits each host to about its share. The table then divides a host's
partitions among its members. That step moves no data, since they share a store.

A member is *routable*, and can own partitions, if it is alive or only suspected, and
its weight is above 0. The table depends only on the routable members, not on their
order or on earlier tables, so all processes that know the same members compute the
same one. Only the preferred hosts are cached, because scoring is the slow part.
"""

from __future__ import annotations

from collections import Counter
from heapq import heapify, heappop, heapreplace
from math import isqrt
from typing import TYPE_CHECKING, Final, final

from meshcache.hashing import PARTITIONS
from meshcache.placement.choices import Choices
from meshcache.placement.table import NO_HOST, Table
from meshcache.sets import held_by, tally
from meshcache.sets import members as list_partitions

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
        self._placed: dict[frozenset[tuple[bytes, int]], list[bytes]] = {}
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

    def place(self, hosts: Mapping[bytes, int]) -> list[bytes]:
        """Return the host of each partition; `NO_HOST` if there are no hosts.

        *hosts* maps host ids to weights. The result is cached and must not be changed.
        """
        assert len(hosts) <= MAX_HOSTS
        name = frozenset(hosts.items())
        found = self._placed.get(name)
        if found is None:
            if len(self._placed) >= CACHED_PLACEMENTS:
                del self._placed[next(iter(self._placed))]
            found = self._placed[name] = self._assign(hosts)
        return found

    def _assign(self, hosts: Mapping[bytes, int]) -> list[bytes]:
        self._choices.change(hosts)
        if len(hosts) <= 1:
            return [*(hosts or (NO_HOST,))] * PARTITIONS
        return [*balance(self._choices, capacities(hosts))]


def _hosts_of(members: Iterable[Member]) -> dict[bytes, int]:
    """Return the weight of each host: the greatest of its members'."""
    hosts: dict[bytes, int] = {}
    for member in members:
        hosts[member.host_id] = max(hosts.get(member.host_id, 0), member.weight)
    return hosts


def _routable(members: Iterable[Member]) -> tuple[Member, ...]:
    """Return the routable members, sorted by id.

    A process that has restarted may be listed twice, and only its newer record counts.
    """
    latest = {member.node_id: member for member in sorted(members)}
    return tuple(member for member in latest.values() if member.routable)


# --- Limit each host to its share of the partitions ---------------------------------
#
# A full host keeps the partitions for which it scores highest. A rejected partition
# tries its next preferred host. This is deferred acceptance (Gale and Shapley, 1962).
# The result does not depend on the order of the attempts (McVitie and Wilson, 1971),
# and changes little when the hosts do. Only the few rejected partitions need a full
# ranking of hosts.

MAX_HOSTS: Final = PARTITIONS // 2
"""The maximum number of owners. Equal shares need at least two partitions each."""


def capacity(hosts: float) -> int:
    """Return the maximum partitions of a host whose share is 1 / *hosts*.

    The limit is 10 % above the share. Beyond 64 hosts it is 1.6 standard deviations of
    an unbounded share instead: a tighter one would move too many partitions at each
    change.
    """
    assert 0 < hosts <= MAX_HOSTS
    tenth = int(11 * PARTITIONS // (10 * hosts))
    spread = isqrt(int(256 * PARTITIONS // (100 * hosts)))
    deviations = int(PARTITIONS // hosts) + spread
    return max(tenth, deviations)


def capacities(weights: Mapping[bytes, int]) -> dict[bytes, int]:
    """Return how many partitions each host may hold, by its weight."""
    total = sum(weights.values())
    return {host: capacity(total / weight) for host, weight in weights.items()}


def balance(choices: Choices, limits: Mapping[bytes, int]) -> list[bytes]:
    """Return the owner of each partition, given how many each host may hold."""
    assert sum(limits.values()) >= PARTITIONS
    balancer = _Balancer(choices, limits)
    balancer.settle()
    return balancer.owners


@final
class _Balancer:
    """One run of deferred acceptance.

    `_lowest` has a heap of (score, partition) for each full host, with the next
    partition to reject on top. A full host stays full.
    """

    __slots__ = ("_asks", "_choices", "_held", "_hosts", "_limits", "_lowest", "owners")

    def __init__(self, choices: Choices, limits: Mapping[bytes, int]) -> None:
        self._choices = choices
        self._hosts = choices.hosts
        self._limits = limits
        self._held = Counter(tally(choices.first))
        self._lowest: dict[bytes, list[tuple[int, int]]] = {}
        self._asks: dict[int, list[tuple[int, bytes]]] = {}
        self.owners = choices.first.copy()

    def settle(self) -> None:
        """Reassign rejected partitions until no host is over its capacity."""
        displaced = [p for host in self._hosts for p in self._trim(host)]
        while displaced:
            displaced.extend(self._place(displaced.pop()))

    def _trim(self, host: bytes) -> list[int]:
        """Return the partitions that exceed the capacity of *host*."""
        over = self._held[host] - self._limits[host]
        if over <= 0:
            return []
        lowest = self._heap(host)
        return [heappop(lowest)[1] for _ in range(over)]

    def _place(self, partition: int) -> list[int]:
        """Assign *partition* to the best accepting host; return any it displaces."""
        asks = self._order(partition)
        while True:
            inverse, host = heappop(asks)
            if self._held[host] < self._limits[host]:
                self._held[host] += 1
                self.owners[partition] = host
                return []
            lowest = self._heap(host)
            if (~inverse, partition) > lowest[0]:
                self.owners[partition] = host
                return [heapreplace(lowest, (~inverse, partition))[1]]

    def _heap(self, host: bytes) -> list[tuple[int, int]]:
        """Return the heap of a full host, creating it if necessary."""
        lowest = self._lowest.get(host)
        if lowest is None:
            held = list_partitions(held_by(self.owners, {host}))
            lowest = list(zip(self._choices.scores(host, held), held, strict=True))
            heapify(lowest)
            self._lowest[host] = lowest
        return lowest

    def _order(self, partition: int) -> list[tuple[int, bytes]]:
        """Return a heap of the hosts that *partition* has not tried yet."""
        order = self._asks.get(partition)
        if order is None:
            order = self._choices.order(partition)
            heapify(order)
            heappop(order)  # The preferred host has rejected it.
            self._asks[partition] = order
        return order
