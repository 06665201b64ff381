"""The pickle codec, for arbitrary objects among processes that trust each other.

Unpickling can run code, so any writer to such a cache can run code in every reader.
`Region` therefore rejects this codec unless the cluster authenticates its members.
"""

from __future__ import annotations

import pickle
import sys
from typing import Final, final

from meshcache.codec.blocks import LARGE, LimitExceeded, Parts, join_parts
from meshcache.codec.diagnostics import format_class, format_error, make_decode_error
from meshcache.codec.msgpacked import MsgpackCodec
from meshcache.codec.retry import is_reproducible
from meshcache.codec.types import SENTINEL_TYPES
from meshcache.errors import SerializationError

_PROTOCOL: Final = 5
"""The newest pickle protocol that every supported Python can read."""
_HEADER: Final = b"\x80"
"""The start of every pickle. No msgpack integer starts this way."""

_numbers: Final = MsgpackCodec()


@final
class PickleCodec:
    """Pickles values, except that integers use msgpack so that `incr` works.

    Each class's pickle support decides how exact the round trip is. Thread-safe.
    """

    __slots__ = ()

    name: Final = "pickle"

    def encode(self, value: object) -> bytes:
        """Pickle *value*.

        Raises:
            SerializationError: the value cannot be pickled.
        """
        return join_parts(self.pack(value, sys.maxsize, b""))

    def pack(self, value: object, limit: int, head: bytes) -> Parts:
        """Pickle *value* after *head*; see `StoreCodec`."""
        if type(value) is int:
            return head + _numbers.encode(value)
        if type(value) in SENTINEL_TYPES:
            raise SerializationError(
                f"{value!r} is a marker for no value; store None instead."
            )
        try:
            return _dump(value, limit, head)
        except LimitExceeded:
            raise
        except Exception as error:  # a class may raise anything
            if not is_reproducible(error, _dump, value, limit, head):
                raise
            raise SerializationError(
                f"The {format_class(type(value))} cannot be pickled "
                f"({format_error(error)}). Store plain data instead: a list in "
                "place of a generator, a name or an id in place of a "
                "connection, a lock or a function."
            ) from error

    def decode(self, data: bytes) -> object:
        """Decode *data*; raise SerializationError if it is malformed."""
        return self.unpack(data, 0, False)

    def unpack(self, data: bytes, start: int, owned: object) -> object:
        """Decode *data* from an offset; see `StoreCodec`."""
        if not data.startswith(_HEADER, start):
            return _numbers.unpack(data, start, False)
        body = memoryview(data)[start:] if start else data
        try:
            value: object = pickle.loads(body)  # noqa: S301 - `Region` requires trust
        except Exception as error:  # a class may raise anything
            if not is_reproducible(error, pickle.loads, body):
                raise
            raise make_decode_error(self.name, error) from error
        return value


@final
class _Sink:
    """A file that collects a pickle. Large data arrives as the original object."""

    __slots__ = ("limit", "parts", "size")

    def __init__(self, limit: int, head: bytes) -> None:
        self.limit, self.size = limit, len(head)
        self.parts: list[bytes | memoryview] = [head] if head else []

    def write(self, data: bytes | bytearray | pickle.PickleBuffer) -> None:
        part = data if type(data) is bytes else pickle.PickleBuffer(data).raw()
        self.size += len(part)
        if self.size > self.limit:
            raise LimitExceeded(self.size)
        self.parts.append(part)


def _dump(value: object, limit: int, head: bytes) -> Parts:
    sink = _Sink(limit, head)
    pickle.dump(value, sink, _PROTOCOL)
    return b"".join(sink.parts) if sink.size < LARGE else tuple(sink.parts)
