"""The state of each partition on this host, and the transitions between states.

    AWAY       another host owns it, and nothing is stored here
    ARRIVING   this host owns it; a missing key may still be at the previous owner
    HELD       this host owns it; a missing key is a miss
    LEAVING    another host owns it, and is fetching the entries that are still here
    BACKUP     another host owns it, and this host has a replica
    PRECOPY    another host serves it until it has been copied here

A partition's word is its *floor*, the lowest valid version, plus state bits. If another
host serves the partition, the highest bit is set. The floor is then above every
version, so readers miss without an extra check.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterable
from enum import IntEnum
from functools import lru_cache
from itertools import pairwise
from struct import pack as pack_words
from struct import unpack as unpack_words
from typing import Final

from meshcache import native
from meshcache.hashing import PARTITIONS
from meshcache.sets import members
from meshcache.store.layout import ARRIVING_BIT, BACKUP_BIT, CLOSED, LEAVING_BIT

DECODE_CACHE_SIZE: Final = 1024
"""Decoded words to cache. Thousands of partitions usually share one."""

_FLAGS: Final = LEAVING_BIT | BACKUP_BIT | ARRIVING_BIT


class State(IntEnum):
    """This host's role for a partition."""

    AWAY = 0
    ARRIVING = 1
    HELD = 2
    LEAVING = 3
    BACKUP = 4
    PRECOPY = 5


class PartitionEvent(IntEnum):
    """An event that changes a partition's state on this host."""

    OPEN = 0
    """This host becomes the owner, and no other host has its entries."""
    RECEIVE = 1
    """This host becomes the owner, and another host hands its entries over."""
    ARRIVED = 2
    """The handover is complete."""
    GIVE = 3
    """The new owner has requested it."""
    FORGET = 4
    """The entries that are left here are no longer needed."""
    COPY = 5
    """This host starts keeping a replica."""
    PRECOPY = 6
    """This host starts fetching it, while the current owner still serves it."""


TRANSITIONS: Final[dict[tuple[State, PartitionEvent], State]] = {
    (State.AWAY, PartitionEvent.OPEN): State.HELD,
    (State.AWAY, PartitionEvent.RECEIVE): State.ARRIVING,
    (State.AWAY, PartitionEvent.COPY): State.BACKUP,
    (State.AWAY, PartitionEvent.PRECOPY): State.PRECOPY,
    (State.PRECOPY, PartitionEvent.ARRIVED): State.HELD,
    (State.PRECOPY, PartitionEvent.FORGET): State.AWAY,
    # After a split of the network both sides have held it.
    (State.HELD, PartitionEvent.RECEIVE): State.ARRIVING,
    (State.HELD, PartitionEvent.GIVE): State.LEAVING,
    (State.ARRIVING, PartitionEvent.RECEIVE): State.ARRIVING,
    (State.ARRIVING, PartitionEvent.ARRIVED): State.HELD,
    (State.ARRIVING, PartitionEvent.GIVE): State.LEAVING,
    (State.LEAVING, PartitionEvent.FORGET): State.AWAY,
    (State.LEAVING, PartitionEvent.COPY): State.BACKUP,
    # Only if it is dormant; see `recovery.restart`.
    (State.LEAVING, PartitionEvent.OPEN): State.HELD,
    (State.LEAVING, PartitionEvent.RECEIVE): State.ARRIVING,
    (State.BACKUP, PartitionEvent.OPEN): State.HELD,
    (State.BACKUP, PartitionEvent.ARRIVED): State.HELD,
    (State.BACKUP, PartitionEvent.GIVE): State.LEAVING,
    (State.BACKUP, PartitionEvent.FORGET): State.AWAY,
}
"""Every valid transition."""

STATE_BITS: Final = {
    State.ARRIVING: ARRIVING_BIT,
    State.HELD: 0,
    State.LEAVING: LEAVING_BIT,
    State.BACKUP: LEAVING_BIT | BACKUP_BIT,
    State.PRECOPY: LEAVING_BIT | BACKUP_BIT | ARRIVING_BIT,
}
_STATES: Final = {bits: state for state, bits in STATE_BITS.items()}


@lru_cache(DECODE_CACHE_SIZE)
def state_of(word: int) -> State:
    """Return the state in a partition's word."""
    if word == CLOSED:
        return State.AWAY
    return _STATES[word & _FLAGS]


def floor_of(word: int) -> int:
    """Return the lowest valid version; for `CLOSED`, no version reaches it."""
    return word & ~_FLAGS


@lru_cache(DECODE_CACHE_SIZE)
def apply_event(word: int, event: PartitionEvent, floor: int | None = None) -> int:
    """Return the word after *event*, with another *floor* if one is given.

    Raises:
        KeyError: this does not happen to a partition in that state.
    """
    state = TRANSITIONS[state_of(word), event]
    if state is State.AWAY:
        return CLOSED
    return _rounded(floor_of(word) if floor is None else floor) | STATE_BITS[state]


def with_floor(word: int, floor: int) -> int:
    """Return the word with another *floor*, in the same state."""
    return word if word == CLOSED else word & _FLAGS | _rounded(floor)


def _rounded(floor: int) -> int:
    """Return the next floor whose lowest bit is free for the state."""
    return floor + 1 & ~_FLAGS


def split_by_segment(partitions: Iterable[int], segments: int) -> dict[int, list[int]]:
    """Group partitions by segment, for a store with *segments* segments."""
    ordered = sorted(partitions)
    firsts = (-(-segment * PARTITIONS // segments) for segment in range(segments + 1))
    bounds = enumerate(pairwise(bisect_left(ordered, first) for first in firsts))
    return {
        number: ordered[start:end] for number, (start, end) in bounds if start < end
    }


@native.pack_bits
def pack(partitions: Iterable[int]) -> bytes:
    """Return a set of partitions as a bit for each."""
    digits, one = bytearray(b"0") * PARTITIONS, ord("1")
    for partition in partitions:
        digits[partition] = one
    return int(digits[::-1], 2).to_bytes(PARTITIONS // 8, "little")


_DIGIT_VALUES: Final = bytes.maketrans(b"01", b"\0\1")


@native.expand_bits
def expand(bits: bytes) -> bytes:
    """Return the partitions whose bits are set, as a set of `meshcache.sets`."""
    digits = f"{int.from_bytes(bits, 'little'):0{PARTITIONS}b}".encode()[::-1]
    return digits[:PARTITIONS].translate(_DIGIT_VALUES)


def unpack(bits: bytes) -> list[int]:
    """Return the partitions whose bits are set, in order."""
    return members(expand(bits))


def encode_words(words: Collection[int]) -> bytes:
    """Encode one word for each partition of a set, for the wire."""
    return pack_words(f">{len(words)}Q", *words)


def decode_words(bits: bytes, words: bytes) -> dict[int, int]:
    """Map each partition to its word; empty if their numbers differ."""
    partitions = unpack(bits)
    if len(words) != 8 * len(partitions):
        return {}  # A malformed message.
    return dict(
        zip(partitions, unpack_words(f">{len(partitions)}Q", words), strict=True)
    )
