"""Large binary data, which encoding and decoding refer to instead of copying.

An encoded value with large data is a tuple of parts, which the store or `join_parts`
copies once. A `Block` is stored at an aligned offset, so that an array can use the
memory that it was read into:

    0xC9 | size | B | size of the padding | padding | data
"""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct
from typing import Final, TypeAlias, final

Parts: TypeAlias = bytes | tuple[bytes | memoryview, ...]
"""An encoded value. Its parts may be the caller's memory, so they must not be kept."""

LARGE: Final = 1 << 16
"""The size in bytes from which a copy costs more than a separate part."""

BLOCK_CODE: Final = ord("B")
_ALIGNMENT: Final = 16
_HEADER: Final = Struct(">BIBB")


@final
class LimitExceeded(Exception):
    """Encoding was stopped. The argument is a lower bound of the value's size."""


@final
class Block(tuple[memoryview, ...]):
    """Binary data in a payload, as consecutive views of bytes.

    A decoded block has one view, which is writable if nothing else uses its memory.
    """

    __slots__ = ()


def join_parts(parts: Parts) -> bytes:
    """Return an encoded value as one bytes object."""
    return parts if isinstance(parts, bytes) else b"".join(parts)


def make_block(buffers: Sequence[bytes | memoryview]) -> bytes | Block:
    """Return the payload for consecutive, contiguous *buffers*."""
    views = [view.cast("B") for each in buffers if (view := memoryview(each)).nbytes]
    return b"".join(views) if sum(map(len, views)) < LARGE else Block(views)


def read_block(payload: object) -> memoryview:
    """Return the data of a decoded `make_block` payload, or raise ValueError."""
    if type(payload) is bytes:
        return memoryview(payload)
    if type(payload) is not Block:
        raise ValueError("the stored data is not binary")
    return payload[0]


def pack_block_header(size: int, offset: int) -> bytes:
    """Return what precedes *size* bytes of data in a block that starts at *offset*."""
    padding = -(offset + _HEADER.size) % _ALIGNMENT
    return _HEADER.pack(0xC9, 1 + padding + size, BLOCK_CODE, padding) + bytes(padding)


def unpack_block(data: bytes) -> Block:
    """Decode the content of a block's msgpack extension."""
    if data[0] >= len(data):
        raise ValueError("the stored block is shorter than its padding")
    return Block([memoryview(data)[1 + data[0] :]])
