"""Counters: integers that the store can increment without knowing the codec.

The same bytes can be an integer in one codec and text in another, so counters are
always stored in msgpack's format. The "msgpack" and "pickle" codecs do that already.
Any other codec is wrapped in `CounterCodec`, which marks integers with a prefix byte.
"""

from __future__ import annotations

from typing import Final, NamedTuple, final

from meshcache.codec.blocks import LARGE, LimitExceeded, Parts
from meshcache.codec.compression import MAX_EXPANDED
from meshcache.codec.diagnostics import make_decode_error
from meshcache.codec.msgpacked import MsgpackCodec
from meshcache.codec.pickled import PickleCodec
from meshcache.codec.retry import is_reproducible
from meshcache.codec.values import BytesCodec, Codec, JsonCodec, StoreCodec
from meshcache.errors import SerializationError

NUMBERS: Final = MsgpackCodec()
"""The codec of every counter."""

MAX_COUNTER: Final = 1024
"""The maximum size of a counter in bytes. Longer values are not decoded."""

_MARK: Final = b"\xc0"
"""A byte that starts no msgpack integer, JSON text or pickle."""


def add_counter_support(codec: Codec) -> StoreCodec:
    """Return *codec*, wrapped if necessary so that it can read counters."""
    if isinstance(codec, MsgpackCodec | PickleCodec | CounterCodec):
        return codec
    return CounterCodec(codec)


@final
class CounterCodec:
    """A wrapper that adds counter support to a codec. Thread-safe.

    A custom codec still encodes the integers passed to `set`, since it may encrypt
    them. With such a codec, `incr` works only on counters that `incr` created.
    """

    __slots__ = ("_is_builtin", "_raw", "inner", "name")

    def __init__(self, inner: Codec) -> None:
        self.inner: Final = inner
        self.name: Final = inner.name
        self._is_builtin = isinstance(inner, JsonCodec | BytesCodec)
        self._raw = isinstance(inner, BytesCodec)

    def encode(self, value: object, limit: int = MAX_EXPANDED) -> bytes:
        """Encode *value*; see `Codec`."""
        if self._is_builtin and type(value) is int:
            return _MARK + NUMBERS.encode(value)
        if self._raw and type(value) is bytes:
            data = value
        elif isinstance(self.inner, JsonCodec):
            data = self.inner.encode(value, limit)
        else:
            data = self.inner.encode(value)
        return _MARK + data if data[:1] == _MARK else data

    def pack(self, value: object, limit: int, head: bytes) -> Parts:
        """Encode *value* after *head*; see `StoreCodec`."""
        data = self.encode(value, limit)
        if len(head) + len(data) > limit:
            raise LimitExceeded(len(head) + len(data))
        return (head, data) if head and len(data) >= LARGE else head + data

    def decode(self, data: bytes) -> object:
        """Decode *data*; see `Codec`."""
        return self.unpack(data, 0, False)

    def unpack(self, data: bytes, start: int, owned: object) -> object:
        """Decode *data* from an offset; see `StoreCodec`."""
        data = data[start:]
        if data[:1] != _MARK:
            return data if self._raw else self._decode_inner(data)
        # The marker precedes either a counter or a value that starts with that byte.
        rest = data[1:]
        return (self._decode_inner if rest.startswith(_MARK) else NUMBERS.decode)(rest)

    def _decode_inner(self, data: bytes) -> object:
        try:
            return self.inner.decode(data)
        except SerializationError:
            raise
        except Exception as error:  # A custom codec may raise anything.
            if not is_reproducible(error, self.inner.decode, data):
                raise
            raise make_decode_error(self.name, error) from error


def encode_counter(codec: Codec, number: int) -> bytes:
    """Encode a new counter with the value *number*, for a cache with this codec."""
    plain = NUMBERS.encode(number)
    return _MARK + plain if isinstance(codec, CounterCodec) else plain


class Increment(NamedTuple):
    """An incremented counter: its stored bytes, and its value encoded by `NUMBERS`."""

    stored: bytes
    number: bytes


def increment_counter(stored: bytes, delta: int, like: bytes) -> Increment | None:
    """Add *delta* to a stored counter; return None if the value is not a counter.

    Args:
        stored: the encoded value.
        delta: the amount to add.
        like: any counter of the same cache, which shows the cache's counter format.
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
    return Increment(mark + encoded, encoded)
