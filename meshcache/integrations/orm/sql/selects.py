"""Reads a query into its `SELECT` blocks, each with its clauses and its tables."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple, final

from meshcache.integrations.orm.sql.trees import (
    Items,
    Name,
    Value,
    flatten,
    get_name,
    require,
    split,
    split_clauses,
)

_LIMITS: Final = "limit", "offset", "fetch"
_CLAUSES: Final = frozenset({"from", "where", "group", "having", "order", *_LIMITS})
_IN_LIMITS: Final = frozenset(
    {",", "-", "::", "integer", "bigint", "all", "first", "next", "row", "rows", "only"}
)
_REFUSED: Final = frozenset(
    {"table", "window", "for", "into", "lock", "against", "match", "procedure"}
)
"""With these, a query may depend on rows that do not meet its conditions."""
_JOIN_WORDS: Final = "inner", "left", "outer", "cross"
_REFUSED_JOINS: Final = "right", "full", "natural", "using", "lateral", "straight_join"


class Source(NamedTuple):
    """A table or a subquery after `FROM` or `JOIN`.

    Attributes:
        table: None for a subquery, which is in *inner*.
        is_optional: whether it follows `LEFT JOIN`.
    """

    table: Name | None
    inner: Items
    is_optional: bool
    on: Items


@final
class Select:
    """One `SELECT`. Each subquery is a `Select` among the items of its clauses.

    Attributes:
        results: its expressions, each with its label.
        sources: by the names that qualify their columns.
        clauses: all others.
    """

    def __init__(self, items: Items) -> None:
        self.clauses: Final = split_clauses(items, _CLAUSES)
        results = self.clauses.pop("")
        self.is_distinct: Final = results[:1] == ["distinct"]
        self.results: Final = split(results[self.is_distinct :], ",")
        self.sources: Final[dict[str, Source]] = {}
        if "from" in self.clauses:
            self._add_sources(self.clauses.pop("from"))
        for word in _LIMITS:  # It may be a column's name, and have cut a condition.
            limit = flatten(self.clauses.get(word, []))
            require(all(type(each) is Value or each in _IN_LIMITS for each in limit))

    @property
    def has_limit(self) -> bool:
        """Whether its order decides which rows it returns."""
        return any(word in self.clauses for word in _LIMITS)

    @property
    def has_offset(self) -> bool:
        """Whether it may skip its first rows."""
        return "offset" in self.clauses or "," in self.clauses.get("limit", ())

    def _add_sources(self, items: Items) -> None:
        require(not any(word in items for word in _REFUSED_JOINS))
        is_optional = False
        for part in split(items, "join", ","):
            next_join = []
            while part and part[-1] in _JOIN_WORDS:
                next_join.append(part.pop())
            clauses = split_clauses(part, {"on"})
            require("on" in clauses or not is_optional)
            self._add_source(
                clauses[""], clauses.get("on", []), is_optional=is_optional
            )
            is_optional = "left" in next_join

    def _add_source(self, head: Items, on: Items, *, is_optional: bool) -> None:
        head = [item for item in head if item != "as"]
        require(head and not head[2:] and head[0] != "only")
        label = get_name(head[-1])
        table = get_name(head[0])
        inner = head[0] if type(head[0]) is list else []
        require(table or (inner and all(type(e) is Select for e in flatten(inner))))
        alias = ".".join(filter(None, label or ()))
        require(alias and alias not in self.sources)
        self.sources[alias] = Source(table, inner, is_optional, on)

    def list_expressions(self) -> Items:
        """Return all of it but the names of its tables."""
        joins = [[each.inner, each.on] for each in self.sources.values()]
        return [*self.results, *joins, *self.clauses.values()]


def read_selects(items: Items) -> Items:
    """Return *items* with a `Select` for each block, and without `UNION` and the like.

    Raises:
        Unreadable: a block has a form that is not followed here.
    """
    require(items[:1] != ["with"])
    found: Items = []
    for item in items:
        require(type(item) is not str or item not in _REFUSED)
        require(type(item) is list or found[-1:] != ["in"])  # SQLite has `IN tea`.
        found.append(read_selects(item) if type(item) is list else item)
    if "select" not in found:
        return found
    blocks: Items = []
    for part in split(found, "union", "intersect", "except"):
        block = part[1:] if part[:1] in (["all"], ["distinct"]) else part
        require("select" not in block[1:])
        blocks.append(Select(block[1:]) if block[:1] == ["select"] else block)
    return blocks


def iter_selects(items: Items) -> Iterator[Select]:
    """Yield the outermost blocks in *items*."""
    return (item for item in flatten(items) if type(item) is Select)


def iter_names(items: Items) -> Iterator[Name]:
    """Yield all that may name a column, also in subqueries."""
    for item in flatten(items):
        if type(item) is Select:
            yield from iter_names(item.list_expressions())
        elif (name := get_name(item)) is not None:
            yield name
