"""The ways to write one argument, such as `Status.OPEN` and "open".

Each way has its own key (`keys`). `split_key` takes such a key apart into

- the *plain key*, which all ways share. It has the values of enum members, built-in
  numbers and strings, decimals without trailing zeros, datetimes in UTC, and the names
  of classes without their definitions;
- the *form*, which says how each part was written, but not which value it had.

`apply_form` puts them together again. It works on bytes, so a process can compute the
keys of another's calls without having their classes.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from datetime import UTC, timedelta
from decimal import Context, Decimal, Inexact, InvalidOperation
from enum import Enum, Flag
from functools import lru_cache
from itertools import islice, product
from math import prod
from typing import Any, Final, TypeAlias

from meshcache import native
from meshcache.codec.classes import find_class
from meshcache.codec.keys import (
    MAX_KEY_BYTES,
    decode_key,
    encode_key,
    join_elements,
    split_elements,
)
from meshcache.codec.scalars import REAL_DATES, pack_zone, unpack_zone
from meshcache.errors import KeyRefused, ValueTooLarge

Style: TypeAlias = tuple[str, bytes]
"""How one scalar is written: the name of a function in `_WRITERS`, and its argument."""

Form: TypeAlias = frozenset[tuple[str, Style]]
"""The styles at each place of a key. The items of a collection have one place."""

PLAIN_FORM: Final[Form] = frozenset()

MAX_KEYS: Final = 1024
"""The most keys that one call may have in all its forms."""

MAX_BYTES: Final = MAX_KEYS * MAX_KEY_BYTES
"""The size of all those keys together, before they are shortened."""

ARGUMENTS: Final = "arguments"
"""The place of a tuple whose items have a place each."""

_AS_IS: Final[Style] = "plain", b""
_IN_SCOPE: Final[Style] = "scope", b""
_STYLED_TAGS: Final = frozenset(b"EMOQSVZ")
_SCALAR_TAGS: Final = frozenset(b".bfins")
_LONG_BYTES: Final = 200
CONTAINERS: Final = b"([{<|@KRV"
"""The tags of the keys that consist of elements."""


class TooManyKeys(Exception):
    """The keys of a call cannot be listed."""


@native.list_tags
def list_tags(key: bytes) -> bytes:
    """Return the tags of all parts of a key, sorted, and "." if a float is whole."""
    tags, parts = set[int](), [key]
    for part in parts:
        tags.add(tag := part[0])
        if tag in CONTAINERS:
            parts += split_elements(part[1:])
        elif part[:1] == b"f" and struct.unpack(">d", part[1:])[0].is_integer():
            tags.update(b".")
    return bytes(sorted(tags))


def list_item_tags(key: bytes) -> bytes:
    """Return the tags in a long list or tuple of scalars; nothing for other keys."""
    if len(key) < _LONG_BYTES or key[0] not in b"([":
        return b""
    # Under the tag of a set, a list or a tuple inside it shows among the tags.
    tags = list_tags(b"<" + key[1:]).replace(b"<", b"")
    return tags if _SCALAR_TAGS.issuperset(tags) and b"<" not in list_tags(key) else b""


def split_key(
    key: bytes, place: str = "", *, keeps_schemas: bool = False
) -> tuple[bytes, Form]:
    """Return the plain key and the form of an encoded key.

    With *keeps_schemas*, the definition of a class that no module has under its name
    stays in the plain key, so the form is the same for all such classes.
    """
    if _STYLED_TAGS.isdisjoint(list_tags(key)):
        return key, PLAIN_FORM
    styles = set[tuple[str, Style]]()

    def make_plain(part: bytes, at: str) -> bytes:
        if at != ARGUMENTS and (tags := list_item_tags(part)):
            styles.update((f"{at}.0{chr(tag)}", _AS_IS) for tag in tags)
            return part
        plain, style = _split_scalar(part)
        is_class = keeps_schemas and plain[:1] == b"Y"
        if is_class and find_class(plain[1:].decode("utf-8", "replace")) is None:
            return part
        if style is _AS_IS and part[0] in CONTAINERS:
            return join_parts(
                part, [make_plain(*each) for each in _list_parts(part, at)]
            )
        styles.add((_locate_scalar(plain, at), style))
        return plain

    plain = make_plain(key, place)
    styled = {at for at, style in styles if style is not _AS_IS}
    return plain, frozenset(each for each in styles if each[0] in styled)


def count_class_keys(form: Form) -> int:
    """Estimate the keys of one call that the definitions in *form* lead to.

    In a list, each item may have any of them.
    """
    count = sum(place[-1] == "Y" for place, _ in form)
    return int(count and count**count)


def apply_form(plain: bytes, form: Form, place: str = "") -> set[bytes]:
    """Return the keys that have this plain key, and may have this form.

    Raises:
        TooManyKeys: they are over `MAX_KEYS`, or need a time zone that is missing here.
    """
    if plain[0] in CONTAINERS:
        if not has_place_in(plain, place, (at for at, _ in form)):
            return {plain}
        choices = [apply_form(part, form, at) for part, at in _list_parts(plain, place)]
        return {join_parts(plain, parts) for parts in combine(choices)}
    place = _locate_scalar(plain, place)
    styles = [style for at, style in form if at == place] or [_AS_IS]
    return {key for style in styles if (key := _write_scalar(plain, style))}


def make_scope_form(plain: bytes, place: str) -> Form:
    """Return the form which says that a call has scopes; nothing if it has no scalar.

    It has a style that no release can write, at a place that equal calls have too. So a
    process that knows of no scopes cannot list the keys, and removes all results.
    """
    if plain[0] in CONTAINERS:
        forms = (make_scope_form(*each) for each in _list_parts(plain, place))
        return next(filter(None, forms), PLAIN_FORM)
    places = {_locate_scalar(plain, place), *(place + letter for letter in "ifT")}
    return frozenset((at, _IN_SCOPE) for at in places)


def is_scope_form(form: Form) -> bool:
    """Return whether *form* comes from `make_scope_form`."""
    return any(style == _IN_SCOPE for _, style in islice(form, 1))


def has_place_in(key: bytes, place: str, styled: Iterable[str]) -> bool:
    """Return whether one of the *styled* places may be in the container at *place*."""
    inside = [at[len(place) + 1 :] for at in styled if at.startswith(f"{place}.")]
    if inside and (tags := list_item_tags(key)):
        return any("." not in at and at[-1] in tags.decode() for at in inside)
    return bool(inside)


def combine(choices: Sequence[set[bytes]]) -> Iterable[tuple[bytes, ...]]:
    """Return the product of *choices*, or raise `TooManyKeys`."""
    count = prod(map(len, choices))
    size = sum(len(next(iter(options), b"")) for options in choices)
    if count > MAX_KEYS or (count - 1) * size > MAX_BYTES:
        raise TooManyKeys
    return product(*choices)


def _list_parts(key: bytes, place: str) -> list[tuple[bytes, str]]:
    """Return the elements of a container, with their places."""
    parts = split_elements(key[1:])
    if place == ARGUMENTS or key[0] in b"@KRV":
        places = len(parts)
    else:
        places = 2 if key[:1] == b"{" else 1
    return [(part, f"{place}.{index % places}") for index, part in enumerate(parts)]


def join_parts(like: bytes, parts: Sequence[bytes]) -> bytes:
    """Return a container of the same type as *like*."""
    if like[0] not in b"{<|":
        return like[:1] + join_elements(parts)
    size = 2 if like[:1] == b"{" else 1
    items = (join_elements(parts[at : at + size]) for at in range(0, len(parts), size))
    return like[:1] + b"".join(sorted(items))


def _locate_scalar(plain: bytes, place: str) -> str:
    """Add a scalar's type to its place, so that styles meet only their own type."""
    letter = chr(plain[0])
    return place + {"Q": "i", "F": "T"}.get(letter, letter)


# --- reading a scalar's style ----------------------------------------------------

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


def _split_scalar(key: bytes) -> tuple[bytes, Style]:
    """Return a scalar's plain key and its style, if those lead back to *key*."""
    if (read := _READERS.get(key[:1])) is not None:
        with suppress(ArithmeticError, KeyRefused, ValueTooLarge, TooManyKeys):
            found = read(key)
            if found and _write_scalar(*found) == key:
                return found
    return key, _AS_IS


def _decode(key: bytes) -> Any:
    return decode_key(key)


def _read_enum(key: bytes) -> tuple[bytes, Style] | None:
    member = _decode(key)
    if isinstance(member, Flag):
        return _read_wrapped(key)
    plain, cls = _encode_value(member), member.__class__
    return (plain, _tabulate_enum(cls)) if plain else None


def _encode_value(member: Enum) -> bytes | None:
    """Return the plain key of a member's value, if that is a scalar."""
    with suppress(KeyRefused, ValueTooLarge):
        plain, _ = _split_scalar(encode_key(member.value))
        return None if plain[0] in CONTAINERS else plain
    return None


@lru_cache(maxsize=256)
def _tabulate_enum(cls: type[Enum]) -> Style:
    rows = ((_encode_value(member), encode_key(member)) for member in cls)
    return "table", b"".join(
        join_elements((plain, key)) for plain, key in rows if plain
    )


def _read_wrapped(key: bytes) -> tuple[bytes, Style]:
    name, plain = split_elements(key[1:])
    return plain, ("wrapped", key[:1] + join_elements([name]))


def _read_decimal(key: bytes) -> tuple[bytes, Style] | None:
    value = _decode(key)
    if not value.is_finite() or value.adjusted() > _DIGITS:
        return None
    plain = int(value) if value == int(value) else _EXACT.normalize(value)
    return encode_key(plain), ("decimal", b"%d" % value.as_tuple().exponent)


def _read_datetime(key: bytes) -> tuple[bytes, Style] | None:
    value = _decode(key)
    if value.tzinfo is None or value.tzinfo is UTC:
        return None
    return encode_key(value.astimezone(UTC)), ("zone", pack_zone(value.tzinfo))


def _read_zone(key: bytes) -> tuple[bytes, Style] | None:
    plain = encode_key(UTC)
    if key == plain or _decode(key).utcoffset(None) != timedelta(0):
        return None
    return plain, ("table", join_elements((plain, key)))


def _read_library_value(key: bytes) -> tuple[bytes, Style] | None:
    name, payload = split_elements(key[1:])
    if name == _TIMESTAMP:
        ticks, unit, zone = split_elements(payload[1:])
        since = timedelta(microseconds=_decode(ticks) * _NANOSECONDS[unit] // 1000)
        moment = (_EPOCH + since).replace(tzinfo=None if zone == b"n" else UTC)
        return encode_key(moment), ("timestamp", join_elements((unit, zone)))
    if name == _NUMPY:
        dtype, data = _decode(payload)
        if str(dtype).startswith("<U"):
            return encode_key(_decode(key).item()), ("numpy text", b"")
        if layout := _NUMPY_FORMATS.get(str(dtype)):
            return encode_key(*struct.unpack(layout, data)), ("numpy", dtype.encode())
    return _read_zone(key) if name == _ZONE else None


_READERS: Final[dict[bytes, Callable[[bytes], tuple[bytes, Style] | None]]] = {
    b"E": _read_enum,
    b"M": _read_datetime,
    b"O": _read_zone,
    b"Q": _read_decimal,
    b"S": _read_wrapped,
    b"V": _read_library_value,
    b"Z": _read_zone,
}


# --- writing a scalar in a style -------------------------------------------------


def _write_scalar(plain: bytes, style: Style) -> bytes | None:
    """Return a scalar's key in *style*; None if that cannot express its value."""
    try:
        return _WRITERS[style[0]](plain, style[1])
    except (ArithmeticError, struct.error):
        return None
    except (ImportError, LookupError, ValueError, KeyRefused) as error:
        raise TooManyKeys from error


@lru_cache(maxsize=256)
def _decode_table(table: bytes) -> dict[bytes, bytes]:
    cells = split_elements(table)
    return dict(zip(cells[::2], cells[1::2], strict=True))


def _write_decimal(plain: bytes, exponent: bytes) -> bytes:
    return encode_key(_EXACT.quantize(_decode(plain), Decimal(f"1E{int(exponent)}")))


def _write_in_zone(plain: bytes, zone: bytes) -> bytes | None:
    value = _decode(plain)
    return encode_key(value.astimezone(unpack_zone(zone))) if value.tzinfo else None


def _write_timestamp(plain: bytes, details: bytes) -> bytes | None:
    value, (unit, zone) = _decode(plain), split_elements(details)
    microseconds = (value.replace(tzinfo=None) - _EPOCH) // timedelta(microseconds=1)
    ticks, rest = divmod(microseconds * 1000, _NANOSECONDS[unit])
    if rest or (value.tzinfo is None) != (zone == b"n"):
        return None
    payload = b"[" + join_elements((encode_key(ticks), unit, zone))
    return b"V" + join_elements((_TIMESTAMP, payload))


def _write_numpy(plain: bytes, dtype: bytes) -> bytes:
    data = struct.pack(_NUMPY_FORMATS[dtype.decode()], _decode(plain))
    return b"V" + join_elements((_NUMPY, encode_key([dtype.decode(), data])))


def _write_numpy_text(plain: bytes, _: bytes) -> bytes:
    text = _decode(plain)
    payload = [f"<U{len(text)}", text.encode("utf-32-le", "surrogatepass")]
    return b"V" + join_elements((_NUMPY, encode_key(payload)))


_WRITERS: Final[dict[str, Callable[[bytes, bytes], bytes | None]]] = {
    "plain": lambda plain, _: plain,
    "table": lambda plain, table: _decode_table(table).get(plain),
    "wrapped": lambda plain, head: head + join_elements([plain]),
    "decimal": _write_decimal,
    "zone": _write_in_zone,
    "timestamp": _write_timestamp,
    "numpy": _write_numpy,
    "numpy text": _write_numpy_text,
}
