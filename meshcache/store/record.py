"""An entry as its bytes: what is kept of it in memory, and how it proves itself.

    meta      8 bytes: flags (16 bits), length of key (16) and value (32)
    checksum  4 bytes
    version   8 bytes
    expires   8 bytes, monotonic seconds, inf = never
    key, value, and zeros up to a multiple of 8

The checksum is of all that follows it, plus meta: a reader who copied an entry while it
was being overwritten has another sum, whichever part he has of either. The value has a
sum of its own in it, so that a large one can be copied to where it stays.
"""

from __future__ import annotations

from struct import Struct
from typing import Final, NamedTuple, TypeAlias

from xxhash import xxh3_64_intdigest

from meshcache.hashing import PARTITION_SHIFT, PARTITIONS, key_hash

__all__ = [
    "FIXED",
    "FIXED_BYTES",
    "MAX_KEY_BYTES",
    "PAD",
    "STAMP",
    "STAMP_AT",
    "Carried",
    "Entry",
    "checksum",
    "encode",
    "extent",
    "hash_of",
    "pad",
    "parcel_key",
]

FIXED: Final = Struct("=QIQd")
"""Meta, checksum, version and expiry."""

FIXED_BYTES: Final = FIXED.size
"""What an entry takes beside its key and value, before alignment."""

MAX_KEY_BYTES: Final = 0xFFFF

STAMP: Final = Struct("=Qd")
"""Version and expiry."""

STAMP_AT: Final = 12
"""Where they begin, and with them what the checksum is of."""

PAD: Final = 1
"""The flag of what only fills a ring up to its end; its length stands as a value's."""

_HEAD: Final = Struct("=QI")
"""Meta and checksum."""

_META: Final = Struct("=Q")
_LOW: Final = (1 << PARTITION_SHIFT) - 1


class Entry(NamedTuple):
    """An encoded value, the version of its write, and when it expires (monotonic)."""

    value: bytes
    version: int
    expires: float


Carried: TypeAlias = tuple[bytes, bytes, int, float]
"""An entry on its way to another place: key, value, version and expiry."""


def parcel_key(token: int, hashed: int) -> bytes:
    """Return the key of what a load has left for those who waited for it.

    No cache has an empty name, so no other key begins so.
    """
    partition = hashed >> PARTITION_SHIFT
    return b"\0" + token.to_bytes(4, "big") + partition.to_bytes(2, "big")


def hash_of(key: bytes) -> int:
    """Return the hash that an entry is found by.

    A parcel lies in the partition of the key whose load has left it.
    """
    hashed = key_hash(key)
    if not key.startswith(b"\0"):
        return hashed
    partition = int.from_bytes(key[5:7], "big") % PARTITIONS
    return partition << PARTITION_SHIFT | hashed & _LOW


def checksum(meta: int, head: bytes, value: bytes) -> int:
    """Return the checksum of an entry; *head* is its stamp and its key."""
    return meta + xxh3_64_intdigest(head) + xxh3_64_intdigest(value) & 0xFFFF_FFFF


def encode(key: bytes, value: bytes, version: int, expires: float) -> bytes:
    """Return the bytes of an entry: as long as `extent` says but for the padding."""
    head = STAMP.pack(version, expires) + key
    meta = len(key) << 16 | len(value) << 32
    return _HEAD.pack(meta, checksum(meta, head, value)) + head + value


def pad(size: int) -> bytes:
    """Return the first bytes of a gap of *size* bytes."""
    return _META.pack(PAD | size << 32)


def extent(meta: int) -> int:
    """Return how many bytes of a ring the entry or the gap with this *meta* takes."""
    if meta & PAD:
        return meta >> 32
    return (meta >> 32) + (meta >> 16 & 0xFFFF) + FIXED_BYTES + 7 & ~7
