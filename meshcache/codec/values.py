"""The codec interface, and the bytes and JSON codecs.

The first caller of a memoized function gets the loader's result, and later callers get
a decoded copy. The two must be indistinguishable. A codec therefore returns an equal
value with the same types at every depth, or refuses to encode it.
"""

from __future__ import annotations

import json
from math import isfinite
from typing import TYPE_CHECKING, Any, Final, Protocol, final, runtime_checkable

from meshcache.codec.msgpacked import MsgpackCodec
from meshcache.codec.pickled import PickleCodec
from meshcache.codec.refusal import Refusal, called, in_short, not_an_encoding
from meshcache.errors import ConfigError, SerializationError

if TYPE_CHECKING:
    from collections.abc import Iterable

__all__ = ["BytesCodec", "Codec", "JsonCodec", "MsgpackCodec", "PickleCodec", "codec"]


@runtime_checkable
class Codec(Protocol):
    """Converts values to bytes and back. Implementations must be thread-safe.

    `decode(encode(v))` must equal `v`, have the same types at every depth, and share no
    mutable state with it. If that is impossible, `encode` raises SerializationError.
    `decode` raises SerializationError for malformed bytes, which the cache counts and
    treats as a miss.
    """

    @property
    def name(self) -> str:
        """The codec's name in options and error messages."""

    def encode(self, value: object) -> bytes:
        """Return the bytes of *value*."""

    def decode(self, data: bytes) -> object:
        """Return the value whose bytes are *data*."""


def codec(spec: str | Codec) -> Codec:
    """Return the codec called *spec*, or *spec* itself if it is a codec.

    Raises:
        ConfigError: there is no such codec.
    """
    if not isinstance(spec, str):
        if isinstance(spec, type) or not isinstance(spec, Codec):
            raise ConfigError(
                f"codec={spec!r} is not a codec: it needs a name, "
                "encode(value) and decode(data); see meshcache.Codec."
            )
        return spec
    if spec not in _CODECS:
        known = ", ".join(map(repr, _CODECS))
        raise ConfigError(
            f"codec={spec!r} is unknown; use one of {known}, or a Codec object."
        )
    return _CODECS[spec]


@final
class BytesCodec:
    """Stores bytes unchanged. Thread-safe."""

    __slots__ = ()

    name: Final = "bytes"

    def encode(self, value: object) -> bytes:
        """Return *value*; SerializationError unless it is bytes."""
        if type(value) is bytes:
            return value
        raise SerializationError(
            f"The bytes codec stores bytes, not {called(type(value))}. Convert "
            'it, or give the cache codec="msgpack".'
        )

    def decode(self, data: bytes) -> object:
        """Return *data*."""
        return data


@final
class JsonCodec:
    """Stores values as JSON, for readers in other languages. Thread-safe.

    It accepts only types that JSON preserves: None, bool, int, finite float, str
    without lone surrogates, list, and dict with str keys.
    """

    __slots__ = ()

    name: Final = "json"

    def encode(self, value: object) -> bytes:
        """Return the bytes of *value*.

        Raises:
            SerializationError: JSON would change it.
        """
        try:
            _check_json(value)
            text = json.dumps(
                value, ensure_ascii=False, allow_nan=False, separators=(",", ":")
            )
            return text.encode()
        except Refusal as refusal:
            raise SerializationError(refusal.explain(value)) from None
        except (ValueError, RecursionError) as error:
            raise SerializationError(
                f"JSON cannot hold the value ({in_short(error)})"
            ) from error

    def decode(self, data: bytes) -> object:
        """Decode *data*; raise SerializationError if it is malformed."""
        try:
            value: object = json.loads(
                data.decode(), parse_float=_finite, parse_constant=_finite
            )
        except (ValueError, RecursionError) as error:
            raise not_an_encoding(data, self.name, error) from error
        return value


_JSON: Final = frozenset({type(None), bool, int, float, str, list, dict})


def _check_json(root: object) -> None:
    seen: set[int] = set()
    todo = [root]
    while todo:
        value = todo.pop()
        cls = type(value)
        if cls not in _JSON:
            raise Refusal(
                value,
                f"is of type {called(cls)}, which JSON would change",
                _USE_MSGPACK,
            )
        if cls in {list, dict} and id(value) not in seen:
            seen.add(id(value))
            todo.extend(_json_items(value))


def _json_items(value: Any) -> Iterable[object]:
    items: Iterable[object] = value
    if type(value) is dict:
        items = value.values()
        for key in value:
            if type(key) is not str:
                raise Refusal(key, "is a key that JSON would make a str", _USE_MSGPACK)
    return items


_USE_MSGPACK: Final = 'Convert it, or give the cache codec="msgpack".'


def _finite(text: str) -> float:
    number = float(text)
    if not isfinite(number):
        raise ValueError(f"{text} is not a valid JSON number")
    return number


_CODECS: Final[dict[str, Codec]] = {
    each.name: each
    for each in (MsgpackCodec(), JsonCodec(), BytesCodec(), PickleCodec())
}
