"""The codec interface, and the bytes and JSON codecs.

The first caller of a memoized function gets the loader's result, and later callers get
a decoded copy. The two must be indistinguishable. A codec therefore returns an equal
value with the same types at every depth, or refuses to encode it.
"""

from __future__ import annotations

import json
from contextlib import suppress
from math import isfinite
from typing import TYPE_CHECKING, Any, Final, Protocol, final, runtime_checkable

from meshcache.codec.blocks import LimitExceeded, Parts
from meshcache.codec.compression import MAX_EXPANDED
from meshcache.codec.diagnostics import (
    UnsupportedValue,
    format_class,
    format_error,
    make_decode_error,
)
from meshcache.codec.msgpacked import MsgpackCodec
from meshcache.codec.pickled import PickleCodec
from meshcache.errors import ConfigError, SerializationError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

__all__ = [
    "BytesCodec",
    "Codec",
    "JsonCodec",
    "MsgpackCodec",
    "PickleCodec",
    "StoreCodec",
    "codec",
]


@runtime_checkable
class Codec(Protocol):
    """Converts values to bytes and back. Implementations must be thread-safe.

    `decode(encode(v))` must equal `v`, have the same types at every depth, and share no
    mutable state with it. If that is impossible, `encode` raises SerializationError.
    If `decode` raises, the cache counts that and treats the value as a miss.
    """

    @property
    def name(self) -> str:
        """The codec's name in options and error messages."""

    def encode(self, value: object) -> bytes:
        """Serialize *value* to bytes."""

    def decode(self, data: bytes) -> object:
        """Deserialize bytes that `encode` returned."""


class StoreCodec(Codec, Protocol):
    """A codec as a cache uses it, which avoids copies and respects a size limit."""

    def pack(self, value: object, limit: int, head: bytes) -> Parts:
        """Return *head*, followed by the encoding of *value*.

        Raises:
            SerializationError: as in `encode`.
            LimitExceeded: encoding stopped early, since it needs over *limit* bytes.
        """

    @property
    def unpack(self) -> Callable[[bytes, int, bool], object]:
        """Decodes `(data, start, owned)`: the value that begins at an offset.

        With `owned`, the caller gives up *data*: arrays in the result may use its
        memory, so it must not be decoded again.
        """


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
        """Return *value* unchanged; raise SerializationError unless it is bytes."""
        if type(value) is bytes:
            return value
        raise SerializationError(
            f"The bytes codec stores bytes, not {format_class(type(value))}. Convert "
            'it, or create the cache with codec="msgpack".'
        )

    def decode(self, data: bytes) -> object:
        """Return the stored bytes unchanged."""
        return data


@final
class JsonCodec:
    """Stores values as JSON, for readers in other languages. Thread-safe.

    It accepts only types that JSON preserves: None, bool, int, finite float, str
    without lone surrogates, list, and dict with str keys.
    """

    __slots__ = ()

    name: Final = "json"

    def encode(self, value: object, limit: int = MAX_EXPANDED) -> bytes:
        """Serialize *value* to bytes.

        Raises:
            SerializationError: JSON would change the value.
            LimitExceeded: its shared parts would expand it beyond *limit* bytes.
        """
        try:
            if _check_json(value):
                _check_expanded_size(value, limit)
            text = json.dumps(
                value, ensure_ascii=False, allow_nan=False, separators=(",", ":")
            )
            return text.encode()
        except UnsupportedValue as refusal:
            raise SerializationError(refusal.explain(value)) from None
        except (ValueError, RecursionError) as error:
            raise SerializationError(
                f"The value cannot be serialized as JSON ({format_error(error)})"
            ) from error

    def decode(self, data: bytes) -> object:
        """Decode *data*; raise SerializationError if it is malformed."""
        try:
            value: object = json.loads(
                data.decode(),
                parse_float=_parse_finite_float,
                parse_constant=_parse_finite_float,
            )
        except (ValueError, RecursionError) as error:
            raise make_decode_error(self.name, error) from error
        return value


_JSON: Final = frozenset({type(None), bool, int, float, str, list, dict})


def _check_json(root: object) -> bool:
    """Refuse what JSON would change; return whether a container occurs twice."""
    seen: set[int] = set()
    todo, is_shared = [root], False
    while todo:
        value = todo.pop()
        cls = type(value)
        if cls not in _JSON:
            raise UnsupportedValue(
                value,
                f"is of type {format_class(cls)}, which JSON would change",
                _USE_MSGPACK,
            )
        if cls in {list, dict} and id(value) in seen:
            is_shared = True
        elif cls in {list, dict}:
            seen.add(id(value))
            todo.extend(_json_items(value))
    return is_shared


def _check_expanded_size(value: object, limit: int) -> None:
    """Stop before `json.dumps`, which cannot stop itself, expands shared parts."""
    ratio = 3  # At worst, msgpack takes nine bytes where JSON takes three.
    try:
        with suppress(SerializationError):  # JSON has its own explanation.
            _MSGPACK.pack(value, ratio * limit, b"")
    except LimitExceeded as error:
        raise LimitExceeded(max(error.args[0] // ratio, limit + 1)) from None


def _json_items(value: Any) -> Iterable[object]:
    items: Iterable[object] = value
    if type(value) is dict:
        items = value.values()
        for key in value:
            if type(key) is not str:
                raise UnsupportedValue(
                    key, "is a dict key that JSON would turn into a str", _USE_MSGPACK
                )
    return items


_USE_MSGPACK: Final = 'Convert it, or create the cache with codec="msgpack".'


def _parse_finite_float(text: str) -> float:
    number = float(text)
    if not isfinite(number):
        raise ValueError(f"{text} is not a valid JSON number")
    return number


_MSGPACK: Final = MsgpackCodec()
_CODECS: Final[dict[str, Codec]] = {
    each.name: each for each in (_MSGPACK, JsonCodec(), BytesCodec(), PickleCodec())
}
