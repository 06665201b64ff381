"""Arguments that are equal although their types differ, such as `0` and `0.0`.

A default of `min_price: float = 0` comes back from JSON as `0.0`. A function can tell
the two apart, so each has its own result, but an invalidation must reach both. It
cannot try every equal argument, as ten numbers can be written in a thousand ways. So
callers record how they write theirs (`aliases`), and it tries only those ways.

This module continues where `forms` ends. It takes a plain key apart into

- the *common key*, which all equal arguments share. It has ints for bools and whole
  floats, floats for the decimals that equal one, sets for frozensets, and dicts for
  their subclasses in `collections`;
- a form, which has the *style* of each *place* where the key had something else.

A caller records `find_equal_form(key)`. An invalidation computes `make_common(key)`,
and `apply_equal` turns that into the key of each recorded form.

A function should have few forms, however its data varies. So each part of a key has a
place at three levels, and a form uses the coarsest at which its parts agree:

    0   all items of a container share a place
    1   the values of a dict and the items of a tuple have a place each
    2   every part has its own place, but a long list of one type has one for all items

A place begins with "=" and its level, and ends with the tag of its part.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import suppress
from decimal import Decimal
from itertools import islice
from struct import unpack
from typing import Any, Final, NamedTuple, TypeAlias

from xxhash import xxh32_hexdigest

from meshcache.codec.keys import (
    decode_key,
    encode_key,
    join_elements,
    split_elements,
)
from meshcache.memoized.aliases.forms import (
    CONTAINERS,
    PLAIN_FORM,
    Form,
    Style,
    has_place_in,
    join_parts,
    list_item_tags,
    list_tags,
)

_Places: TypeAlias = tuple[str, str, str]

MAX_EQUAL_FORMS: Final = 32
MAX_PLACES: Final = 100
"""Calls that need further or larger forms are invalidated by their tags."""

# The tags that begin the parts of a key; see `keys`.
_NONE, _FALSE, _TRUE, _INT, _FLOAT, _DECIMAL = b"n", b"F", b"T", b"i", b"f", b"Q"
_TUPLE, _LIST, _DICT, _SET, _FROZENSET = b"(", b"[", b"{", b"<", b"|"
_STR, _BYTES, _PAYLOAD, _RECORD = b"s", b"b", b"V", b"R"
_WHOLE_FLOAT: Final = b"."
"""No part has this tag, but `list_tags` adds it for a float such as 1.0."""
_STYLED_TAGS: Final = frozenset(_WHOLE_FLOAT + _FALSE + _TRUE + _FROZENSET + _DECIMAL)
_UNSTYLED_TAGS: Final = _STR + _BYTES + _NONE

_ROOT: Final[_Places] = "=0", "=1", "=2"
_AS_IS: Final[Style] = "plain", b""
_MIXED: Final[Style] = "mixed", b""
"""Marks a place whose parts have their styles at the next level."""
_AS_FLOAT: Final[Style] = "float", b""
_AS_DECIMAL: Final[Style] = "decimal", b""
_DICTS: Final = frozenset(
    encode_key(f"collections:{name}")
    for name in ("Counter", "OrderedDict", "defaultdict")
)
_NEGATIVE_ZERO: Final = encode_key(-0.0)
_to_decimal: Final = Decimal.from_float  # Unlike the constructor, it sets no flag.
_SAMPLES: Final = {
    ord(_WHOLE_FLOAT): encode_key(1.0),
    ord(_FLOAT): encode_key(0.5),
    ord(_INT): encode_key(1),
}
_BOOLS: Final = {encode_key(0): _FALSE, encode_key(1): _TRUE}


class _Part(NamedTuple):
    """One part of a key. A hint says how a number would be written if it were whole."""

    places: _Places
    kind: str
    style: Style
    is_hint: bool = False


def find_equal_form(plain: bytes) -> Form:
    """Return how a plain key differs from its common key."""
    if not _may_have_styles(plain):
        return PLAIN_FORM
    parts: list[_Part] = []
    _collect_parts(plain, _ROOT, parts)
    if all(part.is_hint or part.style == _AS_IS for part in parts):
        return PLAIN_FORM
    return frozenset(_summarize(parts, 0))


def is_equal_form(form: Form) -> bool:
    """Return whether *form* comes from `find_equal_form`."""
    return any(place[:1] == "=" for place, _ in islice(form, 1))


def list_own_forms(known: Iterable[Form]) -> list[Form]:
    """Return the equal forms, without those of frozen models in a record of 0.10."""
    equal = filter(is_equal_form, known)
    return [form for form in equal if not any("V" in place[:-1] for place, _ in form)]


def extend_equal_forms(known: Iterable[Form], form: Form) -> Form:
    """Return the form to record for *form*; nothing if none is needed or has room.

    Forms that agree wherever both have a place are merged, so that optional fields
    need a form for each field, and not for each combination.
    """
    recorded, merged, styles = list_own_forms(known), form, dict(form)
    for other in recorded:
        if form <= other:
            return PLAIN_FORM
        agrees = all(styles.get(place, style) == style for place, style in other)
        if agrees and len(merged) < len(form | other) <= MAX_PLACES:
            merged = form | other
    has_room = len(recorded) < MAX_EQUAL_FORMS and len(merged) <= MAX_PLACES
    return merged if has_room else PLAIN_FORM


def make_common(plain: bytes) -> bytes:
    """Return the common key of a plain key."""
    if plain[:1] != _FLOAT and not _may_have_styles(plain):
        return plain
    key, _ = _read_style(plain)
    if key[0] in CONTAINERS:
        return join_parts(key, [*map(make_common, split_elements(key[1:]))])
    return key


def apply_equal(common: bytes, form: Form) -> bytes:
    """Return the plain key that has this common key and this form."""
    styles = dict(form)
    styled = [place for place, style in form if style != _AS_IS]

    def write(key: bytes, places: _Places) -> bytes:
        kind, in_list = chr(key[0]), f"{places[2].rpartition('.')[0]}.*"
        found = (styles.get(at + kind) for at in (places[2], in_list, *places[1::-1]))
        if key[0] in CONTAINERS and any(has_place_in(key, at, styled) for at in places):
            key = join_parts(key, [write(*each) for each in _list_parts(key, places)])
        return _write_style(key, *next(filter(None, found), _AS_IS))

    return write(common, _ROOT)


def _may_have_styles(key: bytes) -> bool:
    tags = list_tags(key)
    return not _STYLED_TAGS.isdisjoint(tags) or (
        _RECORD in tags and b"collections:" in key
    )


def _collect_parts(key: bytes, places: _Places, parts: list[_Part]) -> None:
    if key[0] in _UNSTYLED_TAGS:
        return
    if key[:1] == _INT:
        parts.append(_Part(places, "i", _AS_IS))
        return
    tags = list_item_tags(key) if places is not _ROOT else b""
    if tags and key[:1] == _LIST and not _mixes_ints_and_whole_floats(tags):
        # One number of each kind stands for all items.
        items = f"{places[0]}.0", f"{places[1]}.0", f"{places[2]}.*"
        for tag in tags:
            _collect_parts(_SAMPLES.get(tag, _NONE), items, parts)
        return
    common, style = _read_style(key)
    if common[:1] != _PAYLOAD:
        parts.append(_Part(places, chr(common[0]), style))
    if common[:1] == _FLOAT:
        parts.append(_Part(places, "i", _AS_FLOAT, is_hint=True))
    elif common[:1] == _DECIMAL:
        parts.append(_Part(places, "f", _AS_DECIMAL, is_hint=True))
    elif common[0] in CONTAINERS:
        for each in _list_parts(common, places):
            _collect_parts(*each, parts)


def _mixes_ints_and_whole_floats(tags: bytes) -> bool:
    return _INT in tags and _WHOLE_FLOAT in tags


def _summarize(parts: list[_Part], level: int) -> Iterator[tuple[str, Style]]:
    groups = defaultdict[str, list[_Part]](list)
    for part in parts:
        groups[part.places[level] + part.kind].append(part)
    for place, group in groups.items():
        certain = [each for each in group if not (level and each.is_hint)] or group
        if len({each.style for each in certain}) > 1 and level < len(_ROOT) - 1:
            yield place, _MIXED
            yield from _summarize(certain, level + 1)
        else:
            yield place, certain[0].style


def _list_parts(key: bytes, places: _Places) -> Iterator[tuple[bytes, _Places]]:
    """Yield the elements of a container, with their places."""
    tag, items = key[:1], split_elements(key[1:])
    (first, second, third), label = places, ""
    for at, item in enumerate(items):
        steps: tuple[object, object, object] = at, at, at
        if tag == _DICT and at % 2 == 0:
            label = _name_key(item)  # Its position may differ in an equal dict.
            steps = 0, 0, f"0:{label}"
        elif tag == _DICT:  # The value of that key.
            steps = 1, f"1:{label}", f"1:{label}"
        elif tag == _SET:
            steps = 0, 0, _name_key(item)
        elif tag == _LIST:
            steps = 0, 0, at
        elif tag == _TUPLE and places is not _ROOT:
            steps = 0, at, at
        yield (
            item,
            (f"{first}.{steps[0]}", f"{second}.{steps[1]}", f"{third}.{steps[2]}"),
        )


def _name_key(key: bytes) -> str:
    return xxh32_hexdigest(key if key[:1] == _STR else make_common(key))


def _read_style(key: bytes) -> tuple[bytes, Style]:
    """Return how a part is written, and its common key apart from its items."""
    tag = key[:1]
    if tag in {_FALSE, _TRUE}:
        return encode_key(int(tag == _TRUE)), ("bool", b"")
    if tag == _FLOAT:
        (number,) = unpack(">d", key[1:])
        if number.is_integer() and key != _NEGATIVE_ZERO:
            return encode_key(int(number)), _AS_FLOAT
    elif tag == _DECIMAL:
        exact: Any = decode_key(key)
        if exact.is_finite() and _to_decimal(float(exact)) == exact:
            return encode_key(float(exact)), _AS_DECIMAL
    elif tag == _FROZENSET:
        return _SET + key[1:], ("frozenset", b"")
    elif tag == _RECORD and (items := split_elements(key[1:]))[0] in _DICTS:
        content, rest = split_elements(items[1][1:])
        order = b""
        if content[:1] == _LIST:  # An OrderedDict has a list of pairs.
            pairs = [pair[1:] for pair in split_elements(content[1:])]
            ranks = {pair: b" %d" % at for at, pair in enumerate(sorted(pairs))}
            content = _DICT + b"".join(ranks)
            order = b"order" + b"".join(ranks[pair] for pair in pairs)
        return content, ("subclass", join_elements((items[0], rest, order)))
    return key, _AS_IS


def _write_style(key: bytes, name: str, argument: bytes) -> bytes:
    """Undo `_read_style`. A value that the style cannot express stays as it is."""
    if name == "bool":
        return _BOOLS.get(key, key)
    if name == "frozenset":
        return _FROZENSET + key[1:]
    if name == "subclass":
        return _write_subclass(key, *split_elements(argument))
    if name in {"float", "decimal"}:
        number: Any = decode_key(key)
        with suppress(OverflowError):
            written = float(number) if name == "float" else _to_decimal(number)
            return encode_key(written) if written == number else key
    return key


def _write_subclass(key: bytes, name: bytes, rest: bytes, order: bytes) -> bytes:
    if order:
        items, ranks = split_elements(key[1:]), [*map(int, order.split()[1:])]
        if len(items) != 2 * len(ranks):
            return key
        pairs = (_TUPLE + join_elements(items[2 * at : 2 * at + 2]) for at in ranks)
        key = _LIST + join_elements(pairs)
    return _RECORD + join_elements((name, _TUPLE + join_elements((key, rest))))
