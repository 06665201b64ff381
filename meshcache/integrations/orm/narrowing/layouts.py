"""The columns and keys of the tables in which a write does only what its text says."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, NamedTuple, final

from meshcache.integrations.orm.narrowing.patterns import Key
from meshcache.integrations.orm.narrowing.values import Comparison

_SYSTEM_COLUMNS: Final = frozenset(
    {"rowid", "oid", "_rowid_", "_rowid", "ctid", "xmin", "xmax", "cmin", "cmax"}
)
_COMPARISONS: Final = {each.value: each for each in Comparison}


class ColumnFact(NamedTuple):
    """One row of the queries in `dialects.COLUMN_QUERIES`.

    Attributes:
        kind: a `Comparison`; `derived` if the database changes it by itself; `opaque`
            if the table has a trigger, a rule or the like, or is a view.
        is_primary: not empty if it is the whole primary key.
        parent, parent_column: what its enforced foreign key refers to. That column is
            empty for the primary key.
    """

    table: str
    column: str
    kind: str
    is_primary: str
    parent: str
    parent_column: str


@final
@dataclass(frozen=True)
class Layout:
    """One table.

    Attributes:
        columns: those that change only if a statement sets them.
        derived: the others.
        comparisons: of the columns that can be keys.
        parents: the table and column that each foreign key refers to.
    """

    columns: frozenset[str]
    derived: frozenset[str]
    comparisons: Mapping[str, Comparison]
    primary: Key | None
    parents: Mapping[str, tuple[str, str]]


@final
@dataclass(frozen=True, eq=False)
class Layouts:
    """The tables of one database. Those that cannot be narrowed have None."""

    tables: Mapping[str, Layout | None]

    def outdates(self, earlier: Layouts) -> bool:
        """Return whether a query that was narrowed by *earlier* may be wrong now."""
        return any(
            layout is not None and self.tables.get(table, layout) != layout
            for table, layout in earlier.tables.items()
        )


@lru_cache(maxsize=16)
def build_layouts(rows: frozenset[tuple[str, ...]]) -> Layouts:
    """Return the layouts with these facts. The databases of tenants can share them."""
    facts = defaultdict[str, list[ColumnFact]](list)
    for row in rows:
        fact = ColumnFact(*map(str.lower, row))
        facts[fact.table].append(fact)
    return Layouts({table: _build_layout(own) for table, own in facts.items()})


def _build_layout(facts: Collection[ColumnFact]) -> Layout | None:
    names = {each.column for each in facts}
    # Tables count by their names, so a column is there twice if two of them differ.
    if len(names) < len(facts) or any(each.kind == "opaque" for each in facts):
        return None
    if any("'" in name or '"' in name for name in names):  # See `Pattern.name`.
        return None
    columns = frozenset(each.column for each in facts if each.kind != "derived")
    comparisons = {
        each.column: _COMPARISONS[each.kind]
        for each in facts
        if each.kind in _COMPARISONS
    }
    keys = [each.column for each in facts if each.is_primary]
    has_key = len(keys) == 1 and keys[0] in comparisons
    return Layout(
        columns,
        (_SYSTEM_COLUMNS | names) - columns,
        comparisons,
        Key(keys[0], comparisons[keys[0]]) if has_key else None,
        {
            each.column: (each.parent, each.parent_column)
            for each in facts
            if each.parent
        },
    )
