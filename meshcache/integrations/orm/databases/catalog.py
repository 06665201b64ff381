"""How the tables of one database depend on each other.

A query of a view reads the tables behind it. A write to one table changes others by a
cascade, a trigger or a rule. The catalog follows both from the side of the query: it
returns every table and every event (`sql.events`) that can change the query's rows.

Tables count by their names, so those of several schemas become one.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final, NamedTuple, TypeAlias, final

from meshcache.integrations.orm.sql.events import (
    ALL_ACTIONS,
    ANY_CALL,
    ANY_WRITE,
    Action,
    fold_digits,
    name_call,
    name_event,
)
from meshcache.integrations.orm.sql.reads import Reads

MAX_SOURCES: Final = 256
"""A query with more depends on every write, since a result can have only 1,024 tags."""

_TRIGGER: Final = " (trigger)"
_RUN_TEXT: Final = frozenset(
    {"crosstab", "crosstab2", "crosstab3", "crosstab4", "connectby", "ts_stat"}
    | {"query_to_xml", "table_to_xml", "schema_to_xml", "database_to_xml"}
)
"""PostgreSQL's own functions that take a query or a table's name as text."""

Edges: TypeAlias = defaultdict[str, set[str]]


def name_trigger(name: str) -> str:
    """Return the name of a trigger's code, which no statement can call."""
    return name + _TRIGGER


def _make_edges() -> Edges:
    return defaultdict(set)


class Sources(NamedTuple):
    """What can change the rows of a query.

    Attributes:
        names: tables and events.
        unclear: the views and functions in it whose reads are not known.
    """

    names: frozenset[str]
    unclear: frozenset[str] = frozenset()


@final
@dataclass(eq=False)
class Catalog:
    """The dependencies in one database. It does not change once it is in use.

    Attributes:
        reads: for a view, a function or a table with policies, the tables and functions
            that a read of it reads.
        parts: for each table, its partitions and the tables that inherit from it.
        causes: for each event, those that lead to it by a cascade or by code.
        aliases: for each event, the same action on a view or a parent of its table.
        unclear_reads: the views and functions that may read any table.
        unclear_writes: the events that may write any table.
        is_replica: whether the server gets its rows from another.
    """

    reads: Edges = field(default_factory=_make_edges)
    parts: Edges = field(default_factory=_make_edges)
    causes: Edges = field(default_factory=_make_edges)
    aliases: Edges = field(default_factory=_make_edges)
    unclear_reads: set[str] = field(default_factory=set)
    unclear_writes: set[str] = field(default_factory=set)
    is_replica: bool = False

    def differs_from(self, other: Catalog) -> bool:
        """Return whether a query may have other sources in *other*."""
        return vars(self) | {"is_replica": None} != vars(other) | {"is_replica": None}

    def list_unclear_triggers(self) -> list[str]:
        """Return the names of the triggers' code that may write any table."""
        triggers = {each for each in self.causes if each.endswith(_TRIGGER)}
        reached = _follow([self.causes], self.unclear_writes)
        return sorted(each.removesuffix(_TRIGGER) for each in triggers & reached)

    def find_sources(self, reads: Reads) -> Sources:
        """Return what can change the rows that a statement *reads*."""
        return _find_sources(self, reads)

    def list_all_sources(self) -> frozenset[str]:
        """Return the events of which every change of any table has one."""
        written = [each for each in self.causes if not _is_code(each)]
        causes = _follow([self.causes], [*written, *self.unclear_writes])
        calls = [each for each in causes if each.endswith("()")]
        return frozenset([ANY_WRITE, *([ANY_CALL] if calls[MAX_SOURCES:] else calls)])

    def list_events(self, tables: Collection[str]) -> set[str]:
        """Return the events that can change *tables* without naming one of them."""
        own = {*map(fold_digits, tables)}
        parts = _follow([self.parts], own) - own
        direct = {event for table in own | parts for event in _list_actions(table)}
        unclear = self.unclear_writes if tables else set()
        reached = _follow([self.causes, self.aliases], direct | unclear)
        # A table's own action counts if it can come back to other rows of the table.
        caused = {cause for each in reached for cause in self.causes.get(each, ())}
        events = {
            each for each in (reached - direct) | caused if not each.endswith(_TRIGGER)
        }
        parts |= {part for table in own for part in self.parts.get(table, ())}
        return _merge_actions(events.union(*map(_list_actions, parts)))


@lru_cache(maxsize=1024)
def _find_sources(catalog: Catalog, reads: Reads) -> Sources:
    reached = _follow([catalog.reads], [*reads.tables, *map(name_call, reads.calls)])
    tables = frozenset(each for each in reached if not _is_code(each))
    unclear = reached & (catalog.unclear_reads | {*map(name_call, _RUN_TEXT)})
    names = tables | catalog.list_events(tables)
    if unclear or not reads.is_complete or len(names) > MAX_SOURCES:
        names = reads.tables | catalog.list_all_sources()
    return Sources(names, frozenset(unclear))


def _is_code(name: str) -> bool:
    return name.endswith(("()", _TRIGGER))


def _list_actions(table: str) -> set[str]:
    return {name_event(table, action) for action in ALL_ACTIONS}


def _follow(graphs: list[Mapping[str, set[str]]], starts: Iterable[str]) -> set[str]:
    """Return *starts* and all that their edges lead to."""
    found = {*starts}
    waiting = [*found]
    while waiting:
        name = waiting.pop()
        new = {each for graph in graphs for each in graph.get(name, ())} - found
        found |= new
        waiting += new
    return found


def _merge_actions(events: set[str]) -> set[str]:
    """Return *events* with one name for each table of which all actions count."""
    suffix = name_event("", Action.DELETE)
    for event in [each for each in events if each.endswith(suffix)]:
        table = event.removesuffix(suffix)
        if (actions := _list_actions(table)) <= events:
            events = (events - actions) | {name_event(table)}
    return events
