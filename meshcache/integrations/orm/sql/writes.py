"""Finds the tables that a statement writes, and what it does to their rows."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Final, final

from meshcache.integrations.orm.sql.events import ALL_ACTIONS, UPDATES, Action
from meshcache.integrations.orm.sql.reads import find_reads
from meshcache.integrations.orm.sql.tokens import (
    MYSQL,
    Tokens,
    get_token,
    normalize_table,
    read_table,
    split_statements,
)

VERBS: Final = frozenset({"insert", "update", "delete", "replace", "merge", "truncate"})
SCHEMA_VERBS: Final = frozenset({"create", "drop", "alter", "rename"})

_HAS_ONE_TARGET: Final = frozenset({"postgresql", "sqlite"})
"""The databases in which an update or a delete writes only the first table it names."""
_MYSQL_MODIFIERS: Final = frozenset(
    {"low_priority", "high_priority", "delayed", "ignore"}
)
_BEFORE_NO_VERB: Final = frozenset(
    {".", "for", "key", "on", "or", "as", "select", ",", "from", "join", "only"}
)
_BEFORE_STATEMENT: Final = frozenset({";", "begin", "then", "else", "loop", "do", ":"})
_OBJECTS: Final = frozenset(
    {"table", "view", "index", "sequence", "type", "role", "user", "statistics"}
    | {"trigger", "function", "procedure", "routine", "rule", "policy", "extension"}
    | {"schema", "database", "owned"}
)
_HAVE_NO_ROWS: Final = frozenset(
    {"", "index", "sequence", "type", "role", "user", "statistics"}
)
_RELATING: Final = frozenset({"inherit", "inherits", "attach", "rename", "cascade"})
_RELATING_PAIRS: Final = frozenset(
    {("partition", "of"), ("delete", "set"), ("update", "set"), ("level", "security")}
)


@final
@dataclass
class Writes:
    """What some SQL writes.

    Attributes:
        actions: for each table.
        is_complete: False if it may write further tables.
        changes_catalog: whether it may change how tables depend on each other.
    """

    actions: dict[str, frozenset[Action]] = field(default_factory=dict)
    is_complete: bool = True
    changes_catalog: bool = False

    def __bool__(self) -> bool:
        return bool(self.actions) or not self.is_complete or self.changes_catalog

    def add(self, tables: Iterable[str | None], actions: frozenset[Action]) -> None:
        """Note a write to some tables; None stands for one that a parameter names."""
        for table in tables:
            if table:
                self.actions[table] = actions | self.actions.get(table, frozenset())
            elif table is None:
                self.is_complete = False

    def include(self, other: Writes) -> None:
        """Add the writes of another statement."""
        for table, actions in other.actions.items():
            self.add([table], actions)
        self.is_complete &= other.is_complete
        self.changes_catalog |= other.changes_catalog


def add_statement(writes: Writes, tokens: Tokens, dialect: str) -> None:
    """Add what a statement of the application writes."""
    keys = [token.key for token in tokens]
    first = next((key for key in keys if key != "("), "")
    if first == "do" and dialect not in MYSQL:
        for token in tokens[1:]:
            add_code(writes, split_statements(token.text, dialect), dialect)
    elif first in SCHEMA_VERBS:
        _add_schema_change(writes, tokens)
    elif first == "execute":
        writes.is_complete &= dialect not in {"postgresql", *MYSQL}
    elif first == "refresh" or (first == "load" and keys[1:2] in (["data"], ["xml"])):
        writes.add(_list_names(tokens), ALL_ACTIONS)
    elif first == "copy" and keys[1:2] != ["("]:
        start = 2 if keys[1:2] == ["binary"] else 1
        targets = [read_table(tokens, start)[0]] if "from" in keys else []
        writes.add(targets, frozenset({Action.INSERT}))
    elif first in VERBS or _runs_inner_statement(first, keys):
        _add_verbs(writes, tokens, dialect)
    elif first == "select" and "into" in keys and dialect not in MYSQL:
        start = keys.index("into") + 1
        if get_token(tokens, start).key not in {"temp", "temporary"}:
            start += get_token(tokens, start).key == "unlogged"
            start += get_token(tokens, start).key == "table"
            writes.add([read_table(tokens, start)[0] or ""], ALL_ACTIONS)


def _runs_inner_statement(first: str, keys: list[str]) -> bool:
    if first == "explain":
        return "analyze" in keys or "analyse" in keys
    if first == "set":
        return keys[1:2] in (["nocount"], ["statement"])
    return first in {"with", "begin", "declare", "analyze", "copy", "if"}


def add_code(writes: Writes, statements: Iterable[Tokens], dialect: str) -> None:
    """Add what the body of a function or a trigger writes."""
    for tokens in statements:
        _add_verbs(writes, tokens, dialect)
        for index, token in enumerate(tokens):
            following = get_token(tokens, index + 1).key
            has_object = following in _OBJECTS or following in {"materialized", "or"}
            if has_object and (token.key in SCHEMA_VERBS or token.key == "refresh"):
                add_statement(writes, tokens[index:], dialect)
        writes.is_complete &= not runs_text(tokens)


def runs_text(tokens: Tokens) -> bool:
    """Return whether a statement in a function's body runs SQL that it has built."""
    return any(
        token.key == "execute"
        and get_token(tokens, index - 1).key not in {".", "grant", "revoke"}
        and get_token(tokens, index + 1).key not in {"function", "procedure"}
        for index, token in enumerate(tokens)
    )


def _list_names(tokens: Tokens) -> list[str]:
    return [normalize_table(token.text) for token in tokens if token.is_name]


# --- changes of rows -----------------------------------------------------------------


def _add_verbs(writes: Writes, tokens: Tokens, dialect: str) -> None:
    """Add the write of each verb, wherever it stands."""
    for index, token in enumerate(tokens):
        if token.key not in VERBS or not _is_verb(tokens, index):
            continue
        rest = tokens[index:]
        if token.key == "truncate":
            names = _list_names(rest[1:])
            writes.add([*names, read_table(rest, 1)[0]], ALL_ACTIONS)
            writes.is_complete &= all(each.key != "cascade" for each in rest)
        else:
            writes.add(_list_targets(rest, dialect), _list_actions(rest))


def _is_verb(tokens: Tokens, index: int) -> bool:
    before = get_token(tokens, index - 1).key
    after = get_token(tokens, index + 1)
    if before in {"for", "on"} and tokens[0].key == "set":  # `SET NOCOUNT ON UPDATE`
        return True
    if before in _BEFORE_NO_VERB or (
        tokens[index].key == "truncate" and before not in _BEFORE_STATEMENT
    ):
        return False
    if tokens[index].key == "update":
        if after.key == "set":  # It is a part of an upsert, unless that is the table.
            return before not in {"do", "then"}
        return any(token.key == "set" for token in tokens[index:])
    if tokens[index].key == "delete":
        return after.key not in {"(", ")", ",", ";"}
    return after.is_name and after.key != "from"


def _list_targets(tokens: Tokens, dialect: str) -> list[str | None]:
    """Return the tables of the write that *tokens* begin with."""
    verb = tokens[0].key
    index = 3 if get_token(tokens, 1).key == "or" else 1
    modifiers = _MYSQL_MODIFIERS if dialect in MYSQL else frozenset()
    while get_token(tokens, index).key in modifiers:
        index += 1
    index += get_token(tokens, index).key in {"into", "from"}
    if dialect == "postgresql" and get_token(tokens, index).key == "only":
        index += 1 + (get_token(tokens, index + 1).key == "(")
    table, end = read_table(tokens, index)
    following = get_token(tokens, end).key
    if (table, following) == ("top", "(") and dialect not in {*_HAS_ONE_TARGET, *MYSQL}:
        return [*_list_names(tokens)]
    if dialect in _HAS_ONE_TARGET or verb not in {"update", "delete"}:
        return [table]
    if dialect not in MYSQL and following in {"set", "where", ";"}:
        return [table, *find_reads([tokens], dialect).tables]  # It may be an alias.
    if following in {"set", "where", ";"} or not (table or following == "("):
        return [table]
    return [table, *_list_names(_list_joined(tokens[index:]))]


def _list_joined(tokens: Tokens) -> Tokens:
    """Return the tokens with the tables and aliases of a joining update or delete."""
    depth = 0
    for index, token in enumerate(tokens):
        depth += (token.key == "(") - (token.key == ")")
        is_keyword = get_token(tokens, index - 1).key not in {".", "character"}
        if token.key in {"set", "where"} and is_keyword and depth <= 0:
            return tokens[:index]
    return tokens


def _list_actions(tokens: Tokens) -> frozenset[Action]:
    verb = tokens[0].key
    if verb in {"replace", "merge"} or get_token(tokens, 2).key == "replace":
        return ALL_ACTIONS
    if verb == "delete":
        return frozenset({Action.DELETE})
    actions = {Action.INSERT} if verb == "insert" else set()
    keys = [token.key for token in tokens]
    if "update" in keys:
        sets_id = _may_set_id(tokens[keys.index("update") :])
        actions |= UPDATES if sets_id else {Action.UPDATE}
    return frozenset(actions)


def _may_set_id(tokens: Tokens) -> bool:
    depth = 0
    for index, token in enumerate(tokens):
        depth += (token.key == "(") - (token.key == ")")
        if token.key in {"where", "returning"} and depth <= 0:
            break
        is_target = get_token(tokens, index + 1).key in {"=", ",", ")"}
        if is_target and token.text.lower() in {"id", "rowid"}:
            return True
    return False


# --- changes of the schema -----------------------------------------------------------


def _add_schema_change(writes: Writes, tokens: Tokens) -> None:
    keys = [token.key for token in tokens]
    kind = next((key for key in keys if key in _OBJECTS), "")
    if keys[0] == "rename":
        kind = "table"
    if kind in _HAVE_NO_ROWS or find_temporary_table(tokens):
        return
    if kind != "table":
        is_new_namespace = keys[0] == "create" and kind in {"schema", "database"}
        writes.changes_catalog |= not is_new_namespace
        return
    writes.changes_catalog |= not (
        _RELATING.isdisjoint(keys) and _RELATING_PAIRS.isdisjoint(pairwise(keys))
    )
    if keys[0] == "create":
        writes.add([_read_created_table(tokens)], ALL_ACTIONS)
    else:
        writes.add(_list_names(tokens[2:]), ALL_ACTIONS)


def _read_created_table(tokens: Tokens) -> str | None:
    keys = [token.key for token in tokens]
    start = keys.index("table") + 1
    if keys[start : start + 3] == ["if", "not", "exists"]:
        start += 3
    return read_table(tokens, start)[0]


def find_temporary_table(tokens: Tokens) -> str | None:
    """Return the temporary table that a statement creates, if it does."""
    keys = [token.key for token in tokens[:6]]
    if keys[0] != "create" or "table" not in keys:
        return None
    is_temporary = keys[keys.index("table") - 1] in {"temp", "temporary"}
    return _read_created_table(tokens) if is_temporary else None
