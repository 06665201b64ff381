"""Finds what an SQL statement does, and which tables it reads or writes."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from enum import Enum, auto
from functools import lru_cache
from typing import Any, Final, NamedTuple

from meshcache.integrations.orm.sql.text import Code, extract_code

_VERBS: Final = ("insert", "update", "delete", "replace", "merge", "truncate")
_WORDS: Final = {verb: re.compile(rf"{verb}\b(?<!_{verb})") for verb in _VERBS}
_BULK_WRITE: Final = re.compile(
    r"[\s(]*(?:alter\s+table|rename\s+table|refresh|load\s+(?:data|xml)"
    r"|copy\s+[^(\s][^;]*?\bfrom)\b"
)
_BULK_WORD: Final = re.compile(r"\b(?:alter|rename|refresh|load|copy)\b")
_MAX_CACHED_CHARS: Final = 8192
_NAME: Final = r""""[^"\\]+"|`[^`]+`|\[[^\[\]]+\]|'\d+'|[\w$]+"""
_ONE_TABLE: Final = (
    r"(?P<verb>(?:insert|replace)(?=\s+into)|update|delete(?=\s+from))"
    rf"\s+(?:(?:into|from)\s+)?(?:(?:{_NAME})\s*\.\s*)*(?P<table>{_NAME})"
    r"\s*(?:\(|$|\b(?:set|where|values|default)\b)"
)
_PLAIN_COMMENT: Final = r"/\*(?!M?!)[^*]*(?<!/)\*/|--[ \t][^\r\n]*\r?\n"
_PLAIN_START: Final = re.compile(
    rf"[\s(]*(?:(?:{_PLAIN_COMMENT})[\s(]*)*(?:select\b|{_ONE_TABLE})", re.IGNORECASE
)
"""The start of most statements, which all databases read in the same way."""
_KEYWORD: Final = re.compile(r"[\s(]*(\w+)")
_INNER_WRITE: Final = re.compile(
    r"\b(?:for|key)\s+update\b"  # That locks the rows of a SELECT.
    r"|((?<![.$])\b(?:insert|replace|merge)\s+(?:into|or)\b"
    r"|(?<![.$])\b(?:update|delete)\s+[\w\"'%]"
    r"|\)\s*(?:insert|merge)\s+[\w\"])"  # SQL Server needs no INTO.
)
_RUNS_INNER: Final = re.compile(
    r"[\s(]*(?:with|begin|declare|analyze|copy|set\s+nocount"
    r"|explain\s*(?:\([^)]*)?\banaly[sz]e)\b"
)
"""The start of a statement that may run a write within it."""
_CODE_NAME: Final = re.compile(r"""(?:update|into|from)\s+'\d+'|'\d+'|"\d+"|[\w$]+""")

_QUERIES: Final = frozenset({"select", "with", "values", "table", "declare", "fetch"})
_CONTROLS: Final = frozenset(
    {"begin", "start", "savepoint", "release", "commit", "end", "set", "reset", "use"}
    | {"show", "explain", "describe", "desc", "pragma", "close", "move", "unlock"}
)
_LOCKING: Final = re.compile(
    r"\bfor\s+(?:no\s+)?(?:key\s+)?(?:update|share)\b"
    r"|\block\s+in\b|advisory_(?:xact_)?lock|\b(?:get_lock|updlock|xlock)\b"
)
_SIGNS_OF_EFFECTS: Final = "for ", "for\n", "into ", "into\n", "lock(", "lock ", "lock)"
"""A query without any of these neither locks nor writes."""
_FROM_TABLE: Final = re.compile(r"""\bfrom\s+(?:["`\[]|[\w$.]++(?!\s*\())""")
_CALL: Final = re.compile(r"""([\w$]+|"\d+")\s*\(""")
_READING_CALL: Final = re.compile(
    r"select|as|in|and|or|not|exists|values|from|cast|coalesce|count|now|version"
    r"|database|set_config|last_insert_(?:row)?id|nextval|currval|(?:current|pg)_\w+"
)
"""What is followed by a parenthesis, and is no function that may write a table."""
_SNAPSHOT: Final = re.compile("repeatable|serializable|snapshot", re.IGNORECASE)

_WORD_OR_MARK: Final = re.compile(r"""'\d+'|"\d+"|[\w$]+|[(),.;]""")
_AFTER_FROM: Final = frozenset({"where", "group", "having", "window", "order", "limit"})
_SET_OPERATORS: Final = frozenset(
    {"", "(", ")", ";", "all", "union", "except", "intersect"}
)


class Effect(Enum):
    """What a statement does to its transaction. A later one includes the earlier."""

    CONTROL = auto()
    """It gets no rows from any table."""
    READ = auto()
    LOCK = auto()
    ROLLBACK = auto()
    UNKNOWN = auto()
    """It may write, as a procedure does."""
    WRITE = auto()


class WrittenTables(NamedTuple):
    """What some SQL may write, in lower case.

    Attributes:
        verb: the first keyword of its writes; empty if they differ.
        tables: the tables; see `parse_write` for the other words among them.
    """

    verb: str
    tables: frozenset[str]

    @property
    def cascades(self) -> bool:
        """Whether it is `TRUNCATE ... CASCADE`, which follows every foreign key."""
        return "truncate" in self.tables and "cascade" in self.tables


class Statement(NamedTuple):
    """What some SQL does.

    Attributes:
        write: given if its effect is `WRITE`.
        sets_snapshot: whether it chooses a level of isolation that keeps a snapshot.
    """

    effect: Effect
    write: WrittenTables | None = None
    sets_snapshot: bool = False


PLAIN_READ: Final = Statement(Effect.READ)
"""Most statements are this very object."""


def parse_statement(sql: str, dialect: str = "") -> Statement:
    """Return what the statements in *sql* do; see `parse_write`."""
    is_short = len(sql) <= _MAX_CACHED_CHARS
    return (_classify_cached if is_short else _classify)(sql, dialect)


def _classify(sql: str, dialect: str) -> Statement:
    if (write := parse_write(sql, dialect)) is not None:
        return Statement(Effect.WRITE, write)
    if sql[:7] == "SELECT " and ";" not in sql:  # As the ORMs write it.
        lower = sql.lower()
        is_plain = not any(map(lower.__contains__, _SIGNS_OF_EFFECTS))
        if is_plain and _FROM_TABLE.search(lower, max(lower.find("from"), 0)):
            return PLAIN_READ
    texts = [
        text for code in extract_code(sql, dialect) for text in code.text.split(";")
    ]
    effect = max(map(_find_effect, texts), key=lambda each: each.value)
    is_setting = effect is Effect.CONTROL or len(texts) > 1
    sets_snapshot = is_setting and "isolation" in sql.lower() and keeps_snapshot(sql)
    return Statement(effect, None, sets_snapshot)


_classify_cached: Final = lru_cache(maxsize=512)(_classify)


def _find_effect(text: str) -> Effect:
    """Return the effect of one statement, in which `parse_write` has found no write."""
    keyword = found[1] if (found := _KEYWORD.match(text)) else "begin"
    if keyword == "rollback":
        return Effect.ROLLBACK
    if keyword in _CONTROLS:
        return Effect.CONTROL
    if keyword == "lock":
        return Effect.LOCK
    if keyword not in _QUERIES or re.search(r"\binto\b", text):
        return Effect.UNKNOWN
    calls = () if _FROM_TABLE.search(text) else _CALL.findall(text)
    if not all(name == "get_lock" or _READING_CALL.fullmatch(name) for name in calls):
        return Effect.UNKNOWN
    return Effect.LOCK if _LOCKING.search(text) else Effect.READ


def is_in_wal_mode(connection: Any) -> bool:
    """Return whether a DB-API connection to SQLite lets others write while it reads."""
    with suppress(Exception), closing(connection.cursor()) as cursor:
        cursor.execute("PRAGMA journal_mode")
        return bool(cursor.fetchone()[0] == "wal")
    return True


def keeps_snapshot(isolation: object) -> bool:
    """Return whether a level of isolation, or a text that sets it, has a snapshot."""
    return _SNAPSHOT.search(str(getattr(isolation, "name", isolation))) is not None


def parse_write(sql: str, dialect: str = "") -> WrittenTables | None:
    """Return what the statements in *sql* write, or None if none is a write.

    Unless a write plainly has one target, every name in it counts as a table.

    Args:
        sql: one statement or several.
        dialect: the database's name, as the ORMs spell it. For an unknown one, all
            that any known database would write counts.
    """
    end = sql.find(";")
    if end < 0 and sql[:7] == "SELECT ":  # As the ORMs write it.
        return None
    is_single = end in {-1, len(sql) - 1} or not _may_write(sql[end:])
    if is_single and (start := _PLAIN_START.match(sql)):
        verb, table = start.groups()
        if verb is None:
            return None
        return WrittenTables(verb.lower(), frozenset([normalize_table(table)]))
    return _parse_text(sql, dialect)


def _parse_text(sql: str, dialect: str) -> WrittenTables | None:
    if not _may_write(sql):
        return None
    writes = [
        write
        for code in extract_code(sql, dialect)
        for statement in code.text.split(";")
        if (write := _find_write(statement, code))
    ]
    if not writes:
        return None
    verbs = {write.verb for write in writes}
    tables = frozenset().union(*(write.tables for write in writes))
    return WrittenTables(verbs.pop() if len(verbs) == 1 else "", tables)


def _may_write(sql: str) -> bool:
    return _has_verb(sql) or _BULK_WORD.search(sql.lower()) is not None


def _has_verb(sql: str) -> bool:
    lower = sql.lower()
    return any(verb in lower and word.search(lower) for verb, word in _WORDS.items())


def _find_write(statement: str, code: Code) -> WrittenTables | None:
    """Return what one statement of *code* writes."""

    def read_name(name: str) -> str:
        if name[-1] not in "'\"":
            return normalize_table(name)
        number = int(name[:-1].rpartition(name[-1])[2])
        return normalize_table(code.quoted[number].strip("'"))

    if (keyword := _KEYWORD.match(statement)) is None:
        return None
    verb = keyword[1]
    if verb == "do":  # Its code is a literal, and may run the text of another.
        body = " ".join(code.quoted).lower()
        names = re.findall(r'"[^"]+"', body) + re.findall(r"[\w$]+", body)
        tables = frozenset(map(normalize_table, names))
        return WrittenTables(verb, tables) if _has_verb(body) else None
    is_inner = _RUNS_INNER.match(statement) and any(_INNER_WRITE.findall(statement))
    if verb not in _VERBS and not is_inner and not _BULK_WRITE.match(statement):
        return None
    if (start := _PLAIN_START.match(statement)) and start["table"]:
        return WrittenTables(verb, frozenset([read_name(start["table"])]))
    # SQLite also takes a literal for the name of a table.
    names = [name for name in _CODE_NAME.findall(statement) if name[0] != "'"]
    return WrittenTables(verb, frozenset(map(read_name, names)))


def parse_read(sql: str, dialect: str = "") -> frozenset[str]:
    """Return the tables and views that *sql* selects from, in lower case.

    The names of its common table expressions and table functions are among them.
    """
    is_short = len(sql) <= _MAX_CACHED_CHARS
    return (_parse_read_cached if is_short else _parse_read)(sql, dialect)


def _parse_read(sql: str, dialect: str) -> frozenset[str]:
    return frozenset().union(*map(_iter_sources, extract_code(sql, dialect)))


_parse_read_cached: Final = lru_cache(maxsize=512)(_parse_read)


def _iter_sources(code: Code) -> Iterator[str]:
    """Yield each name that stands where a query names a table."""
    words = _WORD_OR_MARK.findall(code.text)
    # For each open parenthesis: "select" in a query, and "from" in its list of tables.
    places = [""]
    is_expected = False
    for before, word, after in zip(["", *words], words, [*words[1:], ""], strict=False):
        if word == "(":
            places.append("from" if is_expected else "")
        elif word == ")":
            places = places[:-1] or [""]
            is_expected = False
        elif before != "." and (place := _find_place(places[-1], before, word, after)):
            places[-1] = place
            is_expected = place == "from"
        elif (
            is_expected and "." not in {word, after} and word not in {"only", "lateral"}
        ):
            is_quoted = word[0] in "'\""
            name = code.quoted[int(word[1:-1])].strip("'") if is_quoted else word
            yield normalize_table(name)
            is_expected = False


def _find_place(place: str, before: str, word: str, after: str) -> str:
    """Return "from" if a table follows *word*, "select" if none does, or else ""."""
    if word == "from":
        return "from" if place and before != "distinct" else ""
    if word in {"join", "straight_join", "apply"} or (word == "," and place == "from"):
        return "from"
    if word == "table" and before in _SET_OPERATORS:
        return "from"
    if word == "for":  # Not an index hint, or a period of time.
        return "select" if after in {"update", "share", "no", "key"} else ""
    is_hint = word == "with" and after in {"(", "ordinality"}
    begins_query = word in {"select", "values", "with", ";"} and not is_hint
    ends_list = word in _AFTER_FROM and place == "from" and before != "for"
    return "select" if begins_query or ends_list else ""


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
