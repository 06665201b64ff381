"""Finds the tables that a statement reads, and the functions that it calls."""

from __future__ import annotations

from collections.abc import Iterable
from enum import Enum, auto
from typing import Final, NamedTuple, final

from meshcache.integrations.orm.sql.tokens import (
    Kind,
    Tokens,
    get_token,
    normalize_table,
    read_table,
)

_BEFORE_TABLE_QUERY: Final = frozenset(
    {";", "(", ")", "all", "distinct", "union", "except", "intersect", "as", "for"}
)
_AFTER_TABLES: Final = frozenset({"where", "having", "limit", "into", "returning"})
_VERBS: Final = frozenset({"update", "delete", "perform"})
_BEFORE_NO_CALL: Final = frozenset({"into", "as", "table", "references", "::"})


class Reads(NamedTuple):
    """What some SQL reads, in lower case.

    Attributes:
        tables: also views, common table expressions and table functions.
        calls: each name before a parenthesis, so also some keywords.
        is_complete: False if it may read further tables.
    """

    tables: frozenset[str] = frozenset()
    calls: frozenset[str] = frozenset()
    is_complete: bool = True


class _Place(Enum):
    """Where a token is, within its pair of parentheses."""

    EXPRESSION = auto()
    """`FROM` means something else here, as in `extract(day FROM sold)`."""
    QUERY = auto()
    TABLES = auto()


def find_reads(statements: Iterable[Tokens], dialect: str) -> Reads:
    """Return what the statements read. The targets of their writes do not count."""
    tables: set[str | None] = set()
    calls: set[str] = set()
    for tokens in statements:
        tables |= _Scanner(tokens, dialect).find_tables()
        calls |= find_calls(tokens)
        if any(token.kind is Kind.UNCLOSED for token in tokens):
            tables.add(None)
    return Reads(frozenset(filter(None, tables)), frozenset(calls), None not in tables)


def find_calls(tokens: Tokens) -> set[str]:
    """Return the names of the functions and procedures that a statement may call."""
    calls = set()
    for index, token in enumerate(tokens):
        if token.key == "(" and (name := get_token(tokens, index - 1)).is_name:
            if get_token(tokens, index - 2).key not in _BEFORE_NO_CALL:
                calls.add(normalize_table(name.text))
        elif token.key == "call" and get_token(tokens, index + 1).key != "from":
            calls.add(read_table(tokens, index + 1)[0] or "")
    return calls - {""}


@final
class _Scanner:
    """Reads one statement.

    Many keywords are valid names. So a word counts as a name wherever a table must
    follow, and a list of tables ends only at words that no table's alias can have.
    """

    def __init__(self, tokens: Tokens, dialect: str) -> None:
        self._tokens = tokens
        self._dialect = dialect
        self._index = 0
        self._places = [_Place.EXPRESSION]
        self._tables: set[str | None] = set()

    def find_tables(self) -> set[str | None]:
        """Return the tables; None stands for one that a parameter names."""
        while self._index < len(self._tokens):
            key = self._peek(0)
            has_table = False
            if key in {"(", "["}:
                self._places.append(_Place.EXPRESSION)
            elif key in {")", "]"}:
                self._places[max(len(self._places) - 1, 1) :] = []
            elif key and (self._peek(-1) != "." or key == ","):
                has_table = self._follow_keyword(key)
            self._index += 1
            if has_table:
                self._read_source()
        return self._tables

    def _peek(self, offset: int) -> str:
        return get_token(self._tokens, self._index + offset).key

    def _follow_keyword(self, key: str) -> bool:
        """Note the place that begins at a keyword; return whether a table follows."""
        if self._peek(-1) == "as" and key not in {"select", "table"} and key != ",":
            return False  # It is a label.
        if self._begins_tables(key):
            self._places[-1] = _Place.TABLES
            return self._peek(-1) != "delete" or self._index > 1
        is_verb = key in _VERBS and self._places[-1] is _Place.EXPRESSION
        if key == "select" or is_verb or self._ends_tables(key):
            self._places[-1] = _Place.QUERY
        return self._precedes_one_table(key)

    def _begins_tables(self, key: str) -> bool:
        place = self._places[-1]
        if key == "from":
            compares = self._peek(-1) == "distinct" and self._peek(-2) in {"is", "not"}
            is_label = self._peek(1) == "from"
            return place is not _Place.EXPRESSION and not compares and not is_label
        if key == "join":
            return self._peek(1) != "from"
        if key == "using":
            is_merge = self._tokens[0].key == "merge"
            return is_merge or (place is _Place.TABLES and self._peek(1) != "(")
        if key == "apply":
            return self._peek(-1) in {"cross", "outer"}
        return key in {",", "straight_join"} and place is _Place.TABLES

    def _ends_tables(self, key: str) -> bool:
        if self._places[-1] is not _Place.TABLES:
            return False
        if key in {"group", "order"}:  # An index hint has `FOR ORDER BY`.
            return self._peek(1) == "by" and self._peek(-1) != "for"
        if key in {"update", "share"}:
            return self._peek(-1) in {"for", "key", "do"}
        return key in _AFTER_TABLES or (key == "window" and self._peek(2) == "as")

    def _precedes_one_table(self, key: str) -> bool:
        if key == "table":
            is_query = self._peek(-1) in _BEFORE_TABLE_QUERY
            is_inserted = self._tokens[0].key in {"insert", "replace"}
            return (is_query or is_inserted) and self._peek(1) != "from"
        if key == "in":
            return self._dialect == "sqlite" and self._peek(1) != "("
        is_first = self._index == 0 and self._peek(1) != "("
        return is_first and key in {"copy", "handler"} and not self._copies_in()

    def _copies_in(self) -> bool:
        return any(token.key == "from" for token in self._tokens)

    def _read_source(self) -> None:
        """Read up to the end of a table's name, or to the start of a subquery."""
        while True:
            key = self._peek(0)
            if key == "(":
                self._places.append(_Place.TABLES)
                self._index += 1
                if self._is_at_subquery():
                    self._places[-1] = _Place.EXPRESSION
                    return
            elif key == "{":  # ODBC's `{ OJ a LEFT JOIN b ON ... }`
                self._index += 2
            elif self._is_at_modifier():
                self._index += 1
            else:
                table, self._index = read_table(self._tokens, self._index)
                self._tables.add(table)
                return

    def _is_at_subquery(self) -> bool:
        if self._peek(0) == "values":
            return self._peek(1) in {"(", "row"}
        return self._peek(0) in {"select", "with", "table"}

    def _is_at_modifier(self) -> bool:
        if self._peek(0) not in {"only", "lateral"}:
            return False
        is_reserved = self._dialect == "postgresql"
        return is_reserved or self._peek(1) == "("
