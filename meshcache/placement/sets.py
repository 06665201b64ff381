"""Sets of partitions as bytes: one byte per partition, 1 if it is in the set.

A Python loop over all 16,384 holds the GIL for a millisecond, and a membership change
needs dozens. Operations on bytes run in C.

*host_ids* lists the host of each partition, by `Member.host_id`.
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

NONE: Final = bytes(PARTITIONS)
ALL: Final = b"\1" * PARTITIONS

EVERY: Final = tuple(range(PARTITIONS))
"""All partition numbers, cached: creating them costs as much as the loop."""


@native.held_by
def held_by(host_ids: Sequence[bytes], hosts: AbstractSet[bytes]) -> bytes:
    """Return the partitions that one of *hosts* has."""
    return bytes(map(hosts.__contains__, host_ids))


@native.differing
def differing(old: Sequence[bytes], new: Sequence[bytes]) -> bytes:
    """Return the partitions whose host differs between *old* and *new*."""
    return bytes(map(ne, old, new))


@native.tally
def tally(host_ids: Sequence[bytes]) -> dict[bytes, int]:
    """Return the number of partitions of each host."""
    return Counter(host_ids)


@native.members
def members(partitions: bytes) -> list[int]:
    """Return the partitions that are in a set, in order."""
    return [] if partitions == NONE else list(compress(EVERY, partitions))


def both(some: bytes, others: bytes) -> bytes:
    """Return the partitions that are in both sets."""
    if NONE in (some, others):
        return NONE
    return (int.from_bytes(some) & int.from_bytes(others)).to_bytes(PARTITIONS)


def without(some: bytes, others: bytes) -> bytes:
    """Return the partitions of the first set that are not in the second."""
    if NONE in (some, others):
        return some
    return (int.from_bytes(some) & ~int.from_bytes(others)).to_bytes(PARTITIONS)
