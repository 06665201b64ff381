"""msgpack extensions for tuples, sets, big integers, dates and registered types.

Scalars use the letters of `scalars` as extension codes, and `I` for an integer beyond
64 bits. A container is a list that starts with a mark, which is an empty extension:

    [mark ( , items...]         a tuple            [mark < , items...]   a set
    [mark @ , name, payload]    a registered type  [mark | , items...]   a frozenset

An application's list cannot start with a mark, because its `ExtType` objects are never
written directly. Encodings are not nested in each other, so msgpack's depth limit
covers the whole value and malicious input cannot make the decoder recurse.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple, final

from msgpack import ExtType, Timestamp

from meshcache.codec.diagnostics import UnsupportedValue, explain_unsupported
from meshcache.codec.retry import is_reproducible
from meshcache.codec.scalars import SCALARS
from meshcache.codec.types import (
    CONTAINER_TYPES,
    ReturnTypes,
    find_converter,
    find_converter_by_name,
)
from meshcache.errors import SerializationError

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = [
    "MARK_HEADER",
    "Marks",
    "box_lookalikes",
    "decode_scalar",
    "encode_extension",
    "may_hold_lookalikes",
]

_BIG_INT: Final = ord("I")
_TUPLE: Final = ExtType(ord("("), b"")
_SET: Final = ExtType(ord("<"), b"")
_FROZENSET: Final = ExtType(ord("|"), b"")
_OBJECT: Final = ExtType(ord("@"), b"")
MARK_HEADER: Final = b"\xc7\x00"
"""The first bytes of every container mark. Data without them decodes faster."""


_LOOKALIKES: Final = frozenset({bytearray, memoryview, ExtType, Timestamp})
"""Types that msgpack encodes by itself but decodes as a different type."""

_LOOKALIKE_BYTES: Final = bytes([*range(0xC4, 0xCA), *range(0xD4, 0xD9)])
"""The first bytes of msgpack's bin and ext families."""

_SEARCHED_TYPES: Final = _LOOKALIKES | CONTAINER_TYPES


# --- encoding --------------------------------------------------------------------


def encode_extension(value: Any, returned: ReturnTypes | None = None) -> object:
    """Return the msgpack representation of a type that msgpack does not support.

    Args:
        value: the object to encode.
        returned: classes that are allowed in addition to the registered ones.

    Raises:
        UnsupportedValue: decoding would not give an equal value.
    """
    cls = type(value)
    encoder = _ENCODERS.get(cls)
    if encoder is not None:
        try:
            return encoder(value)
        except ValueError as error:
            raise UnsupportedValue(
                value, f"cannot be serialized without loss: {error}"
            ) from error
    return _encode_registered(value.value if cls is _Boxed else value, returned)


def _encode_registered(value: Any, returned: ReturnTypes | None) -> object:
    converter = find_converter(type(value))
    if converter is None and returned is not None:
        converter = returned.find_by_class(type(value))
    if converter is None:
        raise UnsupportedValue(value, *explain_unsupported(type(value)))
    try:
        payload = converter.to_payload(value)
    except Exception as error:  # A custom encode= may raise anything.
        if not is_reproducible(error, converter.to_payload, value):
            raise
        raise UnsupportedValue(
            value, f"cannot be serialized without loss: {error}"
        ) from error
    return [_OBJECT, converter.name, box_lookalikes(payload)]


def _encode_big_int(value: int) -> ExtType:
    return ExtType(_BIG_INT, value.to_bytes(value.bit_length() // 8 + 1, signed=True))


def _make_scalar_encoder(
    code: int, pack: Callable[[Any], bytes]
) -> Callable[[Any], object]:
    return lambda value: ExtType(code, pack(value))


_ENCODERS: Final[dict[type[Any], Callable[[Any], object]]] = {
    int: _encode_big_int,
    tuple: lambda value: [_TUPLE, *value],
    set: lambda value: [_SET, *value],
    frozenset: lambda value: [_FROZENSET, *value],
    **{
        scalar.cls: _make_scalar_encoder(scalar.code, scalar.pack) for scalar in SCALARS
    },
}


# --- look-alikes -----------------------------------------------------------------


class _Boxed(NamedTuple):
    """Wraps an object such as a bytearray, so that msgpack calls the extension hook."""

    value: Any


def may_hold_lookalikes(data: bytes) -> bool:
    """Return whether *data* could hold an object that decodes as another type.

    If no byte can start a bin or an ext, the value does not need to be searched.
    """
    return len(data.translate(None, _LOOKALIKE_BYTES)) != len(data)


def box_lookalikes(value: Any) -> Any:
    """Wrap the objects in *value* that msgpack would decode as another type.

    Returns *value* itself if it has none.

    Raises:
        UnsupportedValue: such an object's class is not registered.
    """
    if type(value) not in CONTAINER_TYPES:
        return _box(value)
    seen: set[int] = set()
    todo = [value]
    for container in todo:
        kinds = set(map(type, container))
        if type(container) is dict:
            kinds.update(map(type, container.values()))
        if kinds.isdisjoint(_SEARCHED_TYPES):
            continue
        if not kinds.isdisjoint(_LOOKALIKES):
            return _box(value)
        # A registered type's payload may be cyclic; msgpack has not checked it yet.
        if id(container) not in seen:
            seen.add(id(container))
            items = (
                [*container, *container.values()]
                if type(container) is dict
                else container
            )
            todo.extend(item for item in items if type(item) in CONTAINER_TYPES)
    return value


def _box(value: Any) -> Any:
    cls = type(value)
    if cls in _LOOKALIKES:
        if find_converter(cls) is None:
            raise UnsupportedValue(value, *explain_unsupported(cls))
        return _Boxed(value)
    if cls is dict:
        return {_box(key): _box(item) for key, item in value.items()}
    if cls in CONTAINER_TYPES:
        return cls(_box(item) for item in value)
    return value


# --- decoding --------------------------------------------------------------------


def decode_scalar(code: int, data: bytes) -> object:
    """Decode a scalar extension. Malformed data raises the scalar's own error."""
    return _SCALARS[code](data)


@final
class Marks:
    """Turns lists that start with a mark into tuples, sets and registered types.

    An instance serves one decode, innermost lists first. It counts marks, because a
    mark that does not start a list is malformed and must not be returned as a value.
    """

    __slots__ = ("_makers", "_open", "_returned")

    def __init__(self, returned: ReturnTypes | None = None) -> None:
        self._returned = returned
        self._makers: dict[object, Callable[[Any], object]] = {}
        self._open = 0

    def extension(self, code: int, data: bytes) -> object:
        """Decode an extension into a scalar or a mark."""
        if data or code not in _MARKS:
            return decode_scalar(code, data)
        self._open += 1
        return _MARKS[code]

    def items(self, items: list[Any]) -> object:
        """Decode a marked list; return any other list unchanged."""
        if not items or type(items[0]) is not _Mark:
            return items
        self._open -= 1
        rebuild = items[0].rebuild
        return self._decode_object(items) if rebuild is None else rebuild(items[1:])

    def _decode_object(self, items: list[Any]) -> object:
        _, name, payload = items
        from_payload = self._makers.get(name)
        if from_payload is None:
            from_payload = self._makers[name] = self._find_decoder(name)
        return from_payload(payload)

    def _find_decoder(self, name: object) -> Callable[[Any], object]:
        converter = find_converter_by_name(name) if type(name) is str else None
        if converter is None and self._returned is not None:
            converter = self._returned.find_by_name(name)
        if converter is None:
            raise SerializationError(
                f"The cached value contains a {name}, but that class is unknown in "
                "this process. Import its module before reading and, unless it is an "
                "Enum or a named tuple, register it with meshcache.register."
            )
        return converter.from_payload

    def check(self) -> None:
        """Raise ValueError if a container mark was not at the start of a list."""
        if self._open:
            raise ValueError("the data has a container mark outside a list")


class _Mark(NamedTuple):
    """The function that rebuilds a marked list; None for a registered type."""

    rebuild: Callable[[list[Any]], object] | None


def _rebuild_set(items: list[Any]) -> set[object]:
    value = set(items)
    if len(value) != len(items):
        raise ValueError("the stored set has a duplicate element")
    return value


_MARKS: Final = {
    _TUPLE.code: _Mark(tuple),
    _SET.code: _Mark(_rebuild_set),
    _FROZENSET.code: _Mark(lambda items: frozenset(_rebuild_set(items))),
    _OBJECT.code: _Mark(None),
}

_SCALARS: Final[dict[int, Callable[[bytes], object]]] = {
    _BIG_INT: lambda data: int.from_bytes(data, signed=True),
    **{scalar.code: scalar.unpack for scalar in SCALARS},
}
