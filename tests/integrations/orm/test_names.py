"""The tables that we find in generated SQL are those that its database finds."""

from __future__ import annotations

import re
import sqlite3
from collections import Counter
from contextlib import closing, suppress
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshcache.integrations.orm.sql.statements import (
    normalize_table,
    parse_reads,
    parse_statement,
)

NAMES = [
    *("apply", "values", "only", "lateral", "window", "update", "delete", "insert"),
    *("set", "rows", "replace", "merge", "call", "execute", "share", "key", "perform"),
    *("copy", "handler", "truncate", "temp", "ignore", "quick", "of", "do", "by", "no"),
    *(
        "tea",
        "thé",
        "茶",
        "a\N{NO-BREAK SPACE}b",
        "☕",
        "a$b",
        "2024_sales",
        "1e",
        "$a",
    ),
    *("green tea", 'a"b', "a`b", "a'b", "a;b", "a--b", "a/*b", "from", "select"),
]
SOURCES = (
    "{table}",
    "{table}",
    "{table} {alias}",
    "{table} AS {alias}",
    "ONLY {table}",
    "ONLY ( {table} )",
    "( {table} )",
    "( {query} ) {alias}",
    "LATERAL ( {query} ) {alias}",
    "( VALUES ( 1 ) , ( 2 ) ) {alias}",
    "{table} USE INDEX FOR ORDER BY ( )",
    "{source} , {source}",
    "{source} JOIN {source} ON {condition}",
    "{source} JOIN {source} ON {condition} , {source}",
    "( {source} CROSS JOIN {source} )",
    "{source} STRAIGHT_JOIN {source}",
    "{table} JOIN {table} USING ( n ) , {source}",
    "{{ OJ {table} LEFT OUTER JOIN {table} ON {condition} }}",
)
VALUES = (
    "1",
    "100.",
    "1.e2",
    ".5",
    "'from tea'",
    "'it''s'",
    "replace( 'a' , 'b' , 'c' )",
    "( SELECT count(*) FROM {source} )",
)
CONDITIONS = (
    "random() IS NOT NULL",
    "rand() IS NOT NULL",
    "{value} IS NOT NULL",
    "{value} IS NOT NULL",
    "random() IS DISTINCT FROM random()",
    "now()::timestamp with time zone IS NOT NULL",
    "extract( day FROM now() ) > 0",
    "ARRAY[ 1 , 2 ] IS NOT NULL",
    "2 IN {table}",
    "EXISTS ( {query} )",
)
QUERIES = (
    "SELECT {value} FROM {source}",
    "SELECT {value} FROM {source}",
    "SELECT {value} AS {alias} FROM {source} WHERE {condition}",
    "SELECT 1 AS from FROM {source}",
    "SELECT 1 AS distinct FROM {source}",
    "SELECT count(*) FROM {source} ORDER BY 1 , 1 LIMIT 5",
    "SELECT 1 FROM {source} WINDOW w AS ( ) , v AS ( )",
    "SELECT 1 FROM {source} UNION ALL SELECT 2 FROM {source}",
    "TABLE {table}",
    "WITH c AS ( {query} ) SELECT 1 FROM c , {source}",
)
WRITES = (
    "INSERT INTO {table} VALUES ( 1 )",
    "INSERT INTO {table} ( n ) SELECT 1 FROM {source}",
    "INSERT OR REPLACE INTO {table} VALUES ( 1 )",
    "INSERT IGNORE {table} SET n = 1",
    "REPLACE INTO {table} VALUES ( 1 )",
    "UPDATE {table} SET n = 1",
    "UPDATE {table} AS {alias} SET n = 1 WHERE {condition}",
    "UPDATE ONLY {table} SET n = 1",
    "UPDATE ONLY ( {table} ) SET n = 1",
    "UPDATE OR IGNORE {table} SET n = 1",
    "UPDATE LOW_PRIORITY {table} x , {table} y SET y.n = 1",
    "UPDATE {table} SET n = 1 FROM {source}",
    "DELETE FROM {table}",
    "DELETE FROM {table} WHERE {condition}",
    "DELETE FROM {table} USING {source}",
    "DELETE y FROM {table} x JOIN {table} y",
    "WITH c AS ( {query} ) DELETE FROM {table}",
    "WITH c AS ( DELETE FROM {table} RETURNING 1 ) UPDATE {table} SET n = 1",
    "MERGE INTO {table} USING {source} ON true WHEN MATCHED THEN DELETE",
)
GAPS = " ", " ", " ", " ", "\n", "\t", "/**/", " /* from tea; */ ", " -- it's\n"
QUOTES = {"sqlite": ['""', "``", "[]", "''"], "postgresql": ['""'], "mysql": ["``"]}
SCHEMAS = {"sqlite": "main", "postgresql": "names", "mysql": "names"}
KNOWN = {*map(normalize_table, NAMES)}


def quote(name, marks):
    return marks[0] + name.replace(marks[1], marks[1] * 2) + marks[1]


class Grammar:
    """Writes statements in a mixture of dialects. A database refuses many of them."""

    def __init__(self, dialect, seed):
        self._dialect = dialect
        self._random = Random(seed)
        self._depth = 0
        self.tables = set()

    def write(self, forms):
        shallow = [form for form in forms if not re.search("{(query|source)}", form)]
        form = self._random.choice(shallow if self._depth > 2 and shallow else forms)
        self._depth += 1
        words = [word.format_map(self) for word in form.split(" ")]
        self._depth -= 1
        return "".join(word + self._random.choice(GAPS) for word in words).rstrip(" ")

    def __getitem__(self, part):
        if part == "table":
            return self._write_table()
        if part == "alias":
            return f"x{self._random.randrange(10**6)}"
        forms = {"source": SOURCES, "value": VALUES, "condition": CONDITIONS}
        return self.write(forms.get(part, QUERIES))

    def _write_table(self):
        random = self._random
        name = random.choice(NAMES)
        self.tables.add(normalize_table(name))
        spellings = [quote(name, random.choice(QUOTES[self._dialect]))]
        if not re.search("[ \"`';/-]", name):
            spellings += [name] * 3
        if self._dialect == "postgresql":
            spellings.append('U&"' + "".join(f"\\{ord(c):04x}" for c in name) + '"')
        schema = random.choice(["", "", "", f"{SCHEMAS[self._dialect]}."])
        return schema + random.choice(spellings)


def compare(dialect, ask, count):
    """*ask* returns the tables that a statement reads and writes; None if invalid."""
    valid = Counter()
    for seed in range(count):
        grammar = Grammar(dialect, seed)
        forms = WRITES if seed % 3 == 0 else QUERIES
        sql = grammar.write(forms)
        if (answer := ask(sql)) is None:
            continue
        valid[forms] += 1
        read, written = ({*map(normalize_table, each)} & KNOWN for each in answer)
        reads = parse_reads(sql, dialect)
        write = parse_statement(sql, dialect).write
        targets = write.tables if write else set()

        assert reads.is_complete, sql
        assert (forms is WRITES) == (write is not None), sql
        assert written <= targets, sql
        assert read <= reads.tables | targets, sql
        assert reads.tables & KNOWN <= grammar.tables | {"only", "lateral"}, sql
    assert min(valid[WRITES], valid[QUERIES]) > count / 30


SIZES = [1500, pytest.param(30_000, marks=pytest.mark.release)]


@pytest.mark.parametrize("count", SIZES)
def test_we_find_the_tables_that_sqlite_s_authorizer_reports(count):
    writes = {sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE}
    read = set()
    written = set()

    def note(action, table, *_):
        if action == sqlite3.SQLITE_READ:
            read.add(table)
        elif action in writes:
            written.add(table)
        return sqlite3.SQLITE_OK

    def ask(sql):
        read.clear()
        written.clear()
        with suppress(sqlite3.Error):
            database.execute(sql)
            return read, written
        return None

    with closing(sqlite3.connect(":memory:", cached_statements=0)) as database:
        for name in NAMES:
            database.execute(f"CREATE TABLE {quote(name, '``')} (n)")
        database.set_authorizer(note)
        database.set_progress_handler(lambda: True, 10_000)
        compare("sqlite", ask, count)


def iter_plans(plan):
    yield plan
    for child in plan.get("Plans", ()):
        yield from iter_plans(child)


@pytest.mark.slow
@pytest.mark.parametrize("count", SIZES)
def test_we_find_the_tables_in_postgresql_s_plans(postgresql, count):
    def ask(sql):
        with suppress(database.Error):
            [[[answer]]] = database.execute(f"EXPLAIN (FORMAT JSON) {sql}").fetchall()
            plans = [
                each for each in iter_plans(answer["Plan"]) if "Relation Name" in each
            ]
            written = [each for each in plans if each["Node Type"] == "ModifyTable"]
            return [[each["Relation Name"] for each in own] for own in (plans, written)]
        return None

    with postgresql.connect() as database:
        database.autocommit = True
        database.execute("DROP SCHEMA IF EXISTS names CASCADE; CREATE SCHEMA names")
        database.execute("SET search_path = names; SET jit = off")
        for name in NAMES:
            database.execute(
                f"CREATE TABLE {quote(name, QUOTES['postgresql'][0])} (n int)"
            )
        compare("postgresql", ask, count)


@pytest.mark.release
def test_we_find_the_tables_in_mariadb_s_plans(mariadb):
    def ask(sql):
        with suppress(database.Error):
            cursor.execute(f"EXPLAIN {sql}")
            return [row[2] or "" for row in cursor.fetchall()], []
        return None

    with mariadb.connect() as database, database.cursor() as cursor:
        cursor.execute("CREATE DATABASE names CHARACTER SET utf8mb4")
        cursor.execute("USE names")
        for name in NAMES:
            cursor.execute(f"CREATE TABLE {quote(name, '``')} (n int)")
        compare("mysql", ask, 30_000)


PIECES = [
    *{
        word
        for forms in (SOURCES, QUERIES, WRITES)
        for form in forms
        for word in form.split()
    },
    *";'\"`[]\\#.$%@:?",
    *(
        "--",
        "/*",
        "*/",
        "/*!",
        "$$",
        "$a$",
        "U&",
        'U&"\\d800"',
        "UESCAPE '!'",
        "E'",
        "q'",
    ),
    *(
        "CREATE",
        "DROP",
        "ALTER",
        "TEMP",
        "DO",
        "COPY",
        "CALL",
        "EXECUTE",
        "BEGIN",
        "%s",
    ),
]


@given(
    st.lists(st.sampled_from(sorted(PIECES)) | st.text(max_size=3)),
    st.sampled_from(["", " "]),
    st.sampled_from(["postgresql", "sqlite", "mysql", "mssql", "oracle", ""]),
)
def test_any_text_gives_names_and_no_error(pieces, gap, dialect):
    sql = gap.join(pieces)

    write = parse_statement(sql, dialect).write
    names = parse_reads(sql, dialect).tables | (write.tables if write else set())

    assert all(name and name == name.lower() for name in names)
