"""Payloads of Arrow tables and of polars frames and series, in Arrow's IPC format.

Each library reads and writes the format itself, so polars does not need pyarrow.
"""

from __future__ import annotations

from struct import calcsize, iter_unpack, unpack_from
from typing import Any, Final, final

from meshcache.codec.blocks import make_block, read_block
from meshcache.codec.classes import get_imported

_OLDEST_PYARROW: Final = 15
"""Up to release 14.0.0, reading a stream can unpickle it (CVE-2023-47248)."""


@final
class _Sink:
    """A file that collects the buffers written to it, without copying them."""

    closed: Final = False

    def __init__(self) -> None:
        self.buffers: list[Any] = []

    def write(self, data: Any) -> int:
        self.buffers.append(data)
        return len(data)

    def flush(self) -> None: ...


# --- pyarrow ---------------------------------------------------------------------


def _get_pyarrow() -> Any:
    pyarrow = get_imported("pyarrow")
    if int(pyarrow.__version__.partition(".")[0]) < _OLDEST_PYARROW:
        raise ValueError(f"Arrow data needs pyarrow {_OLDEST_PYARROW} or later")
    return pyarrow


def dump_table(table: Any) -> object:
    """Return the row count and the IPC stream of a table or a record batch."""
    ipc, schema, sink = _get_pyarrow().ipc, table.schema, _Sink()
    if not ipc.read_schema(schema.serialize()).equals(schema):
        raise ValueError(
            "an Arrow extension type would be lost; register it with "
            "pyarrow.register_extension_type"
        )
    try:
        table.validate(full=True)  # As `load_table` does.
    except ValueError as error:
        raise ValueError(
            f"the Arrow data is not valid ({error}); cast that column to a type that "
            "holds its values"
        ) from None
    with ipc.new_stream(sink, schema) as writer:
        writer.write(table)
    payload = _make_payload(table.num_rows, sink)
    if isinstance(payload[1], bytes):  # Little data is cheap to read back.
        load_table(type(table), payload)
    return payload


def load_table(cls: type[Any], parts: Any) -> object:
    """Return a table or a record batch. It is immutable, so it keeps the bytes."""
    rows, block = parts
    pyarrow = _get_pyarrow()
    data = pyarrow.py_buffer(_read_stream(block).toreadonly())
    if data.address % 8:
        data = pyarrow.py_buffer(data.to_pybytes())
    reader = pyarrow.ipc.open_stream(data)
    table = reader.read_all() if cls is pyarrow.Table else reader.read_next_batch()
    table.validate(full=True)
    _check_rows(table.num_rows, rows)
    return table


# --- polars ----------------------------------------------------------------------


def dump_polars_frame(frame: Any) -> object:
    """Return the row count and the IPC stream of a polars frame."""
    polars, sink = get_imported("polars"), _Sink()
    if any(dtype == polars.Object for dtype in frame.dtypes):
        raise ValueError("a polars column holds Python objects; cast it or drop it")
    frame.write_ipc_stream(sink)
    return _make_payload(frame.height, sink)


def load_polars_frame(_cls: object, parts: Any) -> Any:
    """Return the frame that `dump_polars_frame` describes."""
    rows, block = parts
    polars = get_imported("polars")
    try:
        frame = polars.read_ipc_stream(bytes(_read_stream(block)))
    except polars.exceptions.PanicException as error:  # Not an Exception.
        raise ValueError(f"polars cannot read the stored frame: {error}") from None
    _check_rows(frame.height, rows)
    return frame


def dump_polars_series(series: Any) -> object:
    """Return the payload of a polars series, which is that of a frame."""
    return dump_polars_frame(series.to_frame())


def load_polars_series(cls: object, parts: Any) -> object:
    """Return the series that `dump_polars_series` describes."""
    return load_polars_frame(cls, parts).to_series()


def _make_payload(rows: int, sink: _Sink) -> list[object]:
    block = make_block(sink.buffers)
    if isinstance(block, bytes):  # Only so little data can be too little for its rows.
        check_stream(memoryview(block))
    return [rows, block]


def _read_stream(block: object) -> memoryview:
    data = read_block(block)
    check_stream(data)
    return data


def _check_rows(found: int, expected: object) -> None:
    if found != expected:
        raise ValueError("the stored Arrow data has the wrong number of rows")


# Check the sizes that an Arrow IPC stream declares, before a library allocates them.
#
# polars aborts the process if an allocation fails. A stream is a series of messages,
# each a FlatBuffers table and a body; the field numbers are those of Arrow's
# `Message.fbs`.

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
