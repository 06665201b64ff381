"""Sets of partitions as bytes, a 1 for each that is in it.

A look at all 16,384 takes Python a millisecond, in which the application's threads wait
for the interpreter, and while hosts come and go each node has dozens. Bytes are
compared, joined and searched in C.

*homes* are lists with the host of each partition, by `Member.home`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from itertools import compress
from operator import ne
from typing import Final

from meshcache import native
from meshcache.hashing import PARTITIONS

__all__ = [
    "ALL",
    "EVERY",
    "NONE",
    "both",
    "differing",
    "held_by",
    "members",
    "tally",
    "without",
]

NONE: Final = bytes(PARTITIONS)
ALL: Final = b"\1" * PARTITIONS

EVERY: Final = tuple(range(PARTITIONS))
"""All partitions. To make 16,384 numbers takes as long as to look at them."""


@native.held_by
def held_by(homes: Sequence[bytes], hosts: AbstractSet[bytes]) -> bytes:
    """Return the partitions that one of *hosts* has."""
    return bytes(map(hosts.__contains__, homes))


@native.differing
def differing(old: Sequence[bytes], new: Sequence[bytes]) -> bytes:
    """Return the partitions that another host has in the *new* homes."""
    return bytes(map(ne, old, new))


@native.tally
def tally(homes: Sequence[bytes]) -> dict[bytes, int]:
    """Return how many partitions each host has that has any."""
    return Counter(homes)


@native.members
def members(partitions: bytes) -> list[int]:
    """Return the partitions that are in a set, in order."""
    return [] if partitions == NONE else list(compress(EVERY, partitions))


def both(some: bytes, others: bytes) -> bytes:
    """Return the partitions that are in both sets."""
    return (int.from_bytes(some) & int.from_bytes(others)).to_bytes(PARTITIONS)


def without(some: bytes, others: bytes) -> bytes:
    """Return the partitions of the first set that are not in the second."""
    return (int.from_bytes(some) & ~int.from_bytes(others)).to_bytes(PARTITIONS)
