"""Each partition's first choice among the nodes, kept up to date as they change.

The first choice is the host with the highest score, so it depends on who is there and
not on who came first. A host that comes is scored against all partitions; of a host
that goes, only its own partitions choose again.

Where hosts differ in weight, a score s becomes s^(1/weight), with s from 0 to 1. So
each host is chosen in proportion to its weight, and a change of one weight moves only
what that host gains or loses (Schindelhauer and Schomaker, "Weighted distributed hash
tables", SPAA'05).
"""

from __future__ import annotations

from array import array
from itertools import islice, repeat
from typing import TYPE_CHECKING, Final, final

from meshcache import native
from meshcache.hashing import PARTITIONS
from meshcache.model import NodeId
from meshcache.placement.score import score
from meshcache.placement.sets import EVERY, held_by, members

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

__all__ = ["Choices", "contest"]

_NOBODY: Final = NodeId(b"")


@final
class Choices:
    """The nodes, and for each partition the one that it would go to if it could.

    `first` and `nodes` are for reading; `change` replaces the nodes. About 260 KB,
    whatever the number of nodes. Confined to the driver thread.
    """

    __slots__ = ("_best", "_weights", "first", "nodes")

    def __init__(self) -> None:
        self.nodes: frozenset[NodeId] = frozenset()
        # Of each node; 0 where all weigh the same, and scores are plain.
        self._weights: dict[NodeId, int] = {}
        self.first: list[NodeId] = [_NOBODY] * PARTITIONS
        # Of who was chosen. Numbers in an array take a fifth of the memory.
        self._best = array("Q", bytes(8 * PARTITIONS))

    def change(self, weights: Mapping[NodeId, int], most: int | None = None) -> bool:
        """Let these nodes and no others be chosen from, each by its weight.

        Args:
            weights: of all nodes that there are.
            most: how many newcomers may be scored now.

        Returns:
            whether that was all; if not, the others are yet to be chosen from.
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
        """Return how much *node* and each of *partitions* want each other."""
        return _scores(node, partitions, self._weights[node])

    def order(self, partition: int) -> list[tuple[int, NodeId]]:
        """Return all nodes with their scores for *partition*, inverted.

        The least is who wants it most, and of equal scores the smaller id.
        """
        weights = self._weights
        plain = map(score, weights, repeat(partition))
        if not any(weights.values()):
            return [(~s, node) for s, node in zip(plain, weights, strict=False)]
        pairs = zip(plain, weights.items(), strict=False)
        return [(~_weighted(s, weight), node) for s, (node, weight) in pairs]

    def _release(self, gone: frozenset[NodeId]) -> list[int]:
        """Return the partitions that chose one of *gone*, now without a choice."""
        if not gone:
            return []
        orphans = members(held_by(self.first, gone))
        for partition in orphans:
            self.first[partition] = _NOBODY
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
    """Give *node* those of *partitions* where it beats the present choice.

    Of equal scores the smaller id wins, or the order of joining would show.

    Args:
        node: the host.
        partitions: that it wants.
        first: the present choice of each partition there is.
        best: its scores.
        weight: of the node; 0 where all weigh the same.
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
