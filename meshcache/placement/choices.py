"""The preferred host of each partition, by rendezvous hashing.

Each host has a *score* for each partition: a hash of the host's id and the partition's
number. The partition *prefers* the host with the highest score, so all processes agree
without a message, whatever the order of joins. A new host is scored against all
partitions. When a host leaves, only its partitions are scored again.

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
from meshcache.model import split_location
from meshcache.placement.table import NO_HOST
from meshcache.sets import EVERY, held_by, members

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence


@final
class Choices:
    """The hosts, and the preferred host of each partition.

    `first` and `hosts` are read-only. Takes about 260 KB for any number of hosts.
    Confined to the I/O thread.
    """

    __slots__ = ("_best", "_weights", "first", "hosts")

    def __init__(self) -> None:
        self.hosts: frozenset[bytes] = frozenset()
        # All 0 if the weights are equal, in which case scores are unweighted.
        self._weights: dict[bytes, int] = {}
        self.first: list[bytes] = [NO_HOST] * PARTITIONS
        # The winning scores. An array takes a fifth of the memory of a list.
        self._best = array("Q", bytes(8 * PARTITIONS))

    def change(self, weights: Mapping[bytes, int], most: int | None = None) -> bool:
        """Replace the set of hosts.

        Args:
            weights: the weight of every host.
            most: the maximum number of new hosts to score in this call.

        Returns:
            whether all new hosts have been scored.
        """
        differ = len(set(weights.values())) > 1
        wanted = {host: weight * differ for host, weight in weights.items()}
        stayed = {h: w for h, w in self._weights.items() if wanted.get(h) == w}
        orphans = self._release(self.hosts - stayed.keys())
        self._weights = stayed
        for host, weight in stayed.items():
            contest(host, orphans, self.first, self._best, weight)
        new = wanted.keys() - stayed.keys()
        for host in islice(new, most):
            self._weights[host] = wanted[host]
            contest(host, EVERY, self.first, self._best, wanted[host])
        self.hosts = frozenset(self._weights)
        return len(self.hosts) == len(weights)

    def scores(self, host: bytes, partitions: Iterable[int]) -> Iterator[int]:
        """Return the score of *host* for each of *partitions*."""
        return _scores(host, partitions, self._weights[host])

    def order(self, partition: int) -> list[tuple[int, bytes]]:
        """Return all hosts with their inverted scores for *partition*.

        The smallest item is the preferred host. The smaller id wins a tie.
        """
        weights = self._weights
        plain = map(score, weights, repeat(partition))
        if not any(weights.values()):
            return [(~s, host) for s, host in zip(plain, weights, strict=False)]
        pairs = zip(plain, weights.items(), strict=False)
        return [(~_weighted(s, weight), host) for s, (host, weight) in pairs]

    def _release(self, gone: frozenset[bytes]) -> list[int]:
        """Unassign and return the partitions that preferred a host in *gone*."""
        if not gone:
            return []
        orphans = members(held_by(self.first, gone))
        for partition in orphans:
            self.first[partition] = NO_HOST
            self._best[partition] = 0
        return orphans


@native.contest
def contest(
    host: bytes,
    partitions: Sequence[int],
    first: list[bytes],
    best: array[int],
    weight: int,
) -> None:
    """Make *host* the preferred host of those *partitions* where it scores highest.

    The smaller id wins a tie, so that the order of joins does not matter.

    Args:
        host: the host's id.
        partitions: the partitions to score.
        first: the preferred host of every partition.
        best: the scores of those hosts.
        weight: the host's weight; 0 if all weights are equal.
    """
    before = map(best.__getitem__, partitions)
    scores = _scores(host, partitions, weight)
    for p, new, old in zip(partitions, scores, before, strict=True):
        if new >= old and (new > old or not first[p] or host < first[p]):
            first[p] = host
            best[p] = new


def _scores(host: bytes, partitions: Iterable[int], weight: int) -> Iterator[int]:
    plain = map(score, repeat(host), partitions)
    return (_weighted(s, weight) for s in plain) if weight else plain


def _weighted(plain: int, weight: int) -> int:
    return min(int((plain / 2**64) ** (1 / weight) * 2**64), 2**64 - 1)


# --- Rendezvous hashing (highest random weight) -------------------------------------
#
# Thaler and Ravishankar, "Using name-based mappings to increase hit rates" (1998).
# Every host has a fixed score for every partition, and the highest wins. So a partition
# moves only when its highest-scoring host joins or leaves.

score: Final = xxh3_64_intdigest
"""`score(host_id, partition)`: xxh3-64 of the id, seeded with the partition.

There is no wrapper, because a join calls it 16,384 times. Scores are part of the
protocol; tests/placement/test_table.py has the golden table.
"""


# --- Failure domains: the hosts that are likely to be lost together -----------------
#
# A host's *location* names its machine, and its availability *zone* if that is set.
# A partition's backup is on the host that would own it if its owner's domain were lost.
# Owners do not depend on domains, so every release computes the same table.


def find_domain(locations: Mapping[int, int], host: int) -> set[int]:
    """Return the hosts that must not keep the backups of *host*, including itself.

    These are its zone and its machine, as far as that leaves another host. A host
    without a zone shares it with no other.

    Args:
        locations: the `Member.location` of every host, by the id of its store. A store
            that an older release has left lacks them at first, and the domain is then
            the host alone.
        host: the id of a host's store.
    """
    if host not in locations or not all(locations.values()):
        return {host}
    zone, machine = split_location(locations[host])
    others = [(store, *split_location(word)) for store, word in locations.items()]
    in_zone = {host} | {store for store, z, _ in others if zone and z == zone}
    on_machine = {store for store, _, m in others if m == machine}
    domains = in_zone | on_machine, in_zone, on_machine
    return next((d for d in domains if len(d) < len(locations)), {host})
