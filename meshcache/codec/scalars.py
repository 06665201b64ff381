"""Binary encodings of dates, time zones, decimals, UUIDs and complex numbers.

Keys and values share this table. Each class has a code letter and two functions. `pack`
raises ValueError if the round trip would change the value. `unpack` accepts untrusted
bytes, and returns an instance or raises in time linear in the input.

These bytes are part of keys, so changing them makes a running cluster's entries
unreachable (tests/codec/vectors/keys.txt).
"""

from __future__ import annotations

from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from struct import Struct
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

from meshcache.codec.zones import (
    ZONE_NAME,
    is_library_zone,
    pack_library_zone,
    unpack_library_zone,
)

if TYPE_CHECKING:
    from collections.abc import Callable


class Scalar(NamedTuple):
    """The type code and the pack and unpack functions of one scalar class."""

    code: int
    cls: type[Any]
    pack: Callable[[Any], bytes]
    unpack: Callable[[bytes], object]


_DAY: Final = Struct(">HBB")
_CLOCK: Final = Struct(">BBBIB")
_MOMENT: Final = Struct(">HBBBBBIB")
_SPAN: Final = Struct(">iIi")
_OFFSET: Final = Struct(">q")
_COMPLEX: Final = Struct(">dd")

_MICROSECOND: Final = timedelta(microseconds=1)

REAL_DATES: Final[tuple[Any, ...]] = tuple(
    next(base for base in cls.__mro__ if base.__module__ == "datetime")
    for cls in (date, datetime)
)
"""`date` and `datetime`. freezegun replaces those names with subclasses in every
module, and may have done so before this one was imported."""


# --- time zones ------------------------------------------------------------------


def _pack_offset(zone: timezone) -> bytes:
    # This is the only way to distinguish an explicit name from a generated one.
    offset, *name = zone.__getinitargs__()  # type: ignore[attr-defined]
    data = _OFFSET.pack(offset // _MICROSECOND)
    return data + b"=" + name[0].encode("utf-8", "surrogatepass") if name else data


def _unpack_offset(data: bytes) -> timezone:
    (microseconds,) = _OFFSET.unpack_from(data)
    offset, rest = timedelta(microseconds=microseconds), data[_OFFSET.size :]
    if not rest:
        return timezone(offset)
    if rest[:1] != b"=":
        raise ValueError("the stored UTC offset is malformed")
    return timezone(offset, rest[1:].decode("utf-8", "surrogatepass"))


def _pack_zoneinfo(zone: ZoneInfo) -> bytes:
    # ZoneInfo.from_file sets the key to None, although its declared type is str.
    if not ZONE_NAME.fullmatch(zone.key or ""):
        raise ValueError(f"{zone!r} has no IANA name; create it with ZoneInfo(name)")
    return zone.key.encode()


def _unpack_zoneinfo(data: bytes) -> ZoneInfo:
    key = data.decode("ascii")
    if not ZONE_NAME.fullmatch(key):
        raise ValueError("the stored time zone is not an IANA zone name")
    return ZoneInfo(key)


def pack_zone(zone: tzinfo | None) -> bytes:
    """Encode a time zone as a type code and its data; None encodes as empty."""
    if zone is None:
        return b""
    if type(zone) is timezone:
        return b"O" + _pack_offset(zone)
    if type(zone) is ZoneInfo:
        return b"Z" + _pack_zoneinfo(zone)
    cls = type(zone)
    if is_library_zone(cls):
        return b"L" + pack_library_zone(zone)
    raise ValueError(
        f"the time zone is a {cls.__module__}.{cls.__qualname__}, which is not "
        "supported; "
        "use a time zone from zoneinfo, datetime, pydantic, pytz or dateutil"
    )


def unpack_zone(data: bytes) -> tzinfo | None:
    """Decode what `pack_zone` returned."""
    if not data:
        return None
    if data[:1] == b"O":
        return _unpack_offset(data[1:])
    if data[:1] == b"Z":
        return _unpack_zoneinfo(data[1:])
    if data[:1] == b"L":
        return unpack_library_zone(data[1:])
    raise ValueError("the stored time zone has an unknown type code")


# --- dates and times -------------------------------------------------------------


def _pack_date(value: date) -> bytes:
    return _DAY.pack(value.year, value.month, value.day)


def _unpack_date(data: bytes) -> date:
    day: date = REAL_DATES[0](*_DAY.unpack(data))
    return day


def _pack_datetime(value: datetime) -> bytes:
    moment = _MOMENT.pack(
        value.year,
        value.month,
        value.day,
        value.hour,
        value.minute,
        value.second,
        value.microsecond,
        value.fold,
    )
    return moment + pack_zone(value.tzinfo)


def _unpack_datetime(data: bytes) -> datetime:
    *fields, fold = _MOMENT.unpack_from(data)
    zone = unpack_zone(data[_MOMENT.size :])
    moment: datetime = REAL_DATES[1](*fields, zone, fold=fold)
    return moment


def _pack_time(value: time) -> bytes:
    clock = _CLOCK.pack(
        value.hour, value.minute, value.second, value.microsecond, value.fold
    )
    return clock + pack_zone(value.tzinfo)


def _unpack_time(data: bytes) -> time:
    hour, minute, second, micro, fold = _CLOCK.unpack_from(data)
    zone = unpack_zone(data[_CLOCK.size :])
    return time(hour, minute, second, micro, zone, fold=fold)


def _pack_timedelta(value: timedelta) -> bytes:
    return _SPAN.pack(value.days, value.seconds, value.microseconds)


def _unpack_timedelta(data: bytes) -> timedelta:
    return timedelta(*_SPAN.unpack(data))


# --- numbers and names -----------------------------------------------------------


def _pack_decimal(value: Decimal) -> bytes:
    # Exact in every context; only the case of the E follows Context.capitals.
    return str(value).replace("e", "E").encode()


def _unpack_decimal(data: bytes) -> Decimal:
    value = Decimal(data.decode("ascii"))
    if _pack_decimal(value) != data:
        # Without traps in the decimal context, invalid text parses as NaN.
        raise ValueError("the stored Decimal is not in canonical form")
    return value


def _pack_complex(value: complex) -> bytes:
    return _COMPLEX.pack(value.real, value.imag)


def _unpack_complex(data: bytes) -> complex:
    return complex(*_COMPLEX.unpack(data))


def _pack_uuid(value: UUID) -> bytes:
    return value.bytes


def _unpack_uuid(data: bytes) -> UUID:
    return UUID(bytes=data)


SCALARS: Final = (
    Scalar(ord("D"), REAL_DATES[0], _pack_date, _unpack_date),
    Scalar(ord("M"), REAL_DATES[1], _pack_datetime, _unpack_datetime),
    Scalar(ord("H"), time, _pack_time, _unpack_time),
    Scalar(ord("P"), timedelta, _pack_timedelta, _unpack_timedelta),
    Scalar(ord("O"), timezone, _pack_offset, _unpack_offset),
    Scalar(ord("Z"), ZoneInfo, _pack_zoneinfo, _unpack_zoneinfo),
    Scalar(ord("Q"), Decimal, _pack_decimal, _unpack_decimal),
    Scalar(ord("U"), UUID, _pack_uuid, _unpack_uuid),
    Scalar(ord("C"), complex, _pack_complex, _unpack_complex),
)


def find_standard_class(cls: type[Any]) -> type[Any]:
    """Return the class that asyncpg's UUID or a freezegun date stands for, or *cls*."""
    if cls.__module__ == "asyncpg.pgproto.pgproto" and issubclass(cls, UUID):
        return UUID
    if cls.__module__ != "freezegun.api":
        return cls
    return next((base for base in cls.__mro__ if base in REAL_DATES), cls)


assert timezone(timedelta(0)) is UTC
