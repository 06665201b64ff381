"""msgpack extensions for tuples, sets, big integers, dates and registered types.

Scalars use the letters of `scalars` as extension codes, `I` for an integer beyond 64
bits, and `B` for the data of a large array (`blocks`). A container is a list that
starts with a mark, which is an empty extension:

    [mark ( , items...]         a tuple            [mark < , items...]   a set
    [mark @ , name, payload]    a registered type  [mark | , items...]   a frozenset

An application's list cannot start with a mark, because its `ExtType` objects are never
written directly. Encodings are not nested in each other, so msgpack's depth limit
covers the whole value and malicious input cannot make the decoder recurse.
"""

from __future__ import annotations

from datetime import tzinfo
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeAlias, TypeVar, final
from zoneinfo import ZoneInfo

from meshcache.codec.blocks import BLOCK_CODE, unpack_block
from meshcache.codec.converters import Converter
from meshcache.codec.diagnostics import UnsupportedValue, explain_unsupported
from meshcache.codec.drivers import BYTEA, is_bytea
from meshcache.codec.retry import is_reproducible
from meshcache.codec.scalars import SCALARS, find_standard_class, pack_zone
from meshcache.codec.types import (
    MAX_NAME,
    ReturnTypes,
    find_converter,
    find_converter_by_name,
)
from meshcache.errors import SerializationError

if TYPE_CHECKING:
    from collections.abc import Callable


T = TypeVar("T")

MARK_HEADER: Final = b"\xc7\x00"
"""The first bytes of every container mark. Data without them decodes faster."""

CONTAINER_MARKS: Final[dict[type[Any], bytes]] = {
    tuple: MARK_HEADER + b"(",
    set: MARK_HEADER + b"<",
    frozenset: MARK_HEADER + b"|",
}
_INSTANCE_HEADER: Final = b"\x93" + MARK_HEADER + b"@"
_BIG_INT: Final = ord("I")
_FIXED_EXTENSIONS: Final = {1: 0xD4, 2: 0xD5, 4: 0xD6, 8: 0xD7, 16: 0xD8}
_SCALARS_BY_CLASS: Final = {scalar.cls: scalar for scalar in SCALARS}

Reduced: TypeAlias = tuple[bytes, tuple[object, ...]]
"""The first bytes of an encoding, and the values whose encodings follow them."""


@final
class Extensions:
    """The classes that one codec supports. Thread-safe.

    Args:
        returned: classes that are allowed in addition to the registered ones.
    """

    __slots__ = ("_returned",)

    def __init__(self, returned: ReturnTypes | None) -> None:
        self._returned = returned

    def find_by_class(self, cls: type[Any]) -> Converter | None:
        """Return the converter for exactly this class, or None."""
        converter = find_converter(cls)
        if converter is None and self._returned is not None:
            return self._returned.find_by_class(cls)
        return converter

    def find_by_name(self, name: object) -> Converter:
        """Return the converter for a stored name, or raise SerializationError."""
        try:
            converter = find_converter_by_name(name) if type(name) is str else None
        except ImportError as error:
            raise SerializationError(
                f"The cached value contains a {name}, but {error}"
            ) from error
        if converter is None and self._returned is not None:
            converter = self._returned.find_by_name(name)
        if converter is None:
            raise SerializationError(
                f"The cached value contains a {_format_name(name)}, but that class is "
                "unknown in this process. Import its module before reading and, unless "
                "it is an Enum or a named tuple, register it with meshcache.register."
            )
        return converter

    def reduce(self, value: Any) -> Reduced:
        """Begin to encode a scalar or an instance that msgpack has no type for.

        Raises:
            UnsupportedValue: decoding would not give an equal value.
        """
        cls = find_standard_class(type(value))
        if cls is int:
            return _pack_big_int(value), ()
        if cls in _SCALARS_BY_CLASS:
            return _convert(_pack_scalar, value), ()
        converter = self.find_by_class(cls) or (BYTEA if is_bytea(value) else None)
        if converter is None:
            raise UnsupportedValue(value, *explain_unsupported(cls))
        payload = _convert(converter.to_payload, value)
        return _INSTANCE_HEADER, (converter.name, payload)


def _format_name(name: object) -> str:
    return repr(name[:MAX_NAME])[1:-1] if type(name) is str else "malformed class name"


# --- encoding --------------------------------------------------------------------


def _convert(function: Callable[[Any], T], value: object) -> T:
    try:
        return function(value)
    except Exception as error:  # A custom encode= may raise anything.
        if not is_reproducible(error, function, value):
            raise
        raise UnsupportedValue(
            value, f"cannot be serialized without loss: {error}"
        ) from error


def _pack_extension(code: int, data: bytes) -> bytes:
    size = len(data)
    if size in _FIXED_EXTENSIONS:
        return b"%c%c%b" % (_FIXED_EXTENSIONS[size], code, data)
    form = (size > 0xFF) + (size > 0xFFFF)  # noqa: PLR2004 - ext 8, 16 or 32
    return b"%c%b%c%b" % (0xC7 + form, size.to_bytes(1 << form), code, data)


def _pack_big_int(value: int) -> bytes:
    if 0 <= value < 2**64:
        return b"\xcf" + value.to_bytes(8)
    data = value.to_bytes(value.bit_length() // 8 + 1, signed=True)
    return _pack_extension(_BIG_INT, data)


def _pack_scalar(value: Any) -> bytes:
    scalar = _SCALARS_BY_CLASS[find_standard_class(type(value))]
    data = scalar.pack(value)
    _check_zone(getattr(value, "tzinfo", value))
    return _pack_extension(scalar.code, data)


def _check_zone(zone: object) -> None:
    """Refuse a zone that `ZoneInfo.from_file` has given a name that does not exist."""
    if type(zone) is ZoneInfo:
        try:
            ZoneInfo(zone.key)
        except LookupError:
            raise ValueError(
                f"the time zone database has no {zone}; use ZoneInfo(name)"
            ) from None


def pack_zone_if_possible(zone: tzinfo) -> bytes | None:
    """Encode the zone of a datetime or time; return None if it is not supported."""
    try:
        data = pack_zone(zone)
        _check_zone(zone)
    except ValueError:
        return None
    return data


# --- decoding --------------------------------------------------------------------


def decode_scalar(code: int, data: bytes) -> object:
    """Decode a scalar extension. Malformed data raises the scalar's own error."""
    return _SCALARS[code](data)


class Marks:
    """Turns lists that start with a mark into tuples, sets and registered types.

    An instance serves one decode, innermost lists first. It counts marks, because a
    mark that does not start a list is malformed and must not be returned as a value.

    Attributes:
        building: the name of the class whose instance is being built, for errors.
    """

    __slots__ = ("_converters", "_known", "_open", "building")

    def __init__(self, known: Extensions) -> None:
        self._known = known
        self._converters: dict[object, Converter] = {}
        self._open = 0
        self.building = ""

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
        converter = self._converters.get(name)
        if converter is None:
            converter = self._converters[name] = self._known.find_by_name(name)
        self.building = converter.name
        instance = converter.from_payload(payload)
        self.building = ""
        return instance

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
    ord("("): _Mark(tuple),
    ord("<"): _Mark(_rebuild_set),
    ord("|"): _Mark(lambda items: frozenset(_rebuild_set(items))),
    ord("@"): _Mark(None),
}

_SCALARS: Final[dict[int, Callable[[bytes], object]]] = {
    _BIG_INT: lambda data: int.from_bytes(data, signed=True),
    BLOCK_CODE: unpack_block,
    **{scalar.code: scalar.unpack for scalar in SCALARS},
}
