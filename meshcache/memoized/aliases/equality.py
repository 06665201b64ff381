"""The *common key*, which all ways to write equal arguments share.

`Status.OPEN` and "open", or `0` and `0.0`, have keys and results of their own, because
a function can tell them apart. An invalidation reaches them all by the tag of their
common key (`aliases`). That key has

- the values of enum members, and built-in numbers and strings for their subclasses;
- ints for bools and whole numbers, and floats for the decimals that equal one;
- datetimes in UTC;
- sets for frozensets, and dicts for their subclasses in `collections`;
- the names of classes without their definitions.

It is computed from the encoded key, in which each part begins with a *type code*
(`codec.keys`). Stored tags depend on it, so it must stay the same in all releases.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, timedelta
from decimal import Context, Decimal, Inexact, InvalidOperation
from enum import Flag
from typing import Any, Final

from meshcache import native
from meshcache.codec.keys import decode_key, encode_key, join_elements, split_elements
from meshcache.codec.scalars import REAL_DATES
from meshcache.errors import KeyRefused, ValueTooLarge

_CONTAINERS: Final = b"([{<|@KRV"
_WHOLE_FLOAT: Final = b"."
"""No part has this code, but `list_type_codes` adds it for a float such as 1.0."""
_ZERO, _ONE = encode_key(0), encode_key(1)
_NEGATIVE_ZERO: Final = encode_key(-0.0)
_to_decimal: Final = Decimal.from_float  # Unlike the constructor, it sets no flag.
_DIGITS: Final = 100
_EXACT: Final = Context(prec=_DIGITS, traps=[Inexact, InvalidOperation])
_EPOCH: Final = REAL_DATES[1](1970, 1, 1)
_NANOSECONDS: Final = {b"ss": 10**9, b"sms": 10**6, b"sus": 10**3, b"sns": 1}
"""The units of a pandas `Timestamp`, as keys."""
_NUMPY_FORMATS: Final = {
    "|b1": "?",
    "|i1": "b",
    "|u1": "B",
    "<i2": "<h",
    "<u2": "<H",
    "<i4": "<i",
    "<u4": "<I",
    "<i8": "<q",
    "<u8": "<Q",
    "q": "q",
    "Q": "Q",
    "<f2": "<e",
    "<f4": "<f",
    "<f8": "<d",
}
_NUMPY: Final = encode_key("numpy:generic")
_TIMESTAMP: Final = encode_key("pandas:Timestamp")
_ZONE: Final = encode_key("datetime:tzinfo")
_DICTS: Final = frozenset(
    encode_key(f"collections:{name}")
    for name in ("Counter", "OrderedDict", "defaultdict")
)


@native.list_type_codes
def list_type_codes(key: bytes) -> bytes:
    """Return the codes of all parts of a key, sorted, and "." if a float is whole."""
    codes, parts = set[int](), [key]
    for part in parts:
        codes.add(part[0])
        if part[0] in _CONTAINERS:
            parts += split_elements(part[1:])
        elif part[:1] == b"f" and struct.unpack(">d", part[1:])[0].is_integer():
            codes.update(_WHOLE_FLOAT)
    return bytes(sorted(codes))


def make_common(key: bytes) -> bytes:
    """Return the common key of an encoded key."""
    if _UNCOMMON_CODES.isdisjoint(list_type_codes(key)):
        return key
    simpler = None
    if (simplify := _SIMPLIFIERS.get(key[:1])) is not None:
        with suppress(ArithmeticError, LookupError, KeyRefused, ValueTooLarge):
            simpler = simplify(key)
    if simpler is not None and simpler != key:
        return make_common(simpler)
    if key[0] not in _CONTAINERS:
        return key
    return _join_parts(key[:1], [*map(make_common, split_elements(key[1:]))])


def _join_parts(code: bytes, parts: list[bytes]) -> bytes:
    """Return a container, with the items of a dict or a set in their order."""
    if code not in b"{<":
        return code + join_elements(parts)
    size = 2 if code == b"{" else 1
    items = (join_elements(parts[at : at + size]) for at in range(0, len(parts), size))
    return code + b"".join(sorted(items))


def _decode(key: bytes) -> Any:
    return decode_key(key)


def _simplify_enum(key: bytes) -> bytes | None:
    member = _decode(key)
    if isinstance(member, Flag):
        return _unwrap(key)
    value = make_common(encode_key(member.value))
    return None if value[0] in _CONTAINERS else value


def _unwrap(key: bytes) -> bytes:
    """Return the built-in value of a subclass, or the name of a class."""
    return split_elements(key[1:])[1]


def _simplify_float(key: bytes) -> bytes | None:
    (number,) = struct.unpack(">d", key[1:])
    is_whole = number.is_integer() and key != _NEGATIVE_ZERO
    return encode_key(int(number)) if is_whole else None


def _simplify_decimal(key: bytes) -> bytes | None:
    value = _decode(key)
    if not value.is_finite():
        return None
    is_short = value.adjusted() <= _DIGITS
    if is_short and value == int(value) and (value or not value.is_signed()):
        return encode_key(int(value))
    if _to_decimal(float(value)) == value:
        return encode_key(float(value))
    return encode_key(_EXACT.normalize(value)) if is_short else None


def _simplify_datetime(key: bytes) -> bytes | None:
    value = _decode(key)
    if value.tzinfo is None:
        return None
    moment = value.astimezone(UTC)
    # A time that the clocks have skipped equals no other.
    is_real = encode_key(moment.astimezone(value.tzinfo)) == key
    return encode_key(moment) if is_real else None


def _simplify_zone(key: bytes) -> bytes | None:
    return encode_key(UTC) if _decode(key).utcoffset(None) == timedelta(0) else None


def _simplify_record(key: bytes) -> bytes | None:
    name, *state = split_elements(key[1:])
    if name not in _DICTS:
        return None
    content, _ = split_elements(state[0][1:])
    if content[:1] != b"[":  # An OrderedDict has a list of pairs.
        return content
    return b"{" + b"".join(sorted(pair[1:] for pair in split_elements(content[1:])))


def _simplify_timestamp(payload: bytes) -> bytes | None:
    ticks, unit, zone = split_elements(payload[1:])
    microseconds, rest = divmod(_decode(ticks) * _NANOSECONDS[unit], 1000)
    moment = _EPOCH + timedelta(microseconds=microseconds)
    if rest:
        return None
    return encode_key(moment.replace(tzinfo=None if zone == b"n" else UTC))


def _simplify_library_value(key: bytes) -> bytes | None:
    name, payload = split_elements(key[1:])
    if name == _TIMESTAMP:
        return _simplify_timestamp(payload)
    if name == _NUMPY:
        dtype, data = _decode(payload)
        if str(dtype).startswith("<U"):
            return encode_key(_decode(key).item())
        if layout := _NUMPY_FORMATS.get(str(dtype)):
            return encode_key(*struct.unpack(layout, data))
    return _simplify_zone(key) if name == _ZONE else None


_SIMPLIFIERS: Final[dict[bytes, Callable[[bytes], bytes | None]]] = {
    b"E": _simplify_enum,
    b"F": lambda _: _ZERO,
    b"M": _simplify_datetime,
    b"O": _simplify_zone,
    b"Q": _simplify_decimal,
    b"R": _simplify_record,
    b"S": _unwrap,
    b"T": lambda _: _ONE,
    b"V": _simplify_library_value,
    b"Z": _simplify_zone,
    b"f": _simplify_float,
    b"|": lambda key: b"<" + key[1:],
}
"""Each returns an equal part that is closer to the common key, if there is one."""

_UNCOMMON_CODES: Final = frozenset(b"".join(_SIMPLIFIERS).replace(b"f", _WHOLE_FLOAT))
