"""Finds which rows and columns of its tables can change the result of a query."""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import Final, NamedTuple, final

from meshcache.integrations.orm.narrowing.layouts import Layout, Layouts
from meshcache.integrations.orm.narrowing.listings import Listing, is_listing
from meshcache.integrations.orm.narrowing.scopes import Known, Scope
from meshcache.integrations.orm.sql.conditions import Pins
from meshcache.integrations.orm.sql.edits import MAX_CACHED_CHARS
from meshcache.integrations.orm.sql.selects import Select, iter_selects, read_selects
from meshcache.integrations.orm.sql.trees import Items, Slots, Unreadable, parse_tree


class Access(NamedTuple):
    """Some rows of a table that a query depends on.

    Attributes:
        pins: each value is a `Value` or a `Shown`.
        columns, deciding, is_referenced: see `Pattern`.
        position: that of the rows' primary key in the result, if only those matter.
        is_in_each_row: whether each row of the result has one of them.
    """

    table: str
    layout: Layout
    pins: Pins
    columns: frozenset[str] | None
    deciding: frozenset[str] | None
    is_referenced: bool
    position: int | None = None
    is_in_each_row: bool = False


class Plan(NamedTuple):
    """What a query depends on.

    Attributes:
        tables: all that it names.
        whole: those for which *accesses* are not complete.
    """

    slots: Slots
    accesses: list[Access]
    tables: set[str]
    whole: set[str]


def plan_query(sql: str, dialect: str, layouts: Layouts) -> Plan | None:
    """Return what a query depends on; None if we cannot tell."""
    plan = _plan_cached if len(sql) <= MAX_CACHED_CHARS else _plan
    return plan(sql, dialect, layouts)


def _plan(sql: str, dialect: str, layouts: Layouts) -> Plan | None:
    try:
        tree = parse_tree(sql, dialect)
        blocks = read_selects(tree.items)
    except Unreadable:
        return None
    planner = _Planner(Plan(tree.slots, [], set(), set()), dialect, layouts)
    planner.add_query(blocks)
    return planner.plan


_plan_cached: Final = lru_cache(maxsize=512)(_plan)


@final
class _Planner:
    def __init__(self, plan: Plan, dialect: str, layouts: Layouts) -> None:
        self.plan: Final = plan
        self._dialect = dialect
        self._layouts = layouts

    def add_query(self, blocks: Items) -> None:
        if len(blocks) == 1 and type(blocks[0]) is Select:
            scope = self._open_scope(blocks[0], {})
            if is_listing(scope):
                self._add_listing(scope, Listing(scope))
                return
        self._add_blocks(blocks, {})

    def _open_scope(self, select: Select, outer: Known) -> Scope:
        scope = Scope(select, outer, self._layouts)
        for alias, source in select.sources.items():
            if source.table is None:
                continue
            self.plan.tables.add(source.table.name)
            # Only PostgreSQL's catalog has the tables of all schemas.
            is_elsewhere = source.table.owner and self._dialect != "postgresql"
            if is_elsewhere or alias not in scope.layouts:
                self.plan.whole.add(source.table.name)
        return scope

    def _add_blocks(self, items: Items, outer: Known) -> None:
        """Add blocks whose rows the result does not show."""
        for select in iter_selects(items):
            scope = self._open_scope(select, outer)
            for alias, access in _iter_accesses(scope):
                self._add(access, scope.find_pins(alias, scope.known))
            self._add_blocks(select.results, scope.known)
            self._add_clauses(scope)

    def _add_clauses(self, scope: Scope) -> None:
        """Add the subqueries in all but a block's results."""
        for source in scope.select.sources.values():
            self._add_blocks(source.inner, scope.outer)
            self._add_blocks(source.on, scope.known)
        self._add_blocks([*scope.select.clauses.values()], scope.known)

    def _add_listing(self, scope: Scope, listing: Listing) -> None:
        with_shown = {**listing.shown, **scope.known}
        for alias, access in _iter_accesses(scope):
            is_passive = alias in listing.passive_sources
            is_optional = scope.select.sources[alias].is_optional
            position = listing.find_primary_key(alias)
            deciding = scope.list_columns(alias, listing.deciding)
            pins = scope.find_pins(alias, scope.known)
            shown = access._replace(is_in_each_row=not is_optional and not pins[1:])
            if position is not None:
                shown = shown._replace(position=position, deciding=deciding)
            self._add(shown, scope.find_pins(alias, with_shown) if is_passive else pins)
            hides_rows = scope.select.has_offset or (is_optional and not is_passive)
            if hides_rows and (position is not None or is_passive):
                self._add(access._replace(columns=deciding, deciding=deciding), pins)
        for result in scope.select.results:
            is_passive = any(result is each for each in listing.passive_results)
            self._add_blocks(result, with_shown if is_passive else scope.known)
        self._add_clauses(scope)

    def _add(self, access: Access, alternatives: list[Pins]) -> None:
        self.plan.accesses.extend(access._replace(pins=pins) for pins in alternatives)


def _iter_accesses(scope: Scope) -> Iterator[tuple[str, Access]]:
    """Yield each source that can be narrowed, with an access to all its rows."""
    referenced = scope.find_referenced()
    for alias, layout in scope.layouts.items():
        columns = scope.list_used_columns(alias)
        table = scope.get_table(alias)
        yield alias, Access(table, layout, {}, columns, columns, alias in referenced)
