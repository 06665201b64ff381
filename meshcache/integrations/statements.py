"""Finds the tables that an SQL statement writes, and the ORM code that issued it."""

from __future__ import annotations

import inspect
import re
from itertools import dropwhile, takewhile
from traceback import walk_stack
from typing import Final, NamedTuple

__all__ = ["Write", "list_callers", "normalize_table", "parse_write"]

_NAME: Final = r'"[^"]+"|`[^`]+`|\[[^\]]+\]|[\w$]+'
_START: Final = re.compile(r"(?:\s|--[^\n]*|/\*.*?\*/)*+(\w+)", re.DOTALL)
_VERBS: Final = frozenset(
    {"insert", "update", "delete", "replace", "merge", "truncate"}
)
_ONE_TABLE: Final = re.compile(
    rf"(?:insert\s+into|update|delete\s+from)\s+(?:(?:{_NAME})\.)*({_NAME})"
    r"\s*(?:\(|$|\b(?:set|where|values|default)\b)"
)
_NESTED_WRITE: Final = re.compile(r"[()]\s*(?:insert|update|delete|merge)\b")


class Write(NamedTuple):
    """A statement's first keyword and the tables it may write, in lower case."""

    verb: str
    tables: frozenset[str]


def parse_write(sql: str) -> Write | None:
    """Return what *sql* writes, or None if it is not a write.

    Unless the statement plainly has one target, every name in it counts as a table.
    """
    start = _START.match(sql)
    verb = start[1].lower() if start else ""
    if start is None or (verb not in _VERBS and verb != "with"):
        return None
    text = sql[start.start(1) :].lower().rstrip("; \n")
    if verb == "with" and not _NESTED_WRITE.search(text):
        return None
    target = None if ";" in text else _ONE_TABLE.match(text)
    if target:
        return Write(verb, frozenset({normalize_table(target[1])}))
    # A quotation mark inside a string literal must not hide the names after it.
    names = {*re.findall(_NAME, text), *re.findall(r"[\w$]+", text)}
    return Write(verb, frozenset(map(normalize_table, names)))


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
