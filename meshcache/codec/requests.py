"""What a host's store answers to other hosts, as bytes: requests of a fixed layout.

They are most of what goes between hosts. So they are no messages (`messages`), and
nothing is made of them but keys, values and leases. All numbers are little-endian.

    READ    keys             what is stored of them
    TAKE    terms, wants     the same, or the lease to load what is missing
    FILL    fill, key, value what a lease has brought
    WRITE   verb, changes    how each change went

    request    head, then count times: length (4 bytes) and bytes
    answer     head, then count times: an item, and its bytes
    head       kind (1 byte), 1 free, count (2), number (4), epoch (8)
    item       status (1), 3 free, length (4), version (8), generation of the key's
               partition (8), seconds left (8, a double)
    terms      caller (16), for how many seconds a lease is wanted (8, a double),
               hashes of the tags that the values will bear (8 each)
    want       a version that will not do (8), the key
    fill       lease (24), seconds that the value is good for (8, a double)
    verb       what is done to each key (1): `messages.Verb`
    change     ttl in ms (8), delta (8), when (8), length of the key (2), the key, the
               value: `messages.Item`

`number` is the request's, and its answer's. `epoch` names the process that is asked,
and in an answer the one that was: another one has answered nothing. An answer may end
before the last key. What is left is asked for again.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from struct import Struct, error
from typing import Final, NamedTuple, TypeAlias

from meshcache import native
from meshcache.codec.messages import Item as Change
from meshcache.codec.messages import Lease, Status

__all__ = [
    "AWAY",
    "BUSY",
    "FILL",
    "HIT",
    "LEASED",
    "MAX_STRINGS",
    "MISS",
    "READ",
    "TAKE",
    "U32_MAX",
    "WANT_BYTES",
    "WRITE",
    "Answer",
    "Item",
    "Request",
    "Terms",
    "answer",
    "answer_of",
    "change",
    "change_of",
    "fill",
    "fill_of",
    "head_of",
    "lease_bytes",
    "lease_of",
    "parse",
    "request",
    "request_of",
    "terms",
    "terms_of",
    "want",
    "want_of",
]

READ: Final = 1
TAKE: Final = 2
FILL: Final = 3
WRITE: Final = 4
"""The kinds. No message begins like one of them (`frames.MAGIC`)."""

MAX_STRINGS: Final = 0xFFFF
U32_MAX: Final = 0xFFFF_FFFF
"""The greatest number of a request."""

# Plain integers: an enum's are compared at ten times the price.
MISS: Final = int(Status.MISS)
HIT: Final = int(Status.HIT)
AWAY: Final = int(Status.NOT_OWNER)
"""The host does not hold the key's partition. The version is the id of the store that
does, or is about to: maybe its own. 0 if it does not know."""
LEASED: Final = int(Status.LEASED)
"""The caller shall load it. The bytes are the lease, the version is its store's id."""
BUSY: Final = int(Status.BUSY)
"""Somebody else is loading it."""

MAX_SECONDS: Final = 86_400.0
"""The longest lease."""

WANT_BYTES: Final = 8
"""The least that a `want` takes, without its key."""

_HEAD: Final = Struct("<BxHIQ")
_LENGTH: Final = Struct("<I")
_ITEM: Final = Struct("<B3xIQQd")
_TERMS: Final = Struct("<16sd")
_WORD: Final = Struct("<Q")
_LEASE: Final = Struct("<qQQ")
_FILL: Final = Struct("<qQQd")
_CHANGE: Final = Struct("<qqQH")

Item: TypeAlias = tuple[int, bytes, int, int, float]
"""What came of one key: status, bytes, version, generation, seconds left."""


class Request(NamedTuple):
    """A request, as it arrives."""

    kind: int
    number: int
    epoch: int
    strings: list[bytes]


class Answer(NamedTuple):
    """What came back."""

    number: int
    epoch: int
    items: Sequence[Item]


class Terms(NamedTuple):
    """How leases are taken."""

    caller: bytes
    seconds: float
    tags: tuple[int, ...]


@native.request
def request(kind: int, number: int, epoch: int, strings: Sequence[bytes]) -> bytes:
    """Return a request, of at most `MAX_STRINGS` strings."""
    parts = [_HEAD.pack(kind, len(strings), number, epoch)]
    for string in strings:
        parts += (_LENGTH.pack(len(string)), string)
    return b"".join(parts)


def head_of(frame: bytes) -> tuple[int, int, int] | None:
    """Return kind, number and epoch of the request in *frame*; None if it is none."""
    if len(frame) < _HEAD.size or not READ <= frame[0] <= WRITE:
        return None
    kind, _, number, epoch = _HEAD.unpack_from(frame)
    return kind, number, epoch


def request_of(frame: bytes) -> Request | None:
    """Return the request in *frame*; None if it is none."""
    try:
        kind, count, number, epoch = _HEAD.unpack_from(frame)
        at, strings = _HEAD.size, []
        for _ in range(count):
            first = at + _LENGTH.size
            at = first + _LENGTH.unpack_from(frame, at)[0]
            strings.append(frame[first:at])
    except error:
        return None
    if at != len(frame) or not READ <= kind <= WRITE:
        return None
    return Request(kind, number, epoch, strings)


def answer(number: int, epoch: int, items: Iterable[Item]) -> bytes:
    """Return the answer to request *number*."""
    parts = [b""]
    for status, value, version, generation, seconds in items:
        parts += (_ITEM.pack(status, len(value), version, generation, seconds), value)
    parts[0] = _HEAD.pack(0, len(parts) // 2, number, epoch)
    return b"".join(parts)


def answer_of(frame: bytes) -> Answer | None:
    """Return the answer in *frame*; None if it is none."""
    found = parse(frame)
    return None if found is None else Answer(*found)


@native.parse
def parse(frame: bytes) -> tuple[int, int, Sequence[Item]] | None:
    """Return what makes an `Answer`."""
    try:
        _, count, number, epoch = _HEAD.unpack_from(frame)
        at, items = _HEAD.size, []
        unpack, size = _ITEM.unpack_from, _ITEM.size
        for _ in range(count):
            status, length, version, generation, seconds = unpack(frame, at)
            first = at + size
            at = first + length
            items.append((status, frame[first:at], version, generation, seconds))
    except error:
        return None
    return (number, epoch, items) if at == len(frame) else None


def terms(caller: bytes, seconds: float, tags: Sequence[int]) -> bytes:
    """Return the first string of a `TAKE`."""
    return _TERMS.pack(caller, seconds) + b"".join(map(_WORD.pack, tags))


def terms_of(string: bytes) -> Terms:
    """Return what `terms` has packed.

    Raises:
        struct.error, ValueError: it has not.
    """
    caller, seconds = _TERMS.unpack_from(string)
    if not 0 <= seconds <= MAX_SECONDS:
        raise ValueError("a lease is for a day at most")
    tags = tuple(tag for (tag,) in _WORD.iter_unpack(string[_TERMS.size :]))
    return Terms(caller, seconds, tags)


def want(key: bytes, newer_than: int) -> bytes:
    """Return a further string of a `TAKE`."""
    return _WORD.pack(newer_than) + key


def want_of(string: bytes) -> tuple[int, bytes]:
    """Return the version that will not do, and the key; see `terms_of`."""
    return _WORD.unpack_from(string)[0], string[_WORD.size :]


def lease_bytes(lease: Lease) -> bytes:
    """Return a lease as a `LEASED` item has it."""
    return _LEASE.pack(*lease)


def lease_of(string: bytes) -> Lease | None:
    """Return what `lease_bytes` has packed, else None."""
    return Lease(*_LEASE.unpack(string)) if len(string) == _LEASE.size else None


def fill(lease: Lease, seconds: float) -> bytes:
    """Return the first string of a `FILL`; for 0 seconds the value is not kept."""
    return _FILL.pack(*lease, seconds)


def fill_of(string: bytes) -> tuple[Lease, float]:
    """Return what `fill` has packed; see `terms_of`."""
    *lease, seconds = _FILL.unpack(string)
    if not seconds >= 0:
        raise ValueError("a value is good for a time, or not at all")
    return Lease(*lease), seconds


def change(item: Change) -> bytes:
    """Return a further string of a `WRITE`."""
    key, value, ttl_ms, delta, when = item
    return _CHANGE.pack(ttl_ms, delta, when, len(key)) + key + value


def change_of(string: bytes) -> Change:
    """Return what `change` has packed; see `terms_of`."""
    ttl_ms, delta, when, length = _CHANGE.unpack_from(string)
    end = _CHANGE.size + length
    if not length or end > len(string):
        raise ValueError("a change has a key")
    return Change(string[_CHANGE.size : end], string[end:], ttl_ms, delta, when)
