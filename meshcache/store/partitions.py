"""What this host does with a partition: one word for each, one table of transitions.

    AWAY       it is another host's, and nothing of it is here
    ARRIVING   it is ours; what is missing may still be where it comes from
    HELD       it is ours, and what is missing is a miss
    LEAVING    it is another host's, which takes over what is still here
    BACKUP     another host answers for it; here is a copy
    PRECOPY    like BACKUP, but made for a handover, and dropped if its owner dies

The word is the partition's *floor*, below which nothing of it counts, with the state in
bits that a version never has. One for which another host answers has the highest bit
set, so it is above every version: readers miss, and writers find out, by the comparison
that they make anyway.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from enum import IntEnum
from functools import lru_cache
from itertools import compress, count
from struct import pack as pack_words
from struct import unpack as unpack_words
from typing import Final

from meshcache.hashing import PARTITIONS
from meshcache.store.layout import ARRIVING_BIT, BACKUP_BIT, CLOSED, LEAVING_BIT

__all__ = [
    "STATE_BITS",
    "TRANSITIONS",
    "Event",
    "State",
    "floor_of",
    "moved",
    "pack",
    "packed",
    "paired",
    "raised",
    "state_of",
    "unpack",
]

KNOWN: Final = 1024
"""Words of which it is remembered what they tell. Thousands of partitions have the
same: most have been opened together."""

_FLAGS: Final = LEAVING_BIT | BACKUP_BIT | ARRIVING_BIT


class State(IntEnum):
    """What this host does with a partition."""

    AWAY = 0
    ARRIVING = 1
    HELD = 2
    LEAVING = 3
    BACKUP = 4
    PRECOPY = 5


class Event(IntEnum):
    """What happens to a partition."""

    OPEN = 0
    """It is ours, and nobody else has anything of it."""
    RECEIVE = 1
    """It is ours, and another host gives up what it has."""
    ARRIVED = 2
    """That has all come."""
    GIVE = 3
    """Its new holder has asked for it."""
    FORGET = 4
    """Nobody asks for what is left here any more."""
    COPY = 5
    """This host shall keep a copy."""
    PRECOPY = 6
    """It is to be ours, and its holder goes on to answer while we copy it."""


TRANSITIONS: Final[dict[tuple[State, Event], State]] = {
    (State.AWAY, Event.OPEN): State.HELD,
    (State.AWAY, Event.RECEIVE): State.ARRIVING,
    (State.AWAY, Event.COPY): State.BACKUP,
    (State.AWAY, Event.PRECOPY): State.PRECOPY,
    (State.PRECOPY, Event.ARRIVED): State.HELD,
    (State.PRECOPY, Event.FORGET): State.AWAY,
    # After a split of the network both sides have held it.
    (State.HELD, Event.RECEIVE): State.ARRIVING,
    (State.HELD, Event.GIVE): State.LEAVING,
    (State.ARRIVING, Event.RECEIVE): State.ARRIVING,
    (State.ARRIVING, Event.ARRIVED): State.HELD,
    (State.ARRIVING, Event.GIVE): State.LEAVING,
    (State.LEAVING, Event.FORGET): State.AWAY,
    (State.BACKUP, Event.OPEN): State.HELD,
    (State.BACKUP, Event.ARRIVED): State.HELD,
    (State.BACKUP, Event.FORGET): State.AWAY,
}
"""All there are. What is not here does not happen."""

STATE_BITS: Final = {
    State.ARRIVING: ARRIVING_BIT,
    State.HELD: 0,
    State.LEAVING: LEAVING_BIT,
    State.BACKUP: LEAVING_BIT | BACKUP_BIT,
    State.PRECOPY: LEAVING_BIT | BACKUP_BIT | ARRIVING_BIT,
}
_STATES: Final = {bits: state for state, bits in STATE_BITS.items()}


@lru_cache(KNOWN)
def state_of(word: int) -> State:
    """Return the state that a partition's word tells."""
    if word == CLOSED:
        return State.AWAY
    return _STATES[word & _FLAGS]


def floor_of(word: int) -> int:
    """Return the version below which nothing of it counts: all is below `CLOSED`'s."""
    return word & ~_FLAGS


@lru_cache(KNOWN)
def moved(word: int, event: Event, floor: int | None = None) -> int:
    """Return the word after *event*, with another *floor* if one is given.

    Raises:
        KeyError: this does not happen to a partition in that state.
    """
    state = TRANSITIONS[state_of(word), event]
    if state is State.AWAY:
        return CLOSED
    return _rounded(floor_of(word) if floor is None else floor) | STATE_BITS[state]


def raised(word: int, floor: int) -> int:
    """Return the word with another *floor*, in the same state."""
    return word if word == CLOSED else word & _FLAGS | _rounded(floor)


def _rounded(floor: int) -> int:
    """Return the next floor whose lowest bit is free for the state."""
    return floor + 1 & ~_FLAGS


def pack(partitions: Iterable[int]) -> bytes:
    """Return a set of partitions as a bit for each."""
    digits, one = bytearray(b"0") * PARTITIONS, ord("1")
    for partition in partitions:
        digits[partition] = one
    return int(digits[::-1], 2).to_bytes(PARTITIONS // 8, "little")


_DIGIT_VALUES: Final = bytes.maketrans(b"01", b"\0\1")


def unpack(bits: bytes) -> list[int]:
    """Return the partitions whose bits are set, in order."""
    digits = f"{int.from_bytes(bits, 'little'):b}".encode()[::-1]
    first = max(0, digits.find(b"1"))
    return list(compress(count(first), digits[first:].translate(_DIGIT_VALUES)))


def packed(words: Collection[int]) -> bytes:
    """Return something of each partition of a set as it goes along: 8 bytes each."""
    return pack_words(f">{len(words)}Q", *words)


def paired(bits: bytes, words: bytes) -> dict[int, int]:
    """Return what *words* say of each partition; nothing if there are more or less."""
    partitions = unpack(bits)
    if len(words) != 8 * len(partitions):
        return {}  # A peer's garbage.
    return dict(
        zip(partitions, unpack_words(f">{len(partitions)}Q", words), strict=True)
    )
