"""The preferred host of each partition, by rendezvous hashing.

Each host has a *score* for each partition: a hash of the host's id and the partition's
number. The partition *prefers* the host with the highest score, so all processes agree
without a message, whatever the order of joins. A new host is scored against all
partitions. When a host leaves, only its partitions are scored again. In this file and
in `placement`, a "node" is a whole host, under the host's id.

A host's *weight* says how large its share should be, compared with the others'.
With unequal weights, a score s between 0 and 1 becomes s^(1/weight). Each host is then
preferred in proportion to its weight, and changing one weight moves only that host's
partitions (Schindelhauer and Schomaker, "Weighted distributed hash tables", SPAA'05).
"""

from __future__ import annotations

from array import array
from collections.abc import Mapping
from itertools import islice, repeat
from typing import TYPE_CHECKING, Final, final

from xxhash import xxh3_64_intdigest

from meshcache import native
from meshcache.hashing import PARTITIONS
from meshcache.model import NodeId, split_location
from meshcache.sets import EVERY, held_by, members

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence


_NO_NODE: Final = NodeId(b"")


@final
class Choices:
    """The nodes, and the preferred node of each partition.

    `first` and `nodes` are read-only. Takes about 260 KB for any number of nodes.
    Confined to the I/O thread.
    """

    __slots__ = ("_best", "_weights", "first", "nodes")

    def __init__(self) -> None:
        self.nodes: frozenset[NodeId] = frozenset()
        # All 0 if the weights are equal, in which case scores are unweighted.
        self._weights: dict[NodeId, int] = {}
        self.first: list[NodeId] = [_NO_NODE] * PARTITIONS
        # The winning scores. An array takes a fifth of the memory of a list.
        self._best = array("Q", bytes(8 * PARTITIONS))

    def change(self, weights: Mapping[NodeId, int], most: int | None = None) -> bool:
        """Replace the set of nodes.

        Args:
            weights: the weight of every node.
            most: the maximum number of new nodes to score in this call.

        Returns:
            whether all new nodes have been scored.
        """
        differ = len(set(weights.values())) > 1
        wanted = {node: weight * differ for node, weight in weights.items()}
        stayed = {n: w for n, w in self._weights.items() if wanted.get(n) == w}
        orphans = self._release(self.nodes - stayed.keys())
        self._weights = stayed
        for node, weight in stayed.items():
            contest(node, orphans, self.first, self._best, weight)
        new = wanted.keys() - stayed.keys()
        for node in islice(new, most):
            self._weights[node] = wanted[node]
            contest(node, EVERY, self.first, self._best, wanted[node])
        self.nodes = frozenset(self._weights)
        return len(self.nodes) == len(weights)

    def scores(self, node: NodeId, partitions: Iterable[int]) -> Iterator[int]:
        """Return the score of *node* for each of *partitions*."""
        return _scores(node, partitions, self._weights[node])

    def order(self, partition: int) -> list[tuple[int, NodeId]]:
        """Return all nodes with their inverted scores for *partition*.

        The smallest item is the preferred node. The smaller id wins a tie.
        """
        weights = self._weights
        plain = map(score, weights, repeat(partition))
        if not any(weights.values()):
            return [(~s, node) for s, node in zip(plain, weights, strict=False)]
        pairs = zip(plain, weights.items(), strict=False)
        return [(~_weighted(s, weight), node) for s, (node, weight) in pairs]

    def _release(self, gone: frozenset[NodeId]) -> list[int]:
        """Unassign and return the partitions that preferred a node in *gone*."""
        if not gone:
            return []
        orphans = members(held_by(self.first, gone))
        for partition in orphans:
            self.first[partition] = _NO_NODE
            self._best[partition] = 0
        return orphans


@native.contest
def contest(
    node: NodeId,
    partitions: Sequence[int],
    first: list[NodeId],
    best: array[int],
    weight: int,
) -> None:
    """Make *node* the preferred host of those *partitions* where it scores highest.

    The smaller id wins a tie, so that the order of joins does not matter.

    Args:
        node: the host.
        partitions: the partitions to score.
        first: the preferred host of every partition.
        best: the scores of those hosts.
        weight: the node's weight; 0 if all weights are equal.
    """
    before = map(best.__getitem__, partitions)
    scores = _scores(node, partitions, weight)
    for p, new, old in zip(partitions, scores, before, strict=True):
        if new >= old and (new > old or not first[p] or node < first[p]):
            first[p] = node
            best[p] = new


def _scores(node: NodeId, partitions: Iterable[int], weight: int) -> Iterator[int]:
    plain = map(score, repeat(node), partitions)
    return (_weighted(s, weight) for s in plain) if weight else plain


def _weighted(plain: int, weight: int) -> int:
    return min(int((plain / 2**64) ** (1 / weight) * 2**64), 2**64 - 1)


# --- Rendezvous hashing (highest random weight) -------------------------------------
#
# Thaler and Ravishankar, "Using name-based mappings to increase hit rates" (1998).
# Every node has a fixed score for every partition, and the highest wins. So a partition
# moves only when its highest-scoring node joins or leaves.

score: Final = xxh3_64_intdigest
"""`score(node_id, partition)`: xxh3-64 of the id, seeded with the partition.

There is no wrapper, because a join calls it 16,384 times. Scores are part of the
protocol; tests/placement/test_table.py has the golden table.
"""


# --- Failure domains: the hosts that are likely to be lost together -----------------
#
# A partition's backup is on the host that would own it if its owner's domain were lost.
# Owners do not depend on domains, so every release computes the same table.


def find_domain(locations: Mapping[int, int], host: int) -> set[int]:
    """Return the hosts that must not keep the backups of *host*, including itself.

    These are its zone and its machine, as far as that leaves another host. A host
    without a zone shares it with no other.

    Args:
        locations: the `Member.location` of every host, by store id. A converted
            store starts without them, and the domain is then the host alone.
        host: a store id.
    """
    if host not in locations or not all(locations.values()):
        return {host}
    zone, machine = split_location(locations[host])
    others = [(store, *split_location(word)) for store, word in locations.items()]
    in_zone = {host} | {store for store, z, _ in others if zone and z == zone}
    on_machine = {store for store, _, m in others if m == machine}
    domains = in_zone | on_machine, in_zone, on_machine
    return next((d for d in domains if len(d) < len(locations)), {host})
