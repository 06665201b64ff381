"""Check the sizes that an Arrow IPC stream declares, before a library allocates them.

polars aborts the process if an allocation fails. A stream is a series of messages, each
a FlatBuffers table and a body; the field numbers are those of Arrow's `Message.fbs`.
"""

from __future__ import annotations

from struct import calcsize, iter_unpack, unpack_from
from typing import Final

_SCHEMA, _DICTIONARY, _BATCH = 1, 2, 3
_MAX_ROWS_WITHOUT_DATA: Final = 1 << 27
"""A column of nulls takes no bytes, but a reader may allocate a bit for each row."""


def check_stream(data: memoryview) -> None:
    """Check that *data* contains every message, buffer and row that it declares.

    Raises:
        ValueError, struct.error: it does not, or its buffers are compressed.
    """
    at = 0
    while True:
        marker, size = unpack_from("<iI", data, at)
        at += 8
        if marker != -1 or size > len(data) - at:
            raise ValueError("an Arrow message is malformed or truncated")
        if not size:
            return
        at += size + _check_message(data[at : at + size], len(data) - at - size)


def _check_message(message: memoryview, available: int) -> int:
    """Return the size of a message's body."""
    root = _follow(message, 0)
    kind, body = _read(message, root, 1, "<B"), _read(message, root, 3, "<Q")
    if body > available or (kind == _SCHEMA and body):
        raise ValueError("an Arrow message declares more data than it has")
    header = _follow(message, _find(message, root, 2))
    if kind == _DICTIONARY:
        _check_batch(message, _follow(message, _find(message, header, 1)), body)
    elif kind == _BATCH:
        _check_batch(message, header, body)
    elif kind != _SCHEMA:
        raise ValueError("an Arrow message has an unknown type")
    return body


def _check_batch(message: memoryview, batch: int, body: int) -> None:
    nodes = _read_vector(message, batch, 1, "<QQ")
    buffers = _read_vector(message, batch, 2, "<QQ")
    rows = max((_read(message, batch, 0, "<Q"), *map(max, nodes)))
    if (
        _find(message, batch, 3)  # The compression.
        or rows > max(8 * body, _MAX_ROWS_WITHOUT_DATA)
        or max(map(sum, buffers), default=0) > body
        or sum(size for _, size in buffers) > body
        or sum(map(sum, _read_vector(message, batch, 4, "<Q"))) > len(buffers)
    ):
        raise ValueError("an Arrow record batch declares more data than it has")


def _follow(message: memoryview, at: int) -> int:
    offset: int = unpack_from("<I", message, at)[0]
    return at + offset


def _find(message: memoryview, table: int, field: int) -> int:
    """Return the position of a table's field; 0 if it is absent."""
    fields = table - unpack_from("<i", message, table)[0]
    if fields < 0:
        raise ValueError("an Arrow message is malformed")
    if 4 + 2 * field >= unpack_from("<H", message, fields)[0]:
        return 0
    offset: int = unpack_from("<H", message, fields + 4 + 2 * field)[0]
    return offset and table + offset


def _read(message: memoryview, table: int, field: int, form: str) -> int:
    at = _find(message, table, field)
    number: int = unpack_from(form, message, at)[0] if at else 0
    return number


def _read_vector(
    message: memoryview, table: int, field: int, form: str
) -> list[tuple[int, ...]]:
    if not (at := _find(message, table, field)):
        return []
    start = _follow(message, at) + 4
    end = start + unpack_from("<I", message, start - 4)[0] * calcsize(form)
    if end > len(message):
        raise ValueError("an Arrow message is truncated")
    return list(iter_unpack(form, message[start:end]))
