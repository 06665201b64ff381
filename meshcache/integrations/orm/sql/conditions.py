"""Finds the columns that a condition *pins*: it limits them to some listed values."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import product
from typing import Any, Final, NamedTuple, TypeAlias

from meshcache.integrations.orm.sql.trees import Items, split, unwrap

MAX_ALTERNATIVES: Final = 256

Pins: TypeAlias = dict[str, tuple[Any, ...]]
"""Some columns, each with the values of which it has one."""

_HIDE_PRECEDENCE: Final = "case", "xor", "||", "[", "select", "values"
"""Beside these, an `AND` may not join parts that must both hold."""


class Equality(NamedTuple):
    """Says that *left* equals one of *right*."""

    left: Items
    right: list[Items]


def list_conjuncts(condition: Items) -> list[Items]:
    """Return parts of a condition which all hold if it does."""
    items = unwrap(condition)
    if any(word in items for word in _HIDE_PRECEDENCE):
        return []
    if "or" in items or "and" not in items:
        return [items]
    if items.count("between") > 1 and _has_nested_range(items):
        return []
    found = []
    is_upper_bound = False
    for part in split(items, "and"):
        if not is_upper_bound and "between" not in part:
            found += list_conjuncts(part)
        is_upper_bound = "between" in part
    return found


def _has_nested_range(items: Items) -> bool:
    return any(part.count("between") > 1 for part in split(items, "and"))


def iter_equalities(conjunct: Items) -> Iterator[Equality]:
    """Yield the ways to read a conjunct as `=` or `IN`. Its sides may be anything."""
    match conjunct:
        case [left, "in", list(listed)]:
            yield Equality([left], split(listed, ","))
        case _ if conjunct.count("=") == 1:
            left, right = split(conjunct, "=")
            yield Equality(left, [right])
            yield Equality(right, [left])


def find_pins(
    conditions: Sequence[Items], read_pin: Callable[[Equality], Pins]
) -> list[Pins]:
    """Return alternatives, of which each row that meets all *conditions* fits one.

    *read_pin* returns what one equality says of the row, which may be nothing.
    """
    found: list[Pins] = [{}]
    for conjunct in (each for own in conditions for each in list_conjuncts(own)):
        more = _find_own_pins(conjunct, read_pin)
        if len(found) * len(more) <= MAX_ALTERNATIVES:
            found = [new | old for old, new in product(found, more)]
    return found


def _find_own_pins(conjunct: Items, read_pin: Callable[[Equality], Pins]) -> list[Pins]:
    if "or" not in conjunct:
        return [next(filter(None, map(read_pin, iter_equalities(conjunct))), {})]
    parts = split(conjunct, "or")
    found = [pins for part in parts for pins in find_pins([part], read_pin)]
    return found if all(found) else [{}]
