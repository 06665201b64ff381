"""Sets of partitions as bytes: one byte per partition, 1 if it is in the set.

A Python loop over all 16,384 holds the GIL for a millisecond, and a membership change
needs dozens. Operations on bytes run in C.

*host_ids* lists the host of each partition, by `Member.host_id`. *words* has an
unsigned number of 1, 2, 4 or 8 bytes for each partition.
"""

from __future__ import annotations

from array import array
from collections import Counter
from collections.abc import Sequence
from collections.abc import Set as AbstractSet
from itertools import compress
from operator import ne
from typing import Final
from zlib import adler32

from meshcache import native
from meshcache.hashing import PARTITIONS

NONE: Final = bytes(PARTITIONS)
ALL: Final = b"\1" * PARTITIONS

EVERY: Final = tuple(range(PARTITIONS))
"""All partition numbers, which lists share. A new one costs time and 32 bytes."""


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
def _select_numbers(partitions: bytes, numbers: tuple[int, ...]) -> list[int]:
    return [] if partitions == NONE else list(compress(numbers, partitions))


def members(partitions: bytes) -> list[int]:
    """Return the partitions that are in a set, in order."""
    return _select_numbers(partitions, EVERY)


def count_members(partitions: bytes) -> int:
    """Return the size of a set. Adler-32 sums bytes faster than they can be counted."""
    return adler32(partitions, 0) & 0xFFFF


@native.both
def both(some: bytes, others: bytes) -> bytes:
    """Return the partitions that are in both sets."""
    if NONE in (some, others):
        return NONE
    return (int.from_bytes(some) & int.from_bytes(others)).to_bytes(PARTITIONS)


@native.without
def without(some: bytes, others: bytes) -> bytes:
    """Return the partitions of the first set that are not in the second."""
    if NONE in (some, others):
        return some
    return (int.from_bytes(some) & ~int.from_bytes(others)).to_bytes(PARTITIONS)


def _split_words(words: bytes) -> array[int]:
    return array({1: "B", 2: "H", 4: "I", 8: "Q"}[len(words) // PARTITIONS], words)


@native.find_words
def find_words(words: bytes, wanted: tuple[int, ...]) -> bytes:
    """Return the partitions whose word is one of *wanted*."""
    return bytes(map(frozenset(wanted).__contains__, _split_words(words)))


@native.find_changed
def find_changed(old: bytes, new: bytes) -> bytes:
    """Return the partitions whose word differs between *old* and *new*."""
    return bytes(map(ne, _split_words(old), _split_words(new)))


def group_by_word(words: bytes) -> dict[int, bytes]:
    """Return the partitions with each word but 0. There must be few different words."""
    groups, numbers, left = (
        {},
        _split_words(words),
        without(ALL, find_words(words, (0,))),
    )
    while (first := left.find(1)) >= 0:
        groups[numbers[first]] = group = find_words(words, (numbers[first],))
        left = without(left, group)
    return groups
