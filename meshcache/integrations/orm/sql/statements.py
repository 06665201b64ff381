"""Finds what an SQL text does to its transaction, and which tables it reads or writes.

Every statement of the application passes through here. So the forms that the ORMs write
are recognized without the lexer, and the results for short texts are cached.
"""

from __future__ import annotations

import re
import sys
from contextlib import closing, suppress
from enum import Enum, auto
from functools import lru_cache
from typing import Any, Final, NamedTuple

from meshcache.integrations.orm.sql.events import (
    UPDATES,
    Action,
    list_call_events,
    list_write_events,
)
from meshcache.integrations.orm.sql.keywords import is_built_in
from meshcache.integrations.orm.sql.reads import Reads, find_calls, find_reads
from meshcache.integrations.orm.sql.tokens import (
    MYSQL,
    WORD_CHARACTER,
    Kind,
    Token,
    Tokens,
    get_token,
    normalize_table,
    split_statements,
)
from meshcache.integrations.orm.sql.writes import (
    SCHEMA_VERBS,
    Writes,
    add_statement,
    find_temporary_table,
    runs_text,
)

__all__ = [
    "PLAIN_READ",
    "Boundary",
    "Effect",
    "Statement",
    "WrittenTables",
    "is_in_wal_mode",
    "keeps_snapshot",
    "normalize_table",
    "parse_read",
    "parse_reads",
    "parse_statement",
    "render_sql",
]

_MAX_CACHED_CHARS: Final = 8192
_MAX_PLAIN_CALLS: Final = 32
_NAME: Final = rf'"[^"\\]+"|`[^`]+`|{WORD_CHARACTER}+'
_PLAIN_WRITE: Final = re.compile(
    r"\s*(?P<verb>insert(?=\s+into\s)|update|delete(?=\s+from\s))\s+(?:into\s+|from\s+)?"
    rf"(?!only\b)(?:(?:{_NAME})\.)*(?P<table>{_NAME})"
    r"(?:\s*\(|\s+(?:set|where|values)\b|$)",
    re.ASCII,
)
_FROM_TABLE: Final = re.compile(r"""from\s+(?:["`\[]|[\w$.]+(?![\w$.]|\s*\())""")
_FURTHER_STATEMENT: Final = re.compile(
    r";[\s(;]*(?:[-/#]|(?:abort|alter|analyze|begin|call|commit|copy|create|declare"
    r"|delete|do|drop|end|exec|execute|explain|if|insert|load|lock|merge|prepare|refresh"
    r"|release|rename|replace|rollback|savepoint|select|set|start|table|truncate|update"
    r"|values|with)\b)"
)
"""A semicolon before any other word is in a literal, or begins nothing that counts."""
_UPSERT: Final = re.compile(r"update\b")
_ID_TARGET: Final = re.compile(r"""id(?<![a-z_]id)["`\]]?\s*[=,)]|rowid""")
_REVERSED_CALL: Final = re.compile(rf"\(\s*+({WORD_CHARACTER}+|[\"`]|/\*)")
"""Matches in the reversed text, where the search for a parenthesis is fast."""
_SIGNS_OF_EFFECTS: Final = [
    *(re.compile(rf'{word}[\s()/"-]') for word in ("for", "into", "lock")),
    *map(re.compile, ("_lock_", "set_config")),
]
"""A query without any of these neither locks nor writes. One pattern is slower."""

_QUERIES: Final = frozenset({"select", "with", "values", "table", "declare", "fetch"})
_CONTROLS: Final = frozenset(
    {"begin", "start", "savepoint", "release", "commit", "end", "set", "reset", "use"}
    | {"show", "explain", "describe", "desc", "pragma", "close", "move", "unlock"}
)
_AFTER_END: Final = frozenset({";", "work", "transaction", "and"})
_COMMITTING_IN_MYSQL: Final = SCHEMA_VERBS | {"truncate", "lock", "grant", "revoke"}
_LOCKING: Final = re.compile(
    r"\bfor (?:no )?(?:key )?(?:update|share)\b"
    r"|\block in\b|advisory_(?:xact_)?lock|\b(?:get_lock|updlock|xlock)\b"
)
_SNAPSHOT: Final = re.compile("repeatable|serializable|snapshot", re.IGNORECASE)


class Effect(Enum):
    """What a statement does to its transaction. A later one includes the earlier."""

    CONTROL = auto()
    """It gets no rows from any table."""
    READ = auto()
    LOCK = auto()
    TABLE_LOCK = auto()
    ROLLBACK = auto()
    UNKNOWN = auto()
    """It may write, as a procedure does."""
    WRITE = auto()


class Boundary(Enum):
    """How a statement begins or ends a transaction."""

    BEGIN = auto()
    EITHER = auto()
    """It may begin or commit one, as SQLite's savepoints and MySQL's autocommit do."""
    SNAPSHOT = auto()
    """It takes the transaction's snapshot, without any query."""
    IMPORT = auto()
    """It gives the transaction the snapshot of another."""
    COMMIT = auto()
    ROLLBACK = auto()


class WrittenTables(NamedTuple):
    """What some SQL may write, in lower case.

    Attributes:
        verb: the first keyword of its writes; empty if they differ.
        tables: if it has several targets, some other names may be among them.
        events: by which it may reach further tables; see `events`.
        is_complete: False if it may write any table, whatever the catalog says.
        changes_catalog: whether it may change how tables depend on each other.
    """

    verb: str
    tables: frozenset[str]
    events: frozenset[str] = frozenset()
    is_complete: bool = True
    changes_catalog: bool = False

    @property
    def reaches_all(self) -> bool:
        """Whether it counts for all tables."""
        return self.changes_catalog or not self.is_complete


class Statement(NamedTuple):
    """What some SQL does.

    Attributes:
        write: given if its effect is `WRITE`.
        sets_snapshot: whether it chooses a level of isolation that keeps a snapshot.
        calls: given if it is no write, but calls functions that may write.
        boundaries: in their order.
        temporary: the temporary tables that it creates.
    """

    effect: Effect
    write: WrittenTables | None = None
    sets_snapshot: bool = False
    calls: WrittenTables | None = None
    boundaries: tuple[Boundary, ...] = ()
    temporary: tuple[str, ...] = ()


PLAIN_READ: Final = Statement(Effect.READ)
"""Most statements are this very object."""


def parse_statement(sql: str, dialect: str = "") -> Statement:
    """Return what the statements in *sql* do; see `split_statements`."""
    is_short = len(sql) <= _MAX_CACHED_CHARS
    return (_classify_cached if is_short else _classify)(sql, dialect)


def _classify(sql: str, dialect: str) -> Statement:
    plain = _classify_plain(sql.lower())
    return plain or _classify_tokens(split_statements(sql, dialect), dialect)


_classify_cached: Final = lru_cache(maxsize=512)(_classify)


def _classify_plain(lower: str) -> Statement | None:
    """Return what a statement does if it has a form that the ORMs write."""
    if _FURTHER_STATEMENT.search(lower):
        return None
    if lower.startswith("select "):
        return _classify_plain_query(lower)
    start = _PLAIN_WRITE.match(lower)
    if start is None or (calls := _find_plain_calls(lower[start.end() :])) is None:
        return None
    verb = start["verb"]
    rest = lower[start.end() :]
    actions = {Action(verb)}
    if verb == "insert" and (upsert := _UPSERT.search(rest)):
        actions.add(Action.UPDATE)
        rest = rest[upsert.end() :]
    if Action.UPDATE in actions and _ID_TARGET.search(_strip_condition(rest)):
        actions |= UPDATES
    table = normalize_table(start["table"])
    events = list_write_events(table, frozenset(actions)) | list_call_events(calls)
    return Statement(Effect.WRITE, WrittenTables(verb, frozenset({table}), events))


def _classify_plain_query(lower: str) -> Statement | None:
    if any(sign.search(lower) for sign in _SIGNS_OF_EFFECTS):
        return None
    calls = _find_plain_calls(lower)
    if calls is None or (calls and ("'" in lower or not _FROM_TABLE.search(lower))):
        return None
    called = WrittenTables("select", frozenset(), list_call_events(calls))
    return Statement(Effect.READ, calls=called) if calls else PLAIN_READ


def _strip_condition(assignments: str) -> str:
    """Return the text before an update's `WHERE`, or all if that is not plain."""
    before = assignments.partition(" where ")[0]
    is_plain = "select" not in before and not any(each in before for each in "'$/-#")
    return before if is_plain else assignments


def _find_plain_calls(lower: str) -> set[str] | None:
    """Return the words before its parentheses that may be calls; None if unsure."""
    names = {name[::-1] for name in {*_REVERSED_CALL.findall(lower[::-1])}}
    calls = {name for name in names if not is_built_in(name)}
    is_plain = len(calls) <= _MAX_PLAIN_CALLS and calls.isdisjoint({'"', "`", "*/"})
    return calls if is_plain else None


def _classify_tokens(statements: list[list[Token]], dialect: str) -> Statement:
    writes = Writes()
    verbs = set()
    effect = Effect.CONTROL
    calls: set[str] = set()
    for tokens in statements:
        own = Writes()
        add_statement(own, tokens, dialect)
        if own:
            verbs.add(_find_keyword(tokens))
            writes.include(own)
        called = _list_routines(tokens, dialect)
        calls |= called
        effect = max(effect, _find_effect(tokens, called, dialect), key=_get_rank)
    boundaries = [
        each for tokens in statements for each in _list_boundaries(tokens, dialect)
    ]
    statement = Statement(
        effect,
        sets_snapshot=any(map(_sets_snapshot, statements)),
        boundaries=tuple(boundaries),
        temporary=tuple(filter(None, map(find_temporary_table, statements))),
    )
    events = list_call_events(calls)
    if not writes:
        verb = "select" if effect is Effect.READ else "call"
        called_only = WrittenTables(verb, frozenset(), events) if events else None
        statement = statement._replace(calls=called_only)
        return PLAIN_READ if statement == PLAIN_READ else statement
    write = WrittenTables(
        verbs.pop() if len(verbs) == 1 else "",
        frozenset(writes.actions),
        events.union(*(list_write_events(*each) for each in writes.actions.items())),
        writes.is_complete,
        writes.changes_catalog,
    )
    return statement._replace(effect=Effect.WRITE, write=write)


def _get_rank(effect: Effect) -> int:
    return effect.value


def _find_keyword(tokens: Tokens) -> str:
    return next((token.key for token in tokens if token.key != "("), "")


def _list_routines(tokens: Tokens, dialect: str) -> set[str]:
    """Return what a statement calls, apart from the database's own functions."""
    keyword = _find_keyword(tokens)
    if keyword in {"pragma", "prepare", "grant", "revoke", "comment"}:
        return set()
    if keyword in SCHEMA_VERBS and all(token.key != "select" for token in tokens):
        return set()
    calls = set().union(*map(find_calls, _open_block(tokens, dialect)))
    return {name for name in calls if not is_built_in(name)}


def _open_block(tokens: Tokens, dialect: str) -> list[Tokens]:
    """Return the statements in a `DO` block, or else the statement itself."""
    if tokens[0].key != "do" or dialect in MYSQL:
        return [tokens]
    bodies = [token.text for token in tokens if token.kind is Kind.TEXT]
    return [each for body in bodies for each in split_statements(body, dialect)]


def _find_effect(tokens: Tokens, calls: set[str], dialect: str) -> Effect:
    """Return the effect of one statement, apart from the writes that it shows."""
    keyword = _find_keyword(tokens)
    if keyword in {"rollback", "abort"}:
        return Effect.ROLLBACK
    if keyword in _CONTROLS:
        return Effect.CONTROL
    if keyword == "lock":
        return Effect.TABLE_LOCK
    keys = [token.key for token in tokens]
    if keyword not in _QUERIES or "into" in keys:
        return Effect.UNKNOWN
    if calls and find_reads([tokens], dialect).tables <= calls:
        return Effect.UNKNOWN  # A query without any table is run for its effect.
    return Effect.LOCK if _LOCKING.search(" ".join(keys)) else Effect.READ


def _list_boundaries(tokens: Tokens, dialect: str) -> list[Boundary]:
    keys = [token.key for token in tokens[:12]]
    first = keys[0]
    second = get_token(tokens, 1).key
    is_mysql = dialect in MYSQL
    is_savepoint = first in {"savepoint", "release"} and dialect == "sqlite"
    sets_mode = first == "set" and any("autocommit" in t.text.lower() for t in tokens)
    if is_savepoint or (sets_mode and is_mysql):
        return [Boundary.EITHER]
    if keys[:3] == ["set", "transaction", "snapshot"]:
        return [Boundary.IMPORT]
    if dialect not in {"postgresql", "sqlite", *MYSQL}:  # `BEGIN` opens a block there.
        return []
    if (first, second) == ("start", "transaction") or (
        first == "begin" and second != "not"
    ):
        commit = [Boundary.COMMIT] if is_mysql else []
        snapshot = [Boundary.SNAPSHOT] if "consistent" in keys else []
        return [*commit, Boundary.BEGIN, *snapshot]
    return _list_ends(keys, is_mysql=is_mysql)


def _list_ends(keys: list[str], *, is_mysql: bool) -> list[Boundary]:
    first = keys[0]
    second = keys[1] if keys[1:] else ";"
    chain = [Boundary.BEGIN] if "chain" in keys and "no" not in keys else []
    if first == "commit" or (first == "end" and not is_mysql and second in _AFTER_END):
        return [Boundary.COMMIT, *chain]
    if first in {"rollback", "abort"} and "to" not in keys:
        return [Boundary.ROLLBACK, *chain]
    is_committing = (
        is_mysql and first in _COMMITTING_IN_MYSQL and "temporary" not in keys
    )
    return [Boundary.COMMIT] if is_committing else []


def _sets_snapshot(tokens: Tokens) -> bool:
    is_setting = tokens[0].key in {"set", "begin", "start"} or any(
        token.key == "set_config" for token in tokens
    )
    text = " ".join(token.text for token in tokens).lower() if is_setting else ""
    return "isolation" in text and keeps_snapshot(text)


def is_in_wal_mode(connection: Any) -> bool:
    """Return whether a DB-API connection to SQLite lets others write while it reads."""
    with suppress(Exception), closing(connection.cursor()) as cursor:
        cursor.execute("PRAGMA journal_mode")
        return bool(cursor.fetchone()[0] == "wal")
    return True


def keeps_snapshot(isolation: object) -> bool:
    """Return whether a level of isolation, or a text that sets it, has a snapshot."""
    return _SNAPSHOT.search(str(getattr(isolation, "name", isolation))) is not None


def parse_read(sql: str, dialect: str = "") -> frozenset[str]:
    """Return the tables that the statements in *sql* read."""
    return parse_reads(sql, dialect).tables


def parse_reads(sql: str, dialect: str = "") -> Reads:
    """Return what the statements in *sql* read."""
    is_short = len(sql) <= _MAX_CACHED_CHARS
    return (_parse_reads_cached if is_short else _parse_reads)(sql, dialect)


def _parse_reads(sql: str, dialect: str) -> Reads:
    statements: list[Tokens] = []
    is_hidden = False
    for tokens in split_statements(sql, dialect):
        inner = _open_block(tokens, dialect)
        statements += inner
        is_hidden |= tokens[0].key in {"do", "execute"} and any(map(runs_text, inner))
    reads = find_reads(statements, dialect)
    return reads._replace(is_complete=False) if is_hidden else reads


_parse_reads_cached: Final = lru_cache(maxsize=512)(_parse_reads)


def render_sql(sql: Any, cursor: Any) -> str:
    """Return the text of a query in any form that the driver's *cursor* accepts."""
    if isinstance(sql, bytes | bytearray):  # From `execute_values` or `mogrify`.
        return sql.decode(errors="replace")
    if hasattr(sql, "as_string"):  # From `psycopg.sql` or `psycopg2.sql`.
        return str(sql.as_string(cursor))
    render = getattr(sys.modules.get("psycopg.sql"), "as_string", None)
    is_template = hasattr(sql, "interpolations")  # A t-string of Python 3.14.
    return str(render(sql, cursor) if render and is_template else sql)
