"""The pickle codec, for arbitrary objects among processes that trust each other.

Unpickling can run code, so any writer to such a cache can run code in every reader.
`Region` therefore rejects this codec unless the cluster authenticates its members.
"""

from __future__ import annotations

import pickle
from typing import Final, final

from meshcache.codec.diagnostics import format_class, format_error, make_decode_error
from meshcache.codec.msgpacked import MsgpackCodec
from meshcache.codec.retry import is_reproducible
from meshcache.codec.types import SENTINEL_TYPES
from meshcache.errors import SerializationError

__all__ = ["PickleCodec"]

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
        if type(value) is int:
            return _numbers.encode(value)
        if type(value) in SENTINEL_TYPES:
            raise SerializationError(
                f"{value!r} is a marker for no value; store None instead."
            )
        try:
            return pickle.dumps(value, _PROTOCOL)
        except Exception as error:  # a class may raise anything
            if not is_reproducible(error, pickle.dumps, value, _PROTOCOL):
                raise
            raise SerializationError(
                f"The {format_class(type(value))} cannot be pickled "
                f"({format_error(error)}). Store plain data instead: a list in "
                "place of a generator, a name or an id in place of a "
                "connection, a lock or a function."
            ) from error

    def decode(self, data: bytes) -> object:
        """Decode *data*; raise SerializationError if it is malformed."""
        if not data.startswith(_HEADER):
            return _numbers.decode(data)
        try:
            value: object = pickle.loads(data)  # noqa: S301 - `Region` requires trust
        except Exception as error:  # a class may raise anything
            if not is_reproducible(error, pickle.loads, data):
                raise
            raise make_decode_error(data, self.name, error) from error
        return value
