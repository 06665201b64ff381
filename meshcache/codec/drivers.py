"""The classes in which PostgreSQL's drivers return columns and rows.

Each works in keys and in values without registration. Classes are matched by name, and
no driver is imported. asyncpg's UUID is stored as a standard one (`scalars`), and
PyMySQL returns only standard types.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, Final, TypeAlias

from meshcache.codec.classes import get_class_name, get_imported, is_resolvable
from meshcache.codec.converters import (
    Converter,
    Kind,
    make_record_converter,
    make_subclass_converter,
)

_Factory: TypeAlias = Callable[[type[Any], str], Converter | None]

BYTEA: Final = Converter(
    memoryview,
    "psycopg2:bytea",
    Kind.CUSTOM,
    bytes,
    lambda data: memoryview(data).cast("c"),
)
"""The converter for the views that `is_bytea` accepts."""


def is_bytea(value: object) -> bool:
    """Return whether *value* is the kind of view that psycopg2 returns for `bytea`."""
    try:
        return (
            type(value) is memoryview
            and value.readonly
            and (value.format, value.ndim) == ("c", 1)
        )
    except ValueError:  # It has been released.
        return False


def find_driver_converter(cls: type[Any]) -> Converter | None:
    """Return the converter for *cls*, if it is a supported class of a driver."""
    factory = _FACTORIES.get(cls.__module__.partition(".")[0], {}).get(cls.__name__)
    return factory(cls, get_class_name(cls)) if factory and is_resolvable(cls) else None


def _convert_with(
    dump: Callable[[Any], list[Any]], load: Callable[..., object]
) -> _Factory:
    """Return a factory whose *load* gets the class, and the items from *dump*."""

    def from_payload(cls: type[Any], payload: object) -> object:
        if type(payload) is not list:
            raise ValueError(f"the stored {cls.__name__} is malformed")
        return load(cls, *payload)

    return lambda cls, name: Converter(
        cls, name, Kind.CUSTOM, dump, partial(from_payload, cls)
    )


def _dump_range(value: Any) -> list[Any]:
    bounds = ("[" if value.lower_inc else "(") + ("]" if value.upper_inc else ")")
    # psycopg2 also compares the bracket of an unbounded end, which is not public.
    return [value.lower, value.upper, getattr(value, "_bounds", bounds), value.isempty]


def _load_asyncpg_range(cls: type[Any], *parts: Any) -> object:
    lower, upper, (left, right), empty = parts
    return cls(lower, upper, lower_inc=left == "[", upper_inc=right == "]", empty=empty)


def _load_bits(cls: type[Any], data: bytes, length: int) -> object:
    if type(data) is not bytes or len(data) != (length + 7) // 8:
        raise ValueError("the stored BitString is malformed")
    return cls.frombytes(data, length) if length else cls()


def _dump_record(record: Any) -> list[Any]:
    names = list(record.keys())
    if len(set(names)) != len(record):
        raise ValueError("two columns have the same name; rename one with AS")
    return [names, list(record)]


def _load_record(_cls: type[Any], names: list[str], values: list[Any]) -> object:
    positions = {name: position for position, name in enumerate(names)}
    if not len(positions) == len(names) == len(values):
        raise ValueError("the stored Record is malformed")
    protocol = get_imported("asyncpg.protocol.protocol")
    return protocol._create_record(positions, tuple(values))  # noqa: SLF001 - it has no constructor


def _dump_dict_row(row: Any) -> list[Any]:
    values, positions = row.__getstate__()
    return [list(positions.items()), values]


def _load_dict_row(cls: type[Any], positions: list[Any], values: list[Any]) -> object:
    row: Any = list.__new__(cls)
    row.__setstate__((list.copy(values), OrderedDict(positions)))
    return row


_RANGE: Final = _convert_with(_dump_range, lambda cls, *parts: cls(*parts))
_MULTIRANGE: Final = _convert_with(list, lambda cls, *ranges: cls(ranges))
_SUBTYPES: Final = "", "Int4", "Int8", "Numeric", "Date", "Timestamp", "Timestamptz"

_FACTORIES: Final[dict[str, dict[str, _Factory]]] = {
    "asyncpg": {
        **dict.fromkeys(
            ("Box", "Circle", "Line", "LineSegment", "Point"), make_subclass_converter
        ),
        "BitString": _convert_with(lambda bits: [bits.bytes, len(bits)], _load_bits),
        "Path": _convert_with(
            lambda path: [path.is_closed, *map(tuple, path)],
            lambda cls, is_closed, *points: cls(*points, is_closed=is_closed),
        ),
        "Polygon": _convert_with(
            lambda polygon: [*map(tuple, polygon)], lambda cls, *points: cls(*points)
        ),
        "Range": _convert_with(_dump_range, _load_asyncpg_range),
        "Record": _convert_with(_dump_record, _load_record),
    },
    "psycopg": {
        **{f"{subtype}Range": _RANGE for subtype in _SUBTYPES},
        **{f"{subtype}Multirange": _MULTIRANGE for subtype in _SUBTYPES},
    },
    "psycopg2": {
        **{
            f"{subtype}Range": _RANGE
            for subtype in ("", "Numeric", "Date", "DateTime", "DateTimeTZ")
        },
        "DictRow": _convert_with(_dump_dict_row, _load_dict_row),
        "RealDictRow": _convert_with(
            lambda row: list(row.items()), lambda cls, *items: cls(items)
        ),
    },
    # SQLAlchemy replaces the ranges of all three drivers with its own.
    "sqlalchemy": {
        "MultiRange": make_subclass_converter,
        "Range": make_record_converter,
    },
}
