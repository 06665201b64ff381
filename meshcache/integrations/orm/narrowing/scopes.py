"""Tells what one `SELECT` block says of its tables: their pins, columns and joins."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, Final, NamedTuple, TypeAlias, final

from meshcache.integrations.orm.narrowing.layouts import Layout, Layouts
from meshcache.integrations.orm.narrowing.values import Comparison
from meshcache.integrations.orm.sql.conditions import (
    Equality,
    Pins,
    find_pins,
    iter_equalities,
    list_conjuncts,
)
from meshcache.integrations.orm.sql.selects import Select, iter_names
from meshcache.integrations.orm.sql.trees import Items, Name, read_name, read_value


class Pinned(NamedTuple):
    """The values of which a column has one, and how it compares them if we know."""

    comparison: Comparison | None
    values: tuple[Any, ...]


Known: TypeAlias = Mapping[Name, Pinned]
"""What holds for some columns in all rows that matter, unless they are NULL."""


def _drop_schema(alias: str) -> str:
    return alias.rpartition(".")[2]


@final
class Scope:
    """One block.

    Args:
        select: the block.
        outer: what is known of the blocks around it.
        layouts: those of the database.

    Attributes:
        layouts: of the sources that can be narrowed, by their aliases.
        known: also of its own sources.
    """

    def __init__(self, select: Select, outer: Known, layouts: Layouts) -> None:
        self.select: Final = select
        self.layouts: Final[dict[str, Layout]] = {}
        for alias, source in select.sources.items():
            if source.table and (layout := layouts.tables.get(source.table.name)):
                self.layouts[alias] = layout
        self.outer: Final = outer
        own = {*map(_drop_schema, select.sources)}
        self.known: Final = {
            name: pinned
            for name, pinned in outer.items()
            if _drop_schema(name.owner) not in own
        }
        for alias in (*self.layouts, *reversed(self.layouts)):  # Joins go both ways.
            pins, *others = self.find_pins(alias, self.known)
            for column, values in () if others else pins.items():
                name = Name(alias, column)
                self.known[name] = Pinned(self.get_comparison(name), values)

    def get_table(self, alias: str) -> str:
        """Return the name of a source's table; nothing for a subquery."""
        table = self.select.sources[alias].table
        return table.name if table else ""

    def get_comparison(self, column: Name) -> Comparison | None:
        """Return how one of its columns is compared, if that can be a key."""
        layout = self.layouts.get(column.owner)
        return layout.comparisons.get(column.name) if layout else None

    def read_column(self, items: Items) -> Name | None:
        """Return the column that *items* consist of, with its owner."""
        name = read_name(items)
        if name is None or name.owner:
            return name
        owners = [a for a, each in self.layouts.items() if name.name in each.columns]
        return Name(owners[0], name.name) if len(owners) == 1 else None

    def _list_conditions(self, alias: str) -> list[Items]:
        """Return those that a row of *alias* must meet to matter."""
        joins = [
            source.on
            for other, source in self.select.sources.items()
            if other == alias or not source.is_optional
        ]
        return [self.select.clauses.get("where", []), *joins]

    def find_pins(self, alias: str, known: Known) -> list[Pins]:
        """Return alternatives, of which each row of *alias* that matters fits one."""
        read_pin = partial(self._read_pin, alias, known)
        return find_pins(self._list_conditions(alias), read_pin)

    def _read_pin(self, alias: str, known: Known, equality: Equality) -> Pins:
        column = self.read_column(equality.left)
        if column is None or column.owner != alias:
            return {}
        if (comparison := self.get_comparison(column)) is None:
            return {}
        values = tuple(map(read_value, equality.right))
        if all(values):
            return {column.name: values}
        other = None if equality.right[1:] else self.read_column(equality.right[0])
        if other is None or other.owner == alias or other not in known:
            return {}
        # The other column's collation may decide. That of a subquery's is not known.
        theirs, values = known[other]
        is_alike = comparison is (theirs or Comparison.INTEGER)
        return {column.name: values} if is_alike else {}

    def list_columns(self, alias: str, items: Items) -> frozenset[str] | None:
        """Return the columns of *alias* that *items* may use; None for every one."""
        layout = self.layouts[alias]
        label = _drop_schema(alias)
        used = set()
        for owner, name in iter_names(items):
            if owner and _drop_schema(owner) != label:
                continue
            if name in layout.columns:
                used.add(name)
            elif owner or name == label or name in layout.derived:
                return (
                    None  # It may stand for the whole row, or change with any column.
                )
        return None if used == layout.columns else frozenset(used)

    def list_used_columns(self, alias: str) -> frozenset[str] | None:
        """Return the columns of *alias* that the block may use; None for every one."""
        if any(result[-1:] == ["*"] for result in self.select.results):
            return None
        return self.list_columns(alias, self.select.list_expressions())

    def find_referenced(self) -> set[str]:
        """Return the sources whose rows matter only if another refers to them."""
        children: dict[str, str] = {}
        for alias in self.layouts:
            child = last = self._find_child(alias)
            while last in children:
                last = children[last]
            if child and last != alias:  # In a circle, one must count its new rows.
                children[alias] = child
        return {*children}

    def _find_child(self, alias: str) -> str:
        """Return a source that is joined to *alias* by a foreign key, or nothing."""
        if (primary := self.layouts[alias].primary) is None:
            return ""
        targets = {(self.get_table(alias), column) for column in ("", primary.column)}
        conjuncts = (
            conjunct
            for condition in self._list_conditions(alias)
            for conjunct in list_conjuncts(condition)
        )
        for left, right in (e for each in conjuncts for e in iter_equalities(each)):
            if right[1:] or self.read_column(left) != Name(alias, primary.column):
                continue
            key = self.read_column(right[0])
            if key is None or self.get_comparison(key) is not primary.comparison:
                continue
            if self.layouts[key.owner].parents.get(key.name) in targets:
                return key.owner
        return ""
