"""Counters: integers that a store can add to, though it knows no codec.

To a store a value is bytes, and one and the same bytes are an integer to one codec and
text to another. So an integer that can be counted is always stored as msgpack has it.
The codecs "msgpack" and "pickle" have it so themselves. Any other is wrapped in
`Counting`, which marks integers by a byte in front, and reads them back.
"""

from __future__ import annotations

from typing import Final, NamedTuple, final

from meshcache.codec.msgpacked import MsgpackCodec
from meshcache.codec.pickled import PickleCodec
from meshcache.codec.values import BytesCodec, Codec, JsonCodec
from meshcache.errors import SerializationError

__all__ = ["MAX_COUNTER", "NUMBERS", "Counted", "Counting", "add", "countable", "start"]

NUMBERS: Final = MsgpackCodec()
"""The codec of every counter."""

MAX_COUNTER: Final = 1024
"""Bytes of a counter. Anything longer is not decoded."""

_MARK: Final = b"\xc0"
"""No integer, text of JSON or pickle begins so."""


def countable(codec: Codec) -> Codec:
    """Return a codec that reads counters, and else is *codec*."""
    if isinstance(codec, MsgpackCodec | PickleCodec | Counting):
        return codec
    return Counting(codec)


@final
class Counting:
    """Another codec, with integers that can be counted. Thread-safe.

    A codec of the application's own still encodes the integers that it is given, since
    it may be there to encrypt them. So in its caches only what `incr` began can be
    counted.
    """

    __slots__ = ("_ours", "_raw", "inner", "name")

    def __init__(self, inner: Codec) -> None:
        self.inner: Final = inner
        self.name: Final = inner.name
        self._ours = isinstance(inner, JsonCodec | BytesCodec)
        self._raw = isinstance(inner, BytesCodec)

    def encode(self, value: object) -> bytes:
        """Return the bytes of *value*; see `Codec`."""
        if self._ours and type(value) is int:
            return _MARK + NUMBERS.encode(value)
        data = value if self._raw and type(value) is bytes else self.inner.encode(value)
        return _MARK + data if data[:1] == _MARK else data

    def decode(self, data: bytes) -> object:
        """Return the value whose bytes are *data*; see `Codec`."""
        if data[:1] != _MARK:
            return data if self._raw else self.inner.decode(data)
        # Behind the mark is a counter, or what another codec happens to begin so.
        rest = data[1:]
        return (self.inner if rest.startswith(_MARK) else NUMBERS).decode(rest)


def start(codec: Codec, number: int) -> bytes:
    """Return a counter at *number*, for caches with that codec."""
    plain = NUMBERS.encode(number)
    return _MARK + plain if isinstance(codec, Counting) else plain


class Counted(NamedTuple):
    """A counter after an addition, and its number, as `NUMBERS` encodes it."""

    stored: bytes
    number: bytes


def add(stored: bytes, delta: int, like: bytes) -> Counted | None:
    """Return what is stored with *delta* added; None if it is no counter.

    Args:
        stored: the bytes of a value.
        delta: what to add.
        like: any counter of the same cache, which tells what its counters look like.
    """
    mark = _MARK if like.startswith(_MARK) else b""
    if not stored.startswith(mark) or len(stored) > MAX_COUNTER:
        return None
    try:
        number = NUMBERS.decode(stored[len(mark) :])
    except SerializationError:
        return None
    if type(number) is not int:
        return None
    encoded = NUMBERS.encode(number + delta)
    return Counted(mark + encoded, encoded)
