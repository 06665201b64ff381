"""The default codec: msgpack, with extensions for other types."""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal
from functools import partial
from typing import Any, Final, NamedTuple, final
from uuid import UUID, SafeUUID

from msgpack import unpackb

from meshcache import native
from meshcache.codec.blocks import Block, LimitExceeded, Parts, join_parts
from meshcache.codec.compression import MAX_EXPANDED
from meshcache.codec.converters import Converter
from meshcache.codec.diagnostics import (
    UnsupportedValue,
    format_class,
    format_error,
    make_decode_error,
)
from meshcache.codec.extensions import (
    MARK_HEADER,
    Extensions,
    Marks,
    Reduced,
    decode_scalar,
    pack_zone_if_possible,
)
from meshcache.codec.packing import pack_value
from meshcache.codec.retry import is_reproducible
from meshcache.codec.scalars import unpack_zone
from meshcache.codec.types import ReturnTypes
from meshcache.errors import SerializationError
from meshcache.wire.fields import check_lengths

_AS_FLOAT: Final = 1
"""Decode msgpack timestamps, which this codec never writes, as plain floats."""

_LONG_FLAT_HEADERS: Final = frozenset(b"\xc5\xc6\xda\xdb")
"""The first bytes of a value that is nothing but a long str or bytes object."""


class Support(NamedTuple):
    """What the compiled encoder and decoder use; native/values.h has the same order."""

    find_by_class: Callable[[type[Any]], Converter | None]
    find_by_name: Callable[[object], Converter]
    reduce: Callable[[Any], Reduced]
    decode_scalar: Callable[[int, bytes], object] = decode_scalar
    pack_zone: Callable[[Any], bytes | None] = pack_zone_if_possible
    unpack_zone: Callable[[bytes], object] = unpack_zone
    limit_exceeded: type[Exception] = LimitExceeded
    block: type[Block] = Block
    decimal: type[Decimal] = Decimal
    uuid: type[UUID] = UUID
    unknown_safety: SafeUUID = SafeUUID.unknown
    int_name: str = "int"
    safety_name: str = "is_safe"


@final
class MsgpackCodec:
    """The default codec, for the types in `NATIVE_TYPES` and registered classes.

    Values may nest about 1,000 levels deep. Thread-safe.
    """

    __slots__ = ("_pack", "_returned", "decode", "unpack")

    name: Final = "msgpack"

    decode: Final[Callable[[bytes], object]]
    """Decodes a value. Raises SerializationError for bad data or an unknown class."""

    unpack: Final[Callable[[bytes, int, bool], object]]
    """Decodes a value from an offset; see `StoreCodec`."""

    def __init__(self, returned: ReturnTypes | None = None) -> None:
        self._returned: Final = returned
        known = Extensions(returned)
        support = Support(known.find_by_class, known.find_by_name, known.reduce)
        self._pack: Final[Callable[[object, int, bytes], Parts]] = native.packer(
            partial(pack_value, known.reduce), support
        )
        decode = native.decoder(partial(_decode, known), support)
        self.decode = decode
        self.unpack = decode

    def __reduce__(self) -> tuple[type[MsgpackCodec], tuple[ReturnTypes | None]]:
        return MsgpackCodec, (self._returned,)

    def encode(self, value: object) -> bytes:
        """Encode *value*.

        Raises:
            SerializationError: decoding would not give an equal value.
        """
        try:
            return join_parts(self.pack(value, MAX_EXPANDED, b""))
        except LimitExceeded:
            raise SerializationError(
                f"The {format_class(type(value))} takes more than 1 GiB when encoded"
            ) from None

    def pack(self, value: object, limit: int, head: bytes) -> Parts:
        """Encode *value* after *head*; see `StoreCodec`."""
        try:
            return self._pack(value, limit, head)
        except UnsupportedValue as unsupported:
            raise SerializationError(
                unsupported.explain(value)
            ) from unsupported.__cause__
        except LimitExceeded:
            raise
        except Exception as error:
            if not is_reproducible(error, self._pack, value, limit, head):
                raise
            raise SerializationError(
                f"The {format_class(type(value))} cannot be encoded: "
                f"{format_error(error)}"
            ) from error


class _Instance(NamedTuple):
    """What is stored of an instance of a class that this process lacks."""

    name: str
    payload: Any

    def __repr__(self) -> str:
        match self.payload:
            case [dict(fields), None | set(), None | dict(), None | dict()]:
                fields = fields | (self.payload[2] or {})  # A pydantic model.
            case dict(fields) | (dict(fields), dict()) if all(
                type(name) is str for name in fields
            ):
                pass
            case _:
                return f"{self.name}({self.payload!r})"
        return f"{self.name}({', '.join(f'{k}={v!r}' for k, v in fields.items())})"

    def __hash__(self) -> int:
        return hash(self.name)


@final
class _ForeignMarks(Marks):
    def _decode_object(self, items: list[Any]) -> object:
        return _Instance(*items[1:])


def decode_without_classes(data: bytes) -> object:
    """Decode a value for display, with a stand-in for each registered class.

    Raises:
        SerializationError: the data is malformed.
    """
    try:
        return _unpack(data, _ForeignMarks(Extensions(None)))
    except Exception as error:
        raise make_decode_error(MsgpackCodec.name, error, "") from error


def _decode(
    known: Extensions, data: bytes, start: int = 0, _owned: object = None
) -> object:
    data, marks = data[start:] if start else data, Marks(known)
    try:
        return _unpack(data, marks)
    except SerializationError:
        raise
    except Exception as error:  # a registered class may raise anything
        if not is_reproducible(error, _unpack, data, Marks(known)):
            raise
        raise make_decode_error(MsgpackCodec.name, error, marks.building) from error


def _unpack(data: bytes, marks: Marks) -> object:
    is_flat = len(data) > 0 and data[0] in _LONG_FLAT_HEADERS
    # The other headers of arrays and maps declare at most 15 items.
    if not is_flat and (0xDC in data or 0xDD in data or 0xDE in data or 0xDF in data):  # noqa: PLR2004
        check_lengths(data)
    is_marked = not is_flat and MARK_HEADER in data
    value: object = unpackb(
        data,
        ext_hook=marks.extension if is_marked else decode_scalar,
        list_hook=marks.items if is_marked else None,
        strict_map_key=False,
        unicode_errors="surrogatepass",
        timestamp=_AS_FLOAT,
    )
    marks.check()
    return value
