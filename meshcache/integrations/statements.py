"""Finds the tables that an SQL statement writes, and the ORM code that issued it."""

from __future__ import annotations

import inspect
import re
import sys
from itertools import dropwhile, takewhile
from traceback import walk_stack
from typing import Any, Final, NamedTuple

__all__ = ["Write", "list_callers", "normalize_table", "parse_write", "render_sql"]

_NAME: Final = r'"[^"]+"|`[^`]+`|\[[^\[\]]+\]|[\w$]+'
# Before 3.11.5, Python can lose its position after a group with a possessive `*+`.
_START: Final = re.compile(
    r"(?>(?:\s|--[^\n]*\n|/\*.*?\*/)*)(\w+|--|/\*|\*/)", re.DOTALL
)
"""Finds the first keyword, or else a comment that is nested or does not end."""
_VERBS: Final = frozenset(
    {"insert", "update", "delete", "replace", "merge", "truncate"}
)
_ONE_TABLE: Final = re.compile(
    rf"(?:insert\s+into|update|delete\s+from)\s+(?:(?:{_NAME})\.)*({_NAME})"
    r"\s*(?:\(|$|\b(?:set|where|values|default)\b)"
)
_NESTED_WRITE: Final = re.compile(
    r"(?:[()\n]|\*/)[ \t]*(?:insert|update|delete|merge)\b", re.IGNORECASE
)
_ANY_WRITE: Final = re.compile(rf"\b(?:{'|'.join(sorted(_VERBS))})\s", re.IGNORECASE)
_INNER_WRITES: Final = {
    "with": _NESTED_WRITE,
    **dict.fromkeys(("do", "explain", "--", "/*", "*/"), _ANY_WRITE),
}
"""How to find a write within a statement that begins in another way."""


class Write(NamedTuple):
    """What some SQL may write, in lower case.

    Attributes:
        verb: the first keyword of its writes; empty if they differ.
        tables: the tables.
    """

    verb: str
    tables: frozenset[str]


def parse_write(sql: str) -> Write | None:
    """Return what the statements in *sql* write, or None if none is a write.

    Databases differ in how they quote text, so any semicolon may begin a statement.
    Unless each write plainly has one target, every name in *sql* counts as a table.
    """
    verbs, tables, searched = set(), set(), set()
    is_plain = True
    for statement in f"{sql}\n".split(";"):
        if (start := _START.match(statement)) is None:
            continue
        verb = start[1].lower()
        if verb in _VERBS:
            verbs.add(verb)
            if target := _ONE_TABLE.match(statement[start.start(1) :].lower()):
                tables.add(target[1])
            else:
                is_plain = False
        elif verb in _INNER_WRITES and verb not in searched:
            searched.add(verb)
            if _INNER_WRITES[verb].search(sql):
                verbs.add(verb)
                is_plain = False
    if not verbs:
        return None
    if not is_plain:
        # A quotation mark inside a string literal must not hide the names after it.
        tables.update(re.findall(_NAME, sql), re.findall(r"[\w$]+", sql))
    verb = verbs.pop() if len(verbs) == 1 else ""
    return Write(verb, frozenset(map(normalize_table, tables)))


def render_sql(sql: Any, cursor: Any) -> str:
    """Return the text of a query in any form that the driver's *cursor* accepts."""
    if isinstance(sql, bytes | bytearray):  # From `execute_values` or `mogrify`.
        return sql.decode(errors="replace")
    if hasattr(sql, "as_string"):  # From `psycopg.sql` or `psycopg2.sql`.
        return str(sql.as_string(cursor))
    render = getattr(sys.modules.get("psycopg.sql"), "as_string", None)
    is_template = hasattr(sql, "interpolations")  # A t-string of Python 3.14.
    return str(render(sql, cursor) if render and is_template else sql)


def normalize_table(name: str) -> str:
    """Return a table name in lower case, without its schema and quotation marks."""
    return name.rpartition(".")[2].strip('"`[]').lower()


def list_callers(package: str) -> list[str]:
    """Return the innermost unbroken run of calls within *package*, innermost first.

    Neither ORM marks the statements for which it also sends row events, so the hooks
    recognise them by their callers. A statement that is not recognised invalidates the
    whole function: a renamed ORM internal costs hits, not correctness. Leading
    underscores are dropped, since they differ between releases.
    """
    calls = (
        (frame.f_globals.get("__name__", "").startswith(package), frame.f_code.co_name)
        for frame, _ in walk_stack(inspect.currentframe())
    )
    inside = takewhile(lambda call: call[0], dropwhile(lambda call: not call[0], calls))
    return [name.lstrip("_") for _, name in inside]
