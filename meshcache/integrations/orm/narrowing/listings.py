"""Tells what the result of a query shows of the rows that it depends on.

A *listing* has one row for each combination of its tables' rows, without groups or
aggregates. A row that is not in it can then change it only by entering, with two
exceptions: the rows before an offset, and those that keep an outer join from giving
NULL to a condition.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Final, NamedTuple, final

from meshcache.integrations.orm.narrowing.scopes import Known, Pinned, Scope
from meshcache.integrations.orm.sql.selects import Select, iter_names, iter_selects
from meshcache.integrations.orm.sql.trees import (
    Items,
    Name,
    Value,
    flatten,
    get_name,
    split,
)

_WORDS_OF_ONE_ROW: Final = """
    abs and any as between by case cast char coalesce concat concat_ws date date_trunc
    decimal else exists extract greatest ifnull in is least length like lower not nullif
    numeric or replace round substr substring then trim upper varchar when
"""
_OF_ONE_ROW: Final = frozenset(_WORDS_OF_ONE_ROW.split())
"""Before a parenthesis, any other word may be an aggregate, or give several rows."""


class Shown(NamedTuple):
    """Stands for the values in one column of the result."""

    position: int


def is_listing(scope: Scope) -> bool:
    """Return whether the only outermost block of a query is a listing."""
    select = scope.select
    if "group" in select.clauses or "having" in select.clauses:
        return False
    if select.is_distinct and select.has_offset:
        return False
    for result in select.results:
        last = get_name(result[-1]) if result else None
        if result[-1:] == ["*"] or (last and last.name == "*"):
            return False  # The positions of its columns are not known.
    items = [*select.results, select.clauses.get("order", [])]
    return not _list_calls(items) and not _has_outer_aggregate(scope, items)


def _list_calls(items: Items) -> list[Items]:
    """Return the arguments of the calls that may not work on one row at a time."""
    found: list[Items] = []
    for before, item in pairwise(["(", *items]):
        if item == "over":
            found.append([])
        elif type(item) is list:
            name = get_name(before)
            is_call = name is not None and (name.owner or name.name not in _OF_ONE_ROW)
            found += [item] if is_call else _list_calls(item)
    return found


def _has_outer_aggregate(scope: Scope, items: Items) -> bool:
    """Return whether a subquery has an aggregate that may belong to *scope*."""
    for select in iter_selects(items):
        inner = select.list_expressions()
        if _has_outer_aggregate(scope, inner):
            return True
        calls = _list_calls(inner)
        if any(_may_use(scope, alias, calls) for alias in scope.select.sources):
            return True
    return False


def _may_use(scope: Scope, alias: str, items: Items) -> bool:
    if alias in scope.layouts:
        return scope.list_columns(alias, items) != frozenset()
    label = alias.rpartition(".")[2]
    return any(n.owner.rpartition(".")[2] in {"", label} for n in iter_names(items))


@final
class Listing:
    """The outermost block of a query that `is_listing`.

    Attributes:
        columns: of its result; None for each expression.
        shown: those columns, as pins for what depends only on the result's rows.
        deciding: all that decides which rows it has.
        passive_results: the expressions that take no part in that.
        passive_sources: the optional ones that only add their columns to its rows.
    """

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        select = scope.select
        self.columns: Final = [
            scope.read_column(split(result, "as")[0]) for result in select.results
        ]
        self.shown: Final[Known] = {
            column: Pinned(scope.get_comparison(column), (Shown(position),))
            for position, column in enumerate(self.columns)
            if column is not None
        }
        order = select.clauses.get("order", []) if select.has_limit else []
        filters = [select.clauses.get("where", []), order]
        joins = [source.on for source in select.sources.values()]
        active = _find_named_results(select, [filters, joins])
        active |= _find_numbered_results(select, order)
        filters += [select.results[position] for position in active]
        self.deciding: Final = [*filters, *joins]
        self.passive_results: Final = [
            result for at, result in enumerate(select.results) if at not in active
        ]
        self.passive_sources: Final = self._find_passive_sources(filters)

    def _find_passive_sources(self, filters: Items) -> set[str]:
        sources = self._scope.select.sources
        passive = {alias for alias, source in sources.items() if source.is_optional}
        while True:
            joins = [each.on for alias, each in sources.items() if alias not in passive]
            used = {a for a in passive if _may_use(self._scope, a, [filters, joins])}
            if not used:
                return passive
            passive -= used

    def find_primary_key(self, alias: str) -> int | None:
        """Return the position of a source's primary key in the result."""
        primary = self._scope.layouts[alias].primary
        name = primary and Name(alias, primary.column)
        return self.columns.index(name) if name and name in self.columns else None


def _find_named_results(select: Select, items: Items) -> set[int]:
    """Return the positions of the expressions whose labels *items* may use."""
    bare = {name for owner, name in iter_names(items) if not owner}
    found = set()
    for position, result in enumerate(select.results):
        label = get_name(result[-1]) if result else None
        is_column = label is not None and len(result) == 1
        has_label = label is not None and (is_column or result[-2] == "as")
        # The database makes up other labels, so any name may be one of those.
        if (label.name in bare) if label and has_label else bool(bare):
            found.add(position)
    return found


def _find_numbered_results(select: Select, order: Items) -> set[int]:
    """Return the positions of the expressions that `ORDER BY` may name by number."""
    positions = range(len(select.results))
    found: set[int] = set()
    for term in split(order[1:], ","):
        first = next((each for each in flatten(term) if each not in ("+", "-")), None)
        if type(first) is Value:
            named = [at for at in positions if first.literal == at + 1]
            found.update(named or positions)  # A driver may insert a parameter as text.
    return found
