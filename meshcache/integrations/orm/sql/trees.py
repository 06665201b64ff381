"""Nests the tokens of one statement by its parentheses, and reads its names and values.

`selects` and `edits` build on that. Unlike `reads` and `writes`, they need not take all
SQL: they raise `Unreadable`, and the statement then counts for its whole tables.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any, Final, NamedTuple, TypeAlias, final
from uuid import UUID

from meshcache.integrations.orm.sql.tokens import (
    MYSQL,
    WORD_CHARACTER,
    Kind,
    Token,
    Tokens,
    get_token,
    split_statements,
)

MAX_CHARS: Final = 32_768
MAX_DEPTH: Final = 32

UNKNOWN: Final = object()
"""Stands for a value that the statement does not show."""

_WORD: Final = re.compile(WORD_CHARACTER)
_INTEGER: Final = re.compile(r"[0-9]{1,19}")
_NAMED: Final = re.compile(r"%\((.+)\)[sbt]|:([A-Za-z_]\w*)")
_NUMBERED: Final = re.compile(r"\$([1-9][0-9]{0,5})")
_CONSTANTS: Final = {"null": None, "true": True, "false": False}
_CASTS: Final[dict[str, type]] = {
    **dict.fromkeys(("smallint", "int", "integer", "bigint"), int),
    **dict.fromkeys(("text", "varchar"), str),
    "boolean": bool,
    "uuid": UUID,
}
"""Those that keep a value of this type as it is. One with a length would cut it."""

Items: TypeAlias = list[Any]
"""Each is a `Name`, a `Value`, a nested list, or the text of a bare word or a mark."""


class Unreadable(Exception):
    """A statement is not plain enough to tell its rows."""


def require(condition: object) -> None:
    """Raise `Unreadable` unless *condition* holds."""
    if not condition:
        raise Unreadable


class Name(NamedTuple):
    """A column or a table, in lower case. *owner* is what precedes its last dot."""

    owner: str
    name: str


class Value(NamedTuple):
    """A literal, or the parameter with the position or name *slot*.

    Attributes:
        exact_type: its cast may change a value of any other type.
    """

    slot: int | str | None = None
    literal: object = UNKNOWN
    exact_type: type = object

    def bind(self, parameters: Any) -> object:
        """Return the value, given parameters that its `Tree` fits."""
        value = self.literal if self.slot is None else parameters[self.slot]
        return value if value is None or isinstance(value, self.exact_type) else UNKNOWN


class Slots(NamedTuple):
    """The parameters that a statement takes."""

    size: int
    names: frozenset[str]

    def fit(self, parameters: object) -> bool:
        """Return whether the driver assigns *parameters* as we do.

        It may also fill in a placeholder that stands in a literal or a comment.
        """
        if isinstance(parameters, Mapping):
            return not self.size and self.names <= parameters.keys()
        if parameters is None:
            parameters = ()
        is_sequence = isinstance(parameters, list | tuple)
        return is_sequence and not self.names and len(parameters) == self.size  # type: ignore[arg-type]


class Tree(NamedTuple):
    """One statement."""

    items: Items
    slots: Slots


def parse_tree(sql: str, dialect: str) -> Tree:
    """Return the statement in *sql*.

    Raises:
        Unreadable: there are several, or it is too large.
    """
    require(len(sql) <= MAX_CHARS)
    # In MySQL, the session decides whether those quotation marks hold a name or a text,
    # and the server's version whether it runs such a comment.
    require(dialect not in MYSQL or not any(m in sql for m in ('"', "/*!", "/*M!")))
    statements = split_statements(sql, dialect)
    require(len(statements) == 1)
    return _Builder(statements[0], dialect).build()


@final
class _Builder:
    def __init__(self, tokens: Tokens, dialect: str) -> None:
        self._tokens = tokens
        self._dialect = dialect
        self._index = 0
        self._count = 0
        self._highest = 0
        self._names: set[str] = set()

    def build(self) -> Tree:
        groups: list[Items] = [[]]
        while self._index < len(self._tokens):
            token = self._tokens[self._index]
            self._index += 1
            if token.key in {"(", "["}:
                groups.append([] if token.key == "(" else ["["])
                groups[-2].append(groups[-1])
                require(len(groups) <= MAX_DEPTH)
            elif token.key in {")", "]"}:
                groups.pop()
                require(groups)
            else:
                groups[-1].append(self._read_item(token))
        require(len(groups) == 1 and not (self._count and self._highest))
        size = self._count or self._highest
        return Tree(groups[0], Slots(size, frozenset(self._names)))

    def _read_item(self, token: Token) -> object:
        if token.is_name:
            return self._read_name(token)
        if token.kind is Kind.PARAMETER:
            return self._read_parameter(token.text)
        if token.kind is Kind.NUMBER:
            is_integer = _INTEGER.fullmatch(token.text)
            return Value(literal=int(token.text) if is_integer else UNKNOWN)
        if token.kind is Kind.TEXT:  # The session or the driver may change these two.
            is_plain = "\\" not in token.text and "%" not in token.text
            return Value(literal=token.text if is_plain else UNKNOWN)
        require(token.kind is Kind.MARK and token.key != ".")
        return token.key

    def _read_name(self, token: Token) -> Name | str:
        parts = [token.text.lower()]
        while get_token(self._tokens, self._index).key == ".":
            part = get_token(self._tokens, self._index + 1)
            require(part.is_name or part.key == "*")
            parts.append(part.text.lower())
            self._index += 2
        require(not any("." in part or "%" in part for part in parts))
        if len(parts) == 1 and token.kind is Kind.WORD:
            return token.key
        return Name(".".join(parts[:-1]), parts[-1])

    def _read_parameter(self, text: str) -> Value:
        if text in {"%s", "%b", "%t"} or (
            text == "?" and self._dialect != "postgresql"
        ):
            self._count += 1
            return Value(self._count - 1)
        if self._dialect == "postgresql" and (numbered := _NUMBERED.fullmatch(text)):
            self._highest = max(self._highest, int(numbered[1]))
            return Value(int(numbered[1]) - 1)
        named = _NAMED.fullmatch(text)
        if named is None or (named[2] and self._dialect != "sqlite"):
            raise Unreadable
        name = named[1] or named[2]
        self._names.add(name)
        return Value(name)


def split(items: Items, *separators: str) -> list[Items]:
    """Return the parts between some bare words or marks."""
    parts: list[Items] = [[]]
    for item in items:
        if item in separators:
            parts.append([])
        else:
            parts[-1].append(item)
    return parts


def split_clauses(items: Items, words: Collection[str]) -> dict[str, Items]:
    """Return what follows each of *words*. That before the first has the key "".

    Raises:
        Unreadable: one of them occurs twice.
    """
    clauses: dict[str, Items] = {"": []}
    word = ""
    for item in items:
        if type(item) is str and item in words:
            require(item not in clauses)
            word = item
            clauses[word] = []
        else:
            clauses[word].append(item)
    return clauses


def unwrap(items: Items) -> Items:
    """Return *items* without the parentheses around all of them."""
    while len(items) == 1 and type(items[0]) is list:
        items = items[0]
    return items


def flatten(items: Items) -> Iterator[Any]:
    """Yield the items in all parentheses."""
    for item in items:
        if type(item) is list:
            yield from flatten(item)
        else:
            yield item


def get_name(item: object) -> Name | None:
    """Return the name that an item may be. A keyword counts as one."""
    if type(item) is str:
        return Name("", item) if _WORD.match(item) else None
    return item if type(item) is Name else None


def read_name(items: Items) -> Name | None:
    """Return the name that *items* consist of, if they do."""
    items = unwrap(items)
    return get_name(items[0]) if len(items) == 1 and not read_value(items) else None


def read_value(items: Items) -> Value | None:
    """Return the value that *items* consist of, if they do."""
    match unwrap(items):
        case [Value() as value]:
            return value
        case [str(word)] if word in _CONSTANTS:
            return Value(literal=_CONSTANTS[word])
        case [inner, "::", str(cast)] if cast in _CASTS:
            return add_cast(read_value([inner]), cast)
    return None


def add_cast(value: Value | None, cast: object) -> Value | None:
    """Return *value* as the type *cast*; None if that may always change it."""
    exact_type = _CASTS.get(cast) if type(cast) is str else None
    if value is None or exact_type is None:
        return None
    is_compatible = value.exact_type in {object, exact_type}
    return value._replace(exact_type=exact_type) if is_compatible else None
