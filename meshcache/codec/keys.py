"""The canonical, reversible encoding of cache keys.

Two keys share an entry exactly if they have the same type and content at every
depth: `1`, `True`, `1.0`, `"1"`, `b"1"`, `(1,)` and `[1]` are seven keys. The encoding
is the same in every process, on every machine and in every version of meshcache, and
it can be decoded, so that an owner can run a loader from the key alone.

    key        one letter for the type, then the content to the end
    element    length (one byte, or FF and four), then a key
    int        i  hexadecimal                 str    s  UTF-8, surrogates passed
    float      f  eight bytes, IEEE 754       bytes  b  unchanged
    tuple      (  elements                    list   [  elements
    dict       {  pairs of elements, sorted
    set        <  elements, sorted            frozenset  |  elements, sorted
    Enum       E  class, member               dataclass  @  class, names and values
    a class    Y  its name, as a str's content
    named tuple, frozen pydantic model, path, numpy scalar, a library's time zone,
    a database driver's class
               V  class, the payload that it has as a value
    any class  K  class, the result of its `__cache_key__`; cannot be decoded
    a subclass of str, bytes, int or float, only in `encode_argument`
               S  class, its content; cannot be decoded

`n`, `F` and `T` are None, False and True; the other letters are those of `scalars`.

Keys compare by representation, not by `==`: 0.0 and -0.0 differ, and so do
`Decimal("1.0")` and `Decimal("1.00")`. Separating equal arguments costs a load, while
merging different ones would give a wrong answer. Dicts and sets ignore order. asyncpg's
UUID and psycopg2's `bytea` have the keys of a standard UUID and of bytes.

Other types raise `KeyRefused`. The format is fixed by tests/codec/vectors/keys.txt:
changing it would make a running cluster's entries unreachable.
"""

from __future__ import annotations

from contextvars import ContextVar
from enum import Enum
from functools import lru_cache
from struct import Struct
from typing import TYPE_CHECKING, Any, Final, final

from meshcache import native
from meshcache.codec.converters import (
    Converter,
    Kind,
    enum_token,
    is_frozen_model,
    is_named_tuple,
    list_dataclass_fields,
    make_record_converter,
    make_subclass_converter,
)
from meshcache.codec.diagnostics import format_class, format_error, format_value
from meshcache.codec.drivers import find_driver_converter, is_bytea
from meshcache.codec.library import find_library_converter, is_immutable
from meshcache.codec.retry import is_reproducible
from meshcache.codec.scalars import SCALARS, Scalar, find_standard_class
from meshcache.codec.types import find_converter_by_name, key_name
from meshcache.errors import KeyRefused, ValueTooLarge
from meshcache.hashing import key_hash
from meshcache.redaction import redact_key

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


MAX_KEY_DEPTH: Final = 32
"""How deep containers may nest in a key. Deeper ones are refused, as are cycles."""

MAX_KEY_BYTES: Final = 65_536
"""The maximum size of an encoded key, which is the limit of a message field."""

_FLOAT: Final = Struct(">d")
_LONG: Final = 0xFF
_LONG_SIZE: Final = 4
_SHORT: Final = [bytes([size]) for size in range(_LONG)]

_is_argument: Final = ContextVar("meshcache_is_argument", default=False)


@native.encoder
def encode_key(value: Any, *, name: str = "key") -> bytes:
    """Return the canonical encoding of *value*. Thread-safe.

    Args:
        value: the key, or a tuple of arguments.
        name: the value's name in error messages.

    Raises:
        KeyRefused: the value, or an object inside it, has no stable encoding.
        ValueTooLarge: the encoding is longer than `MAX_KEY_BYTES`.
    """
    cls = type(value)
    data: bytes
    if cls is str:
        data = b"s" + value.encode("utf-8", "surrogatepass")
    elif cls is int:
        data = b"i%x" % value
    else:
        try:
            data = _encode(value, 0)
        except _UnsupportedKey as unsupported:
            raise KeyRefused(unsupported.explain(name)) from None
    if len(data) > MAX_KEY_BYTES:
        raise ValueTooLarge(_explain_size(len(data)))
    return data


def encode_argument(value: Any, *, name: str = "key") -> bytes:
    """Do `encode_key`, but also accept scalars such as Django's `SafeString`.

    A cache's own keys exclude those, since deleting the equal string would miss them.
    """
    try:
        return encode_key(value)
    except KeyRefused:
        token = _is_argument.set(True)
    try:
        return encode_key(value, name=name)
    finally:
        _is_argument.reset(token)


@final
class ArgumentKey:
    """A key that has the encoding of *value* as an argument, and is equal to it."""

    __slots__ = ("encoded", "value")

    def __init__(self, value: object) -> None:
        self.value: Final = value
        self.encoded: Final = encode_argument(value)

    def __eq__(self, other: object) -> bool:
        return self.value == (other.value if type(other) is ArgumentKey else other)

    def __hash__(self) -> int:
        return hash(self.value)

    def __repr__(self) -> str:
        return repr(self.value)


def _full_key(prefix: bytes, key: object) -> tuple[bytes, int]:
    full = prefix + encode_key(key)
    return full, key_hash(full)


full_key: Final = native.keys(_full_key)
"""Returns *prefix* plus the encoded *key*, and their hash; see `encode_key`."""


def decode_key(data: bytes) -> object:
    """Decode a key. Thread-safe.

    Raises:
        KeyRefused: *data* is malformed or not canonical, contains a class that is not
            registered here, or was made by a `__cache_key__`.
    """
    if len(data) > MAX_KEY_BYTES:
        raise KeyRefused(_explain_size(len(data)))
    try:
        value = _decode(data, 0)
        canonical = encode_key(value) == data
    except KeyRefused:
        raise
    except Exception as error:  # a registered class may raise anything
        if not is_reproducible(error, _decode, data, 0):
            raise
        raise KeyRefused(
            f"{redact_key(data)} is not a valid encoded key: {format_error(error)}"
        ) from error
    if not canonical:
        raise KeyRefused(
            f"The encoded key {redact_key(data)} is not in canonical form."
        )
    return value


def _explain_size(size: int) -> str:
    return (
        f"A key of {size:,} bytes is over the limit of {MAX_KEY_BYTES:,}. "
        "Use a shorter key or a digest; with memoize, exclude the argument "
        "with ignore= or compute the key with key=."
    )


# --- encoding --------------------------------------------------------------------


def _encode(value: object, depth: int) -> bytes:
    cls = type(value)
    encoder = _ENCODERS.get(cls)
    return encoder(value, depth) if encoder else _encode_object(cls, value, depth)


def _encode_elements(
    tag: bytes, values: Iterable[Any], depth: int, step: Callable[[int], str]
) -> bytes:
    """Encode *tag* and the elements; *step* gives an element's path for errors."""
    if depth >= MAX_KEY_DEPTH:
        raise _UnsupportedKey(
            f"nests over {MAX_KEY_DEPTH} levels, or contains itself", ""
        )
    parts = [tag]
    total = 0
    try:
        for value in values:
            cls = type(value)
            # The two most common argument types are encoded inline.
            if cls is str:
                data = b"s" + value.encode("utf-8", "surrogatepass")
            elif cls is int:
                data = b"i%x" % value
            else:
                data = _encode(value, depth + 1)
            size = len(data)
            parts.append(_SHORT[size] + data if size < _LONG else _prefix_long(data))
            total += size
            if total > MAX_KEY_BYTES:
                # Lists that share their items can expand beyond available memory.
                raise ValueTooLarge(_explain_size(total))
    except _UnsupportedKey as unsupported:
        unsupported.path.append(step(len(parts) - 1))
        raise
    return b"".join(parts)


def join_elements(keys: Iterable[bytes]) -> bytes:
    """Return the content of a container that has these encoded keys."""
    return b"".join(
        [
            _SHORT[len(key)] + key if len(key) < _LONG else _prefix_long(key)
            for key in keys
        ]
    )


def _prefix_long(data: bytes) -> bytes:
    return b"\xff" + len(data).to_bytes(_LONG_SIZE, "big") + data


_index: Final = "[{}]".format


def _encode_set(
    tag: bytes, values: set[object] | frozenset[object], depth: int
) -> bytes:
    elements = [
        _encode_elements(b"", (value,), depth, lambda _: "[...]") for value in values
    ]
    return tag + b"".join(sorted(elements))


def _encode_dict(value: dict[object, object], depth: int) -> bytes:
    return b"{" + b"".join(sorted(_encode_pair(pair, depth) for pair in value.items()))


def _encode_pair(pair: tuple[object, object], depth: int) -> bytes:
    def step(index: int) -> str:
        return f"[{format_value(pair[0])}]" if index else ".keys()"

    return _encode_elements(b"", pair, depth, step)


def _make_scalar_encoder(
    code: int, pack: Callable[[Any], bytes]
) -> Callable[[Any, int], bytes]:
    tag = bytes([code])

    def encode(value: object, _depth: int) -> bytes:
        try:
            return tag + pack(value)
        except ValueError as error:
            raise _UnsupportedKey(f"has no stable encoding: {error}", "") from None

    return encode


_ENCODERS: Final[dict[type[Any], Callable[[Any, int], bytes]]] = {
    type(None): lambda _value, _depth: b"n",
    bool: lambda value, _depth: b"T" if value else b"F",
    int: lambda value, _depth: b"i%x" % value,
    float: lambda value, _depth: b"f" + _FLOAT.pack(value),
    str: lambda value, _depth: b"s" + value.encode("utf-8", "surrogatepass"),
    bytes: lambda value, _depth: b"b" + value,
    tuple: lambda value, depth: _encode_elements(b"(", value, depth, _index),
    list: lambda value, depth: _encode_elements(b"[", value, depth, _index),
    dict: _encode_dict,
    ArgumentKey: lambda key, _depth: key.encoded,
    set: lambda value, depth: _encode_set(b"<", value, depth),
    frozenset: lambda value, depth: _encode_set(b"|", value, depth),
    **{
        scalar.cls: _make_scalar_encoder(scalar.code, scalar.pack) for scalar in SCALARS
    },
}


def _encode_object(cls: type[Any], value: Any, depth: int) -> bytes:
    """Encode an instance of a class that is not built in."""
    if hasattr(cls, "__cache_key__"):
        return _encode_opaque(cls, value.__cache_key__, depth)
    if (real := find_standard_class(cls)) is not cls:
        return _ENCODERS[real](value, depth)
    if issubclass(cls, type):
        return b"Y" + _get_key_name(value).encode("utf-8", "surrogatepass")
    if issubclass(cls, Enum):
        return _encode_elements(
            b"E", (_get_key_name(cls), _get_enum_token(value)), depth, _index
        )
    names = list_dataclass_fields(cls)
    if names is None or not cls.__dataclass_params__.frozen:
        return _encode_payload(cls, value, depth)
    return _encode_dataclass(cls, value, sorted(names), depth)


@lru_cache(maxsize=256)
def _find_immutable_converter(cls: type[Any]) -> Converter | None:
    """Return the value encoding of an immutable class; None for any other class."""
    if is_named_tuple(cls):
        return make_subclass_converter(cls, _get_key_name(cls))
    if is_frozen_model(cls):
        return make_record_converter(cls, _get_key_name(cls), as_key=True)
    converter = find_library_converter(cls)
    if converter is None:
        return find_driver_converter(cls)
    return converter if is_immutable(converter.name) else None


@lru_cache(maxsize=256)
def _find_scalar_converter(cls: type[Any]) -> Converter | None:
    name = key_name(cls) if issubclass(cls, str | bytes | int | float) else None
    return None if name is None else make_subclass_converter(cls, name)


def _encode_payload(cls: Any, value: Any, depth: int) -> bytes:
    if cls is memoryview and is_bytea(value):
        return b"b" + bytes(value)
    tag, converter = b"V", _find_immutable_converter(cls)
    if converter is None and _is_argument.get():
        tag, converter = b"S", _find_scalar_converter(cls)
    if converter is None:
        raise _UnsupportedKey(*_explain_type(cls))
    try:
        payload = converter.to_payload(value)
    except ValueError as error:
        raise _UnsupportedKey(f"has no stable encoding: {error}", "") from None
    return _encode_elements(tag, (converter.name, payload), depth, lambda _: "")


def _encode_opaque(cls: type[Any], token: object, depth: int) -> bytes:
    accessor = ".__cache_key__"
    if callable(token) and not isinstance(token, type):
        accessor, token = accessor + "()", token()
    return _encode_elements(
        b"K", (_get_key_name(cls), token), depth, lambda _: accessor
    )


def _encode_dataclass(
    cls: type[Any], value: Any, names: list[str], depth: int
) -> bytes:
    """Encode the fields sorted by name, so that reordering them keeps the key."""
    parts: list[object] = [_get_key_name(cls)]
    for name in names:
        if not hasattr(value, name):
            raise _UnsupportedKey(f"has no value in its field {name!r}", "")
        parts += (name, getattr(value, name))
    return _encode_elements(b"@", parts, depth, lambda index: f".{parts[index - 1]}")


def _get_enum_token(member: Enum) -> str | int:
    try:
        return enum_token(member)
    except ValueError as error:
        raise _UnsupportedKey(f"has no stable encoding: {error}", "") from None


def _get_key_name(cls: type[Any]) -> str:
    name = key_name(cls)
    if name is None:
        raise _UnsupportedKey(
            f"is of type {format_class(cls)}, whose name is not unique",
            "Define the class at the top of a module, or register it with a name=.",
        )
    return name


# --- error messages --------------------------------------------------------------


class _UnsupportedKey(Exception):
    """Collects the path to an unsupported object while the stack unwinds."""

    def __init__(self, why: str, remedy: str) -> None:
        super().__init__(why)
        self.why = why
        self.remedy = remedy
        self.path: list[str] = []

    def explain(self, name: str) -> str:
        where = name + "".join(reversed(self.path))
        remedy = f" {self.remedy}" if self.remedy else ""
        return (
            f"{where} {self.why}.{remedy} With memoize, you can also exclude "
            "the argument with ignore= or compute the key with key=."
        )


def _explain_type(cls: type[Any]) -> tuple[str, str]:
    """Return why instances of *cls* have no stable encoding, and the remedy."""
    why = f"is of type {format_class(cls)}, "
    if cls in {bytearray, memoryview}:
        return why + "which is mutable", "Convert it to bytes."
    if list_dataclass_fields(cls) is not None:
        remedy = "Make it @dataclass(frozen=True) or define __cache_key__(self) on it."
        return why + "a mutable dataclass", remedy
    if hasattr(cls, "__pydantic_fields__"):
        remedy = "Configure it with frozen=True or define __cache_key__(self) on it."
        return why + "a mutable pydantic model", remedy
    base = next((base for base in cls.__mro__ if base in _ENCODERS), None)
    if base is not None:
        plain = base.__name__
        why += f"a subclass that may behave differently from an equal {plain}"
        return why, f"Pass a plain {plain} or define __cache_key__(self) on the class."
    why += (
        "which has no stable encoding: Python identifies its instances by address or "
        "hash, and those differ between processes"
    )
    remedy = (
        "Pass an identifier instead (an id, a name or a tuple), or define "
        "__cache_key__(self) on the class to return one."
    )
    return why, remedy


# --- decoding --------------------------------------------------------------------


def _decode(data: bytes, depth: int) -> object:
    if depth > MAX_KEY_DEPTH:
        raise ValueError(f"the key nests over {MAX_KEY_DEPTH} levels")
    return _DECODERS[data[:1]](data[1:], depth)


def _decode_elements(data: bytes, depth: int) -> list[object]:
    return [_decode(key, depth + 1) for key in split_elements(data)]


def split_elements(data: bytes) -> list[bytes]:
    """Return the encoded keys in the content of a container.

    An element whose length exceeds the data is truncated here. `decode_key` then
    rejects the key as not canonical.
    """
    values = []
    start, end = 0, len(data)
    while start < end:
        size = data[start]
        start += 1
        if size == _LONG:
            size = int.from_bytes(data[start : start + _LONG_SIZE], "big")
            start += _LONG_SIZE
        values.append(data[start : start + size])
        start += size
    return values


def _make_constant_decoder(value: object) -> Callable[[bytes, int], object]:
    def decode(data: bytes, _depth: int) -> object:
        if data:
            raise ValueError("the key has extra bytes after None, True or False")
        return value

    return decode


def _decode_float(data: bytes, _depth: int) -> float:
    value: float = _FLOAT.unpack(data)[0]
    return value


def _decode_dict(data: bytes, depth: int) -> dict[object, object]:
    parts = _decode_elements(data, depth)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def _decode_enum(data: bytes, depth: int) -> object:
    name, token = _decode_elements(data, depth)
    return _build_instance(Kind.ENUM, name, token)


def _decode_dataclass(data: bytes, depth: int) -> object:
    name, *parts = _decode_elements(data, depth)
    fields = dict(zip(parts[::2], parts[1::2], strict=True))
    return _build_instance(Kind.DATACLASS, name, fields)


def _decode_payload(data: bytes, depth: int) -> object:
    name, payload = _decode_elements(data, depth)
    converter = find_converter_by_name(name) if isinstance(name, str) else None
    cls: Any = converter and converter.cls
    converter = cls and _find_immutable_converter(cls)
    if converter is None:
        raise KeyRefused(_explain_unknown(name, "class"))
    return converter.from_payload(payload)


def _decode_class(data: bytes, _depth: int) -> object:
    name = data.decode("utf-8", "surrogatepass")
    converter = find_converter_by_name(name)
    if converter is None:
        raise KeyRefused(_explain_unknown(name, "class"))
    return converter.cls


def _decode_opaque(_data: bytes, _depth: int) -> object:
    raise KeyRefused(
        "A key made by a __cache_key__ contains only the object's "
        "identifier, so it cannot be decoded."
    )


def _build_instance(kind: Kind, name: object, payload: object) -> object:
    """Decode an enum or dataclass in a key; its class must be known already."""
    converter = find_converter_by_name(name) if isinstance(name, str) else None
    if converter is None or converter.kind is not kind:
        raise KeyRefused(_explain_unknown(name, kind.value))
    return converter.from_payload(payload)


def _explain_unknown(name: object, what: str) -> str:
    return (
        f"The key contains {name}, but no {what} of that name is registered in this "
        "process; register it with meshcache.register."
    )


def _decode_scalar(scalar: Scalar) -> Callable[[bytes, int], object]:
    return lambda data, _depth: scalar.unpack(data)


_DECODERS: Final[dict[bytes, Callable[[bytes, int], object]]] = {
    b"n": _make_constant_decoder(None),
    b"T": _make_constant_decoder(True),
    b"F": _make_constant_decoder(False),
    b"i": lambda data, _depth: int(data, 16),
    b"f": _decode_float,
    b"s": lambda data, _depth: data.decode("utf-8", "surrogatepass"),
    b"b": lambda data, _depth: data,
    b"(": lambda data, depth: tuple(_decode_elements(data, depth)),
    b"[": _decode_elements,
    b"{": _decode_dict,
    b"<": lambda data, depth: set(_decode_elements(data, depth)),
    b"|": lambda data, depth: frozenset(_decode_elements(data, depth)),
    b"E": _decode_enum,
    b"@": _decode_dataclass,
    b"V": _decode_payload,
    b"Y": _decode_class,
    b"K": _decode_opaque,
    **{bytes([scalar.code]): _decode_scalar(scalar) for scalar in SCALARS},
}
