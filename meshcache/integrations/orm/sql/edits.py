"""Finds what an `INSERT`, `UPDATE` or `DELETE` of one table shows of its rows."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from itertools import product
from math import prod
from typing import Any, Final, NamedTuple, TypeAlias

from meshcache.integrations.orm.sql.conditions import Equality, Pins, find_pins
from meshcache.integrations.orm.sql.trees import (
    UNKNOWN,
    Items,
    Slots,
    Unreadable,
    Value,
    add_cast,
    get_name,
    parse_tree,
    read_name,
    read_value,
    require,
    split,
    split_clauses,
)

MAX_ROWS: Final = 256
"""The rows that one statement can name."""
MAX_CACHED_CHARS: Final = 8192

_ROW_IDS: Final = frozenset({"rowid", "oid", "_rowid_", "_rowid"})
"""Other names of a primary key."""
_CLAUSES: Final = frozenset({"set", "from", "where", "returning", "order", "limit"})

Row: TypeAlias = Mapping[str, object]
"""The columns whose values a statement may show."""


class Edit(NamedTuple):
    """What one statement has done to its table.

    Attributes:
        columns: those that it sets; None if it adds or removes rows.
        rows: each before and after; None where it does not exist. One that lacks some
            columns stands for all rows with the others.
    """

    columns: frozenset[str] | None
    rows: list[tuple[Row | None, Row | None]]


class _Insert(NamedTuple):
    slots: Slots
    rows: list[dict[str, Value]]
    has_arrays: bool

    def bind(self, parameters: Any) -> Edit:
        rows = self._list_elements(parameters) if self.has_arrays else self.rows
        require(len(rows) <= MAX_ROWS)
        return Edit(None, [(None, _bind_row(row, parameters)) for row in rows])

    def _list_elements(self, parameters: Any) -> list[dict[str, Value]]:
        """Return the rows of an insert that has an array for each column."""
        rows: list[dict[str, Value]] = []
        for column, array in self.rows[0].items():
            elements: Any = array._replace(exact_type=object).bind(parameters)
            require(type(elements) in {list, tuple} and len(elements) <= MAX_ROWS)
            rows += [{} for _ in elements[len(rows) :]]
            for row, element in zip(rows, elements, strict=False):
                row[column] = Value(None, element, array.exact_type)
        return rows


class _Change(NamedTuple):
    slots: Slots
    values: dict[str, Value] | None
    alternatives: list[Pins]

    def bind(self, parameters: Any) -> Edit:
        old_rows = [
            _bind_row(dict(zip(pins, values, strict=True)), parameters)
            for pins in self.alternatives
            for values in product(*pins.values())
        ]
        if self.values is None:
            return Edit(None, [(old, None) for old in old_rows])
        new = _bind_row(self.values, parameters)
        return Edit(frozenset(new), [(old, old | new) for old in old_rows])


def _bind_row(row: Mapping[str, Value], parameters: Any) -> dict[str, object]:
    return {column: value.bind(parameters) for column, value in row.items()}


def read_edit(sql: str, dialect: str, parameters: object) -> Edit:
    """Return what a statement does.

    Raises:
        Unreadable: it may do anything to its table.
    """
    parse = _parse_cached if len(sql) <= MAX_CACHED_CHARS else _parse
    plan = parse(sql, dialect)
    if plan is None or not plan.slots.fit(parameters):
        raise Unreadable
    return plan.bind(parameters)


def _parse(sql: str, dialect: str) -> _Insert | _Change | None:
    try:
        items, slots = parse_tree(sql, dialect)
        # MySQL's `IGNORE` is missing here, since it changes values that do not fit.
        match items:
            case ["insert", "into", _, list(names), *rest]:
                return _parse_insert(slots, names, rest)
            case ["insert", "or", "ignore", "into", _, list(names), *rest]:
                return _parse_insert(slots, names, rest)
            case ["update", _, "set", *_]:
                return _parse_change(slots, items[2:])
            case ["delete", "from", _, *rest]:
                return _parse_change(slots, rest)
    except Unreadable:
        pass
    return None


_parse_cached: Final = lru_cache(maxsize=512)(_parse)


def _read_targets(parts: list[Items]) -> list[str]:
    names = [get_name(part[0]) if len(part) == 1 else None for part in parts]
    columns = [each.name for each in names if each and not each.owner]
    require(len({*columns}) == len(parts) and _ROW_IDS.isdisjoint(columns))
    return columns


def _parse_insert(slots: Slots, names: Items, items: Items) -> _Insert:
    columns = _read_targets(split(names, ","))
    clauses = split_clauses(items, {"on", "returning"})
    conflict = clauses.get("on")
    require(conflict is None or conflict[-2:] == ["do", "nothing"])
    has_arrays = False
    match clauses[""]:
        case ["values", *groups]:
            rows = _read_rows(groups)
        case ["select", "*", "from", "unnest", list(arrays)]:  # Django's `bulk_create`
            rows = [[*map(_read_array, split(arrays, ","))]]
            has_arrays = True
        case ["select", *rest]:
            rows = _read_sorted_rows(rest)
        case _:
            raise Unreadable
    require(all(len(row) == len(columns) for row in rows))
    named = [dict(zip(columns, row, strict=True)) for row in rows]
    return _Insert(slots, named, has_arrays)


def _read_rows(groups: Items) -> list[list[Value]]:
    rows = []
    for part in split(groups, ","):
        require(len(part) == 1 and type(part[0]) is list)
        rows.append([read_value(each) or Value() for each in split(part[0], ",")])
    return rows


def _read_array(items: Items) -> Value:
    match items:
        case [inner, "::", *cast, ["["]] if (array := read_value([inner])) is not None:
            typed = add_cast(array, cast[0]) if len(cast) == 1 else None
            return typed or array._replace(exact_type=type(None))
    raise Unreadable


def _read_sorted_rows(items: Items) -> list[list[Value]]:
    """Read SQLAlchemy's `SELECT p0::INTEGER FROM (VALUES ...) AS imp_sen(p0, ...)`."""
    clauses = split_clauses(items, {"from", "order"})
    match clauses.get("from"):
        case [["values", *groups], "as", "imp_sen", list(names)]:
            labels = _read_targets(split(names, ","))
        case _:
            raise Unreadable
    rows = []
    for values in _read_rows(groups):
        known = dict(zip(labels, values, strict=False))
        rows.append([_read_cast(part, known) for part in split(clauses[""], ",")])
    return rows


def _read_cast(items: Items, known: Mapping[str, Value]) -> Value:
    match items:
        case [str(label), "::", cast]:
            return add_cast(known.get(label), cast) or Value()
    return Value()


def _parse_change(slots: Slots, items: Items) -> _Change:
    clauses = split_clauses(items, _CLAUSES)
    require(not clauses[""] and "from" not in clauses)
    values = None
    if "set" in clauses:
        parts = split(clauses["set"], ",")
        require(all(part[1:2] == ["="] for part in parts))
        columns = _read_targets([part[:1] for part in parts])
        assigned = (read_value(part[2:]) or Value() for part in parts)
        values = dict(zip(columns, assigned, strict=True))
    alternatives = find_pins([clauses.get("where", [])], _read_pin)
    return _Change(slots, values, _limit_rows(alternatives))


def _read_pin(equality: Equality) -> Pins:
    column = read_name(equality.left)
    values = [*map(read_value, equality.right)]
    is_shown = all(each and each != Value(literal=UNKNOWN) for each in values)
    return {column.name: tuple(values)} if column and is_shown else {}


def _limit_rows(alternatives: list[Pins]) -> list[Pins]:
    """Leave out the columns with the most values, until `MAX_ROWS` are left."""
    room = MAX_ROWS // len(alternatives)
    for pins in alternatives:
        while prod(map(len, pins.values())) > room:
            del pins[max(pins, key=lambda column: len(pins[column]))]
    return alternatives
