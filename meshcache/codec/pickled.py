"""The pickle codec, for arbitrary objects among processes that trust each other.

Unpickling can run code, so any writer to such a cache can run code in every reader.
`Region` therefore rejects this codec unless the cluster authenticates its members.
"""

from __future__ import annotations

import pickle
from typing import Final, final

from meshcache.codec.msgpacked import MsgpackCodec
from meshcache.codec.refusal import called, in_short, not_an_encoding
from meshcache.codec.retry import comes_again
from meshcache.codec.types import SIGNS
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
        """Return the bytes of *value*.

        Raises:
            SerializationError: it cannot be pickled.
        """
        if type(value) is int:
            return _numbers.encode(value)
        if type(value) in SIGNS:
            raise SerializationError(
                f"{value!r} is a marker for no value; store None instead."
            )
        try:
            return pickle.dumps(value, _PROTOCOL)
        except Exception as error:  # a class may raise anything
            if not comes_again(error, pickle.dumps, value, _PROTOCOL):
                raise
            raise SerializationError(
                f"The {called(type(value))} cannot be pickled "
                f"({in_short(error)}). Store plain data instead: a list in "
                "place of a generator, a name or an id in place of a "
                "connection, a lock or a function."
            ) from error

    def decode(self, data: bytes) -> object:
        """Decode *data*; raise SerializationError if it is malformed."""
        if not data.startswith(_HEADER):
            return _numbers.decode(data)
        try:
            value: object = pickle.loads(data)  # noqa: S301 - `Region` sees to it
        except Exception as error:  # a class may raise anything
            if not comes_again(error, pickle.loads, data):
                raise
            raise not_an_encoding(data, self.name, error) from error
        return value
