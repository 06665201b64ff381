"""The bytes of an entry in a ring.

    meta      8 bytes: flags (8 bits), account (8), lengths of key (16), value (32)
    checksum  4 bytes
    version   8 bytes
    expires   8 bytes, monotonic seconds, inf = never
    key, value, and padding to a multiple of 8

The checksum covers the lengths and everything after it, so a reader detects a copy that
was overwritten halfway. Flags and account change in place and are not covered. The
value is hashed separately, so that it can be copied straight to its destination.
"""

from __future__ import annotations

from struct import Struct
from typing import Final, NamedTuple, TypeAlias

from xxhash import xxh3_64_intdigest

from meshcache.hashing import PARTITION_SHIFT, PARTITIONS, key_hash

FIXED: Final = Struct("=QIQd")
"""Meta, checksum, version and expiry."""

FIXED_BYTES: Final = FIXED.size
"""The size of an entry without its key and value, before alignment."""

MAX_KEY_BYTES: Final = 0xFFFF

STAMP: Final = Struct("=Qd")
"""Version and expiry."""

STAMP_AT: Final = 12
"""Their position, where the checksummed bytes start."""

PAD: Final = 1
"""Flags padding up to a ring's end. Its size is in the place of the value's length."""
RETIRED: Final = 2
"""Flags an entry that a scan found dead."""
RELOCATED: Final = 4
"""Flags a record that eviction moved. Backups have seen the original."""
ACCOUNT_SHIFT: Final = 8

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
"""An entry that is being copied: key, value, version and expiry."""


def parcel_key(token: int, hashed: int) -> bytes:
    """Return the key of a parcel: the result that a load leaves for its waiters.

    No cache has an empty name, so no other key has the same prefix.
    """
    partition = hashed >> PARTITION_SHIFT
    return b"\0" + token.to_bytes(4, "big") + partition.to_bytes(2, "big")


def hash_of(key: bytes) -> int:
    """Return the hash that an entry is found by.

    A parcel belongs to the partition of the key that was being loaded.
    """
    hashed = key_hash(key)
    if not key.startswith(b"\0"):
        return hashed
    partition = int.from_bytes(key[5:7], "big") % PARTITIONS
    return partition << PARTITION_SHIFT | hashed & _LOW


def checksum(meta: int, head: bytes, value: bytes) -> int:
    """Return the checksum of an entry; *head* is its stamp and its key."""
    summed = xxh3_64_intdigest(head) + xxh3_64_intdigest(value)
    return (meta & 0xFFFF_0000) + summed & 0xFFFF_FFFF


def account_of(meta: int) -> int:
    """Return an entry's row in the accounts table."""
    return meta >> ACCOUNT_SHIFT & 0xFF


def encode(key: bytes, entry: Entry, account: int) -> bytes:
    """Return the bytes of an entry, without padding."""
    value, version, expires = entry
    head = STAMP.pack(version, expires) + key
    meta = account << ACCOUNT_SHIFT | len(key) << 16 | len(value) << 32
    return _HEAD.pack(meta, checksum(meta, head, value)) + head + value


def pad(size: int) -> bytes:
    """Return the first bytes of a gap of *size* bytes."""
    return _META.pack(PAD | size << 32)


def extent(meta: int) -> int:
    """Return how many bytes of a ring the entry or the gap with this *meta* takes."""
    if meta & PAD:
        return meta >> 32
    return (meta >> 32) + (meta >> 16 & 0xFFFF) + FIXED_BYTES + 7 & ~7
