"""Splits an SQL text into statements and tokens, as its database does.

Databases differ in what a comment, a literal or a name is: `#` begins a comment only in
MySQL, and comments nest only in PostgreSQL and SQL Server.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Sequence
from enum import StrEnum, auto
from typing import Final, NamedTuple, TypeAlias

MYSQL: Final = frozenset({"mysql", "mariadb"})
WORD_CHARACTER: Final = r"[^\x00-#%-/:-@\[-^`{-\x7f]"
"""Matches letters, digits, `_`, `$` and every character beyond ASCII."""

_TEXT: Final = r"'[^']*+(?:''[^']*+)*'"
_ESCAPED_TEXT: Final = r"'[^'\\]*+(?:(?:\\.|'')[^'\\]*+)*'"
_NAME: Final = r'"[^"]*+(?:""[^"]*+)*"'
_ESCAPED_NAME: Final = r'"[^"\\]*+(?:(?:\\.|"")[^"\\]*+)*"'
_UNICODE_NAME: Final = rf"[uU]&{_NAME}(?:\s*(?i:uescape)\s*'.')?"
_BACKTICKS: Final = r"`[^`]*+(?:``[^`]*+)*`"
_BRACKETS: Final = r"\[[^\]]*+(?:\]\][^\]]*+)*\]"
_DOLLARS: Final = rf"\$(?P<tag>(?!\d)(?:(?!\$){WORD_CHARACTER})*)\$.*?\$(?P=tag)\$"
_ORACLE_TEXT: Final = (
    r"[nN]?[qQ]'(?:\[.*?\]|\(.*?\)|\{.*?\}|<.*?>|(?P<end>\S).*?(?P=end))'"
)
_COMMENT: Final = r"--[^\n]*|/\*.*?(?:\*/|\Z)"
_NESTING_COMMENT: Final = r"--[^\r\n]*|/\*"
_MYSQL_COMMENT: Final = (
    # MySQL runs the text of `/*! ... */`, so only its marks are comments.
    r"(?:#|--(?=\s))[^\n]*|/\*M?!\d*|/\*.*?(?:\*/|\Z)|\*/(?!\*)"
)
_COMMENT_MARK: Final = re.compile(r"/\*|\*/")
_DIGITS: Final = r"(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d+)?"
_NUMBER: Final = rf"0[xX][\da-fA-F]+|{_DIGITS}"
_MYSQL_NUMBER: Final = (
    # A name can begin with digits, as in `shop.2024_sales`.
    rf"(?<!{WORD_CHARACTER})(?<![`.])(?:\d+\.\d*|\.\d+|\d+(?=[eE][-+]?\d))"
    rf"(?:[eE][-+]?\d+)?|(?<!\.)(?:0x[\da-fA-F]+|\d+)(?!{WORD_CHARACTER})"
)
_PLACEHOLDER: Final = r"%(?:\([^()]*\))?[sbt]"
_PARAMETER: Final = (
    # A driver that inserts its parameters as text can also complete a name.
    rf"(?:{WORD_CHARACTER}*_)?{_PLACEHOLDER}(?!{WORD_CHARACTER})|\?\d*"
    rf"|(?:\$(?=\d+(?!{WORD_CHARACTER}))|(?<!:):|@@?){WORD_CHARACTER}+"
)
_MARK: Final = r"<=>|<>|[<>!]=|::|\|\||%%|\S"


class Kind(StrEnum):
    """What a token is."""

    WORD = auto()
    """A keyword, or a name without quotation marks."""
    NAME = auto()
    TEXT = auto()
    NUMBER = auto()
    PARAMETER = auto()
    """A placeholder in any driver's style, or a variable of the database."""
    MARK = auto()
    UNCLOSED = auto()
    """A quotation mark that has no partner."""


class Token(NamedTuple):
    """One token.

    Attributes:
        text: as it was written, but a name or a literal lacks its quotation marks.
        key: a word in lower case, or a mark. It is empty for the other kinds, so that
            they never equal a keyword.
    """

    kind: Kind
    text: str
    key: str = ""

    @property
    def is_name(self) -> bool:
        """Whether it can be the name of a table or a function."""
        return self.kind is Kind.WORD or self.kind is Kind.NAME


Tokens: TypeAlias = Sequence[Token]

END: Final = Token(Kind.MARK, ";", ";")
"""Stands before the first and after the last token of a statement."""

_KINDS: Final = {kind.value: kind for kind in Kind}


def _describe(comment: str, text: str, name: str, number: str = _NUMBER) -> str:
    return (
        rf"\s*+(?:(?P<comment>{comment})|(?P<text>{text})|(?P<name>{name})"
        rf"|(?P<number>{number})|(?P<parameter>{_PARAMETER})"
        rf"|(?P<word>{WORD_CHARACTER}+)|(?P<unclosed>['\"])|(?P<mark>{_MARK}))"
    )


def _describe_postgresql(text: str) -> str:
    texts = f"[eE]{_ESCAPED_TEXT}|{_DOLLARS}|{text}"
    return _describe(_NESTING_COMMENT, texts, f"{_UNICODE_NAME}|{_NAME}")


_MYSQL_SYNTAXES: Final = (
    _describe(
        _MYSQL_COMMENT, _ESCAPED_TEXT, f"{_ESCAPED_NAME}|{_BACKTICKS}", _MYSQL_NUMBER
    ),
    _describe(_MYSQL_COMMENT, _TEXT, f"{_NAME}|{_BACKTICKS}", _MYSQL_NUMBER),
)
_SYNTAXES: Final = {
    "postgresql": (_describe_postgresql(_TEXT), _describe_postgresql(_ESCAPED_TEXT)),
    "mysql": _MYSQL_SYNTAXES,
    "mariadb": _MYSQL_SYNTAXES,
    "sqlite": (_describe(_COMMENT, _TEXT, rf"{_NAME}|{_BACKTICKS}|\[[^\]]*+\]"),),
    "mssql": (_describe(_NESTING_COMMENT, _TEXT, f"{_NAME}|{_BRACKETS}"),),
    "oracle": (_describe(_COMMENT, f"{_ORACLE_TEXT}|{_TEXT}", _NAME),),
}
"""Each database's default syntax, and the one with its other rule for backslashes."""


def split_statements(sql: str, dialect: str) -> list[list[Token]]:
    """Return the statements in *sql*, without comments and semicolons.

    *dialect* is the database's name, as the ORMs spell it. For an unknown one, the
    result has the statements that each known database would find.
    """
    known = [_SYNTAXES[dialect]] if dialect in _SYNTAXES else _SYNTAXES.values()
    statements: list[list[Token]] = []
    for syntaxes in dict.fromkeys(known):
        for syntax in syntaxes:
            tokens = _list_tokens(sql, re.compile(syntax, re.DOTALL | re.ASCII))
            if all(token.kind is not Kind.UNCLOSED for token in tokens):
                break
        statements.append([])
        for token in tokens:
            if token.key == ";":
                statements.append([])
            else:
                statements[-1].append(token)
    return [*filter(None, statements)]


def _list_tokens(sql: str, syntax: re.Pattern[str]) -> list[Token]:
    tokens = []
    position = 0
    while match := syntax.match(sql, position):
        position = match.end()
        group = match.lastgroup or ""
        text = match[group]
        if group in {"word", "mark"}:
            tokens.append(Token(_KINDS[group], text, text.lower()))
        elif group == "name":
            tokens.append(Token(Kind.NAME, _unquote(text)))
        elif group == "text":
            tokens.append(Token(Kind.TEXT, _unquote(text)))
        elif group != "comment":
            tokens.append(Token(_KINDS[group], text))
        elif text == "/*":
            position = _skip_nested_comment(sql, position)
    return tokens


def _skip_nested_comment(sql: str, position: int) -> int:
    depth = 1
    for mark in _COMMENT_MARK.finditer(sql, position):
        depth += 1 if mark[0] == "/*" else -1
        if not depth:
            return mark.end()
    return len(sql)


def _unquote(text: str) -> str:
    """Return the content of a name or a literal. A literal keeps its backslashes."""
    if text[0] == "$":
        size = text.index("$", 1) + 1
        return text[size:-size]
    if text[0] in "uU":
        return _decode_unicode_name(text)
    quote = text[-1]
    return text.lstrip("eEnNqQ")[1:-1].replace(quote * 2, quote)


def _decode_unicode_name(text: str) -> str:
    escape = "\\"
    if text[-1] == "'":
        escape = text[-2]
        text = text[: text.rindex('"', 0, -2) + 1]

    def decode(match: re.Match[str]) -> str:
        return (
            escape
            if match[1] == escape
            else chr(min(int(match[1], 16), sys.maxunicode))
        )

    mark = re.escape(escape)
    pattern = rf"{mark}({mark}|[0-9a-fA-F]{{4}}|\+[0-9a-fA-F]{{6}})"
    name = re.sub(pattern, decode, _unquote(text[2:]))
    return name.encode("utf-16", "surrogatepass").decode("utf-16", "replace")


def get_token(tokens: Tokens, index: int) -> Token:
    """Return the token at *index*, or `END` if that is outside the statement."""
    return tokens[index] if 0 <= index < len(tokens) else END


def read_table(tokens: Tokens, index: int) -> tuple[str | None, int]:
    """Return the table whose name begins at *index*, and the index after the name.

    The table is None if a parameter stands for it, and empty if no name is there.
    """
    while (
        get_token(tokens, index).key == "." or get_token(tokens, index + 1).key == "."
    ):
        index += 1
    token = get_token(tokens, index)
    if token.is_name or token.kind is Kind.TEXT:  # SQLite also takes a literal.
        return normalize_table(token.text), index + 1
    if token.kind is Kind.PARAMETER:
        return ("" if token.text[0] == "@" else None), index + 1
    return "", index


def normalize_table(name: str) -> str:
    """Return a table's name in lower case, without its schema and quotation marks."""
    plain = name.rpartition(".")[2].strip('"`[]') or "."
    return plain.replace("%%", "%").lower()
