"""Separates the code of an SQL text from its comments, literals and quoted names.

Databases differ in what those are: `#` begins a comment only in MySQL, and comments
nest only in PostgreSQL and SQL Server.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

_LITERAL: Final = r"'[^']*(?:''[^']*)*'"
_ESCAPED_LITERAL: Final = r"'[^'\\]*(?:(?:\\.|'')[^'\\]*)*'"
_NAME: Final = r'"[^"]*(?:""[^"]*)*"'
_ESCAPED_NAME: Final = r'"[^"\\]*(?:(?:\\.|"")[^"\\]*)*"'
_BACKTICKS: Final = r"`[^`]*(?:``[^`]*)*`"
_BRACKETS: Final = r"\[[^\]]*(?:\]\][^\]]*)*\]"
_DOLLARS: Final = r"(?<![\w$])\$(?P<tag>(?:[^\W\d]\w*)?)\$.*?\$(?P=tag)\$"
_ORACLE_LITERAL: Final = (
    r"(?<![\w$])[nN]?[qQ]'(?:\[.*?\]|\(.*?\)|\{.*?\}|<.*?>|(?P<end>\S).*?(?P=end))'"
)
_COMMENT: Final = r"--[^\n]*|/\*.*?(?:\*/|\Z)"
_NESTING_COMMENT: Final = r"--[^\r\n]*|(?P<nesting>/\*)"
_MYSQL_COMMENT: Final = (
    # MySQL runs the text of `/*! ... */`, so only its marks are comments.
    r"(?:#|--(?=\s))[^\n]*|/\*M?!\d*|/\*.*?\*/|\*/(?!\*)"
)
_COMMENT_MARK: Final = re.compile(r"/\*|\*/")


def _compile(comment: str, literal: str, name: str) -> re.Pattern[str]:
    kinds = f"(?P<comment>{comment})|(?P<literal>{literal})|(?P<name>{name})"
    return re.compile(f"{kinds}|(?P<unclosed>['\"])", re.DOTALL)


_POSTGRESQL: Final = rf"(?<![\w$])[eE]{_ESCAPED_LITERAL}|{_DOLLARS}"
_MYSQL: Final = (
    _compile(_MYSQL_COMMENT, _ESCAPED_LITERAL, f"{_ESCAPED_NAME}|{_BACKTICKS}"),
    _compile(_MYSQL_COMMENT, _LITERAL, f"{_NAME}|{_BACKTICKS}"),
)
_SYNTAXES: Final = {
    "postgresql": (
        _compile(_NESTING_COMMENT, f"{_POSTGRESQL}|{_LITERAL}", _NAME),
        _compile(_NESTING_COMMENT, f"{_POSTGRESQL}|{_ESCAPED_LITERAL}", _NAME),
    ),
    "mysql": _MYSQL,
    "mariadb": _MYSQL,
    "sqlite": (_compile(_COMMENT, _LITERAL, f"{_NAME}|{_BACKTICKS}|{_BRACKETS}"),),
    "mssql": (_compile(_NESTING_COMMENT, _LITERAL, f"{_NAME}|{_BRACKETS}"),),
    "oracle": (_compile(_COMMENT, f"{_ORACLE_LITERAL}|{_LITERAL}", _NAME),),
}
"""Each database's default syntax, and the one with its other rule for backslashes."""


class Code(NamedTuple):
    """An SQL text without its comments.

    Attributes:
        text: has `'N'` for a literal and `"N"` for a quoted name, and is in lower case.
        quoted: for each N, that literal or name as it was written.
    """

    text: str
    quoted: list[str]


def extract_code(sql: str, dialect: str) -> list[Code]:
    """Return the code in *sql*; for an unknown dialect, as each known one reads it."""
    known = [_SYNTAXES[dialect]] if dialect in _SYNTAXES else {*_SYNTAXES.values()}
    found = []
    for syntaxes in known:
        for syntax in syntaxes:
            code, is_valid = _read_code(sql, syntax)
            if is_valid:
                break
        found.append(code)
    return found


def _read_code(sql: str, syntax: re.Pattern[str]) -> tuple[Code, bool]:
    """Return the code, and whether each of its quotation marks is closed."""
    parts: list[str] = []
    quoted: list[str] = []
    position, is_valid = 0, True
    while token := syntax.search(sql, position):
        parts.append(sql[position : token.start()])
        position, kind = token.end(), token.lastgroup
        if kind in {"literal", "name"}:
            mark = "'" if kind == "literal" else '"'
            parts.append(f" {mark}{len(quoted)}{mark} ")
            quoted.append(token[0])
        else:
            parts.append(" ")
            is_valid = is_valid and kind != "unclosed"
            if token.groupdict().get("nesting"):
                position = _skip_nested_comment(sql, position)
    return Code(("".join(parts) + sql[position:]).lower(), quoted), is_valid


def _skip_nested_comment(sql: str, position: int) -> int:
    depth = 1
    for mark in _COMMENT_MARK.finditer(sql, position):
        depth += 1 if mark[0] == "/*" else -1
        if not depth:
            return mark.end()
    return len(sql)
