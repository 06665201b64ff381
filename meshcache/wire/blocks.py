"""Blocks: the form in which entries travel on the replication stream.

A block is a sequence of records, little-endian and without padding:

    flags (1 byte), rank (1), key length (2), value length (4), version (8),
    seconds to live (8, a double), key, value

A record without time to live is a *tombstone*, which says that its key was deleted. The
others are *live*. `native/blocks.h` copies blocks directly from and to the store.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from struct import Struct
from typing import Final, NamedTuple

LOGGED: Final = 1
"""Flags a record from the change log, as opposed to the snapshot."""

OVERSIZED: Final = 2
"""Flags a tombstone that stands in for a value above the receiver's limit."""

_HEADER: Final = Struct("<BBHIQd")
HEADER_BYTES: Final = _HEADER.size


class BlockRecord(NamedTuple):
    """One entry or tombstone.

    The two low bits of `rank` tell how often it was read, and the others how long ago.
    """

    key: bytes
    value: bytes
    version: int
    ttl: float
    flags: int = 0
    rank: int = 0

    @property
    def size(self) -> int:
        """The number of bytes that the record takes in a block."""
        return HEADER_BYTES + len(self.key) + len(self.value)

    def encode(self) -> bytes:
        """Return the record as it appears in a block."""
        key, value, version, ttl, flags, rank = self
        header = _HEADER.pack(flags, rank, len(key), len(value), version, ttl)
        return header + key + value


def decode_block(block: bytes, position: int = 0) -> Iterator[BlockRecord]:
    """Yield the records of a block, from *position* on.

    Raises:
        ValueError: the next record is truncated, or has no valid key.
    """
    while position < len(block):
        key_at = position + HEADER_BYTES
        if key_at > len(block):
            raise ValueError("malformed replication block")
        flags, rank, key_size, size, version, ttl = _HEADER.unpack_from(block, position)
        value_at = key_at + key_size
        position = value_at + size
        if position > len(block) or not key_size or not block[key_at]:
            raise ValueError("malformed replication block")
        key, value = block[key_at:value_at], block[value_at:position]
        yield BlockRecord(key, value, version, ttl, flags, rank)


def _locate_records(block: bytes) -> Iterator[tuple[int, int, int, bool]]:
    """Yield the start, the value's start, the end and the liveness of each record."""
    start = 0
    while start < len(block):
        _, _, key_size, size, _, ttl = _HEADER.unpack_from(block, start)
        value_at = start + HEADER_BYTES + key_size
        yield start, value_at, value_at + size, ttl > 0
        start = value_at + size


def strip_values(blocks: Iterable[bytes]) -> tuple[tuple[bytes, ...], bytes]:
    """Split blocks, so that a backup host can say which values it still needs.

    Returns:
        a block of tombstones for each of *blocks*, and one further block that has all
            their live records with empty values.
    """
    tombstones, outline = list[bytes](), list[bytes]()
    for block in blocks:
        dead = []
        for at, value_at, end, is_live in _locate_records(block):
            if is_live:
                outline += block[at : at + 4], b"\0\0\0\0", block[at + 8 : value_at]
            else:
                dead.append(block[at:end])
        tombstones.append(b"".join(dead))
    return tuple(tombstones), b"".join(outline)


def select_values(blocks: Iterable[bytes], wanted: bytes) -> tuple[bytes, ...]:
    """Return each block with only the live records that a backup host has asked for.

    *wanted* has a byte for each live record, in order, and 0 leaves that record out.
    """
    flags = iter(wanted)
    return tuple(
        b"".join(
            block[start:end]
            for start, _, end, is_live in _locate_records(block)
            if is_live and next(flags, 1)
        )
        for block in blocks
    )
