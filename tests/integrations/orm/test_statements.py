"""Which tables an SQL statement counts as writing."""

from __future__ import annotations

from contextlib import closing
from sqlite3 import SQLITE_DELETE, SQLITE_INSERT, SQLITE_OK, SQLITE_UPDATE, connect

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshcache.integrations.orm.sql.statements import (
    Effect,
    parse_read,
    parse_statement,
)


def parse_write(sql, dialect=""):
    return parse_statement(sql, dialect).write


@pytest.mark.parametrize(
    "sql",
    [
        'UPDATE "Tea" SET a = (SELECT 1 FROM other)',
        "/* a */ -- b\n insert into shop.`tea`(a) values (1);",
        "DELETE FROM [dbo].[tea]",
        "SET LOCAL lock_timeout = '1s'; UPDATE tea SET a = 1",
        "BEGIN; DELETE FROM tea; INSERT INTO tea VALUES ('a;b', 'other'); COMMIT",
    ],
)
def test_a_plain_write_has_one_table(sql):
    assert {"tea"} == parse_write(sql).tables


@pytest.mark.parametrize(
    "sql",
    [
        "UPDATE other, tea SET tea.a = 1",
        "UPDATE ONLY tea SET a = 1",
        "INSERT OR REPLACE INTO tea VALUES (1)",
        "DELETE t FROM tea t JOIN other",
        "UPDATE other SET a = '['; DELETE FROM tea WHERE a = ']'",
        "WITH gone AS (DELETE FROM tea RETURNING *) SELECT * FROM gone",
        "WITH a AS (SELECT 1)\n UPDATE tea SET a = 1",
        "TRUNCATE other, tea",
        "SELECT 1; /* a; b */ UPDATE tea SET a = 1",
        "INSERT INTO other VALUES ('a; b');\nupdate tea set a = 1",
        "-- a; b\nUPDATE tea SET a = 1",
        "/* a /* b */ */ UPDATE tea SET a = 1",
        "WITH a AS (SELECT ';') -- b\n UPDATE tea SET a = 1",
        "DO $$ BEGIN UPDATE tea SET a = 1; END $$",
        "WITH a AS (SELECT 1 b) INSERT [tea] SELECT b FROM a",
        "WITH a AS (SELECT 1 b) MERGE tea USING a ON 1 = 1 WHEN MATCHED THEN DELETE;",
        "WITH a AS (SELECT 1) UPDATE %s.tea SET a = 1",
        "/* a /*/ SELECT */ */ UPDATE tea SET a = 1",
        "--\nUPDATE tea SET a =\n(SELECT 1)",
    ],
)
def test_other_writes_include_their_table(sql):
    assert "tea" in parse_write(sql).tables


@pytest.mark.parametrize(
    "sql",
    [
        "",
        "SET a = 1; SELECT 1 FOR UPDATE; -- b",
        "EXPLAIN SELECT 1",
        "DO $$ BEGIN PERFORM last_update FROM tea; END $$",
        "-- update",
        "SELECT 1 FOR UPDATE",
        "WITH a AS (SELECT 1) SELECT 2",
    ],
)
def test_a_read_is_not_a_write(sql):
    assert parse_write(sql) is None


@pytest.mark.parametrize(
    ("dialect", "sql", "tables"),
    [
        ("mysql", "# it's; update other\nDELETE FROM tea", {"tea"}),
        ("postgresql", "SELECT 1 # 2; DELETE FROM tea", {"tea"}),
        ("mysql", "SELECT 1--2; DELETE FROM tea", {"tea"}),
        ("sqlite", "SELECT 1--2; DELETE FROM tea", None),
        ("mysql", r"SELECT 'it\'s; DELETE FROM tea'", None),
        ("mysql", r"SELECT 'a\'; DELETE FROM tea", {"tea"}),  # NO_BACKSLASH_ESCAPES
        ("mysql", "/*!50000 DELETE FROM tea */", {"tea"}),
        ("postgresql", r"SELECT E'it\'s; DELETE FROM tea'", None),
        ("postgresql", r"SELECT 'a\'; DELETE FROM tea WHERE a = '\'", {"tea"}),
        ("postgresql", "SELECT $a$ $$; DELETE FROM tea $a$", None),
        ("postgresql", "SELECT a$b$ FROM c; DELETE FROM tea -- $b$", {"tea"}),
        ("postgresql", "/* /* */; DELETE FROM tea */ SELECT 1", None),
        ("postgresql", "SELECT a['] ']; DELETE FROM tea", {"tea"}),
        ("postgresql", "WITH a AS (SELECT 1 FOR\nNO KEY\nUPDATE OF b) TABLE a", None),
        ("postgresql", "WITH a AS (SELECT replace(b, 'c', 'd')) TABLE a", None),
        ("postgresql", "EXPLAIN UPDATE tea SET a = 1", None),
        ("postgresql", 'UPDATE /* b */ "a;b"."Tea" SET a = 1', {"tea"}),
        ("oracle", "SELECT q'[it's; DELETE FROM tea]' FROM dual", None),
        ("sqlite", "UPDATE 'tea' SET a = 1", {"tea"}),
    ],
)
def test_each_database_has_its_own_comments_and_quotes(dialect, sql, tables):
    write = parse_write(sql, dialect)

    assert tables == (write and write.tables)


PIECES = [*";'\"`[]\\#()\n", "--", "/*", "*/", "$$", "update", "delete", "other"]
NOISE = st.lists(st.sampled_from([*PIECES, "; DELETE FROM other;"])).map(" ".join)
TEMPLATES = (
    "{comment} SELECT {literal} AS {name} FROM tea {comment}",
    "WITH {name} AS (SELECT {literal}) {comment} SELECT * FROM tea",
    "{comment} UPDATE {comment} tea SET a = {literal}",
    "WITH {name} AS (SELECT 1) {comment} DELETE FROM tea WHERE a = {literal}",
    "INSERT OR IGNORE INTO {comment} [tea] SELECT {literal} AS {name}",
)


@given(st.lists(st.tuples(st.sampled_from(TEMPLATES), NOISE, st.booleans())))
def test_the_same_tables_count_as_written_as_in_sqlite(parts):
    statements = [
        template.format(
            comment=f"--{noise.replace(chr(10), '')}\n"
            if is_line
            else f"/* {noise.replace('*/', '')} */",
            literal="'" + noise.replace("'", "''") + "'",
            name='"a' + noise.replace('"', '""') + '"',
        )
        for template, noise, is_line in parts
    ]
    sql, written = ";".join(statements), set()

    def note_write(action, table, *_):
        if action in {SQLITE_DELETE, SQLITE_INSERT, SQLITE_UPDATE}:
            written.add(table)
        return SQLITE_OK

    with closing(connect(":memory:")) as database:
        database.executescript("CREATE TABLE tea (a); CREATE TABLE other (a)")
        database.set_authorizer(note_write)
        database.executescript(sql)

    write = parse_write(sql, "sqlite")
    assert written == ({"tea", "other"} & write.tables if write else set())
    assert bool(written) == bool(write)


def test_a_delete_after_an_insert_does_not_count_as_an_insert():
    assert ("", {"a", "b"}) == parse_write("INSERT INTO a VALUES (1); DELETE FROM b")[
        :2
    ]


@pytest.mark.parametrize(
    ("sql", "cascades"),
    [
        ('TRUNCATE TABLE "shop" RESTART IDENTITY CASCADE;', True),
        ("UPDATE shop SET a = 1; truncate shop /* all */ cascade", True),
        ("DO $$ BEGIN TRUNCATE shop CASCADE; END $$", True),
        ("TRUNCATE shop -- CASCADE", False),
        ("UPDATE ONLY shop SET a = 'truncate cascade'", False),
    ],
)
def test_only_a_cascading_truncate_writes_unnamed_tables(sql, cascades):
    assert cascades == parse_write(sql, "postgresql").reaches_all


@pytest.mark.parametrize(
    ("sql", "tables"),
    [
        ('SELECT "a"."x" FROM "A" INNER JOIN "b" T2 ON (f(1, 2) = T2.x)', "a b"),
        ("select 1 from s.a x, b join c using (i, j), d order by e, f", "a b c d"),
        ("select (select 1 from a), 2 from b where x in (select y from c)", "a b c"),
        ("select * from (select x, y from a) t, (b left join c on true)", "a b c"),
        ("select x from a union select y, z from only b for update of b, c", "a b"),
        ("with t as (select 1 from a) select * from t", "a t"),
        ("select * from a with (nolock), b", "a b"),
        ("select mode() within group (order by x), y from a", "a"),
        ("select extract(day from x), y is distinct from z from a", "a"),
        ("select 'from b' from a -- join c", "a"),
        ("select * from a, lateral (select 1 from b) c; table d", "a b d"),
        ("SAVEPOINT s1", ""),
    ],
)
def test_a_query_reads_the_tables_of_its_from_clauses(sql, tables):
    assert {*tables.split()} == parse_read(sql, "postgresql")


@pytest.mark.parametrize(
    ("sql", "effect"),
    [
        ('SELECT COUNT(*) FROM "tea"', Effect.READ),
        ("select now(), set_config('a.b', '1', true)", Effect.READ),
        ("with a as (select max(b) from tea) select * from a", Effect.READ),
        ("SET LOCAL jit = 0; SAVEPOINT a", Effect.CONTROL),
        ("SELECT * FROM tea FOR NO KEY UPDATE", Effect.LOCK),
        ("select pg_advisory_xact_lock(1)", Effect.LOCK),
        ("ROLLBACK TO SAVEPOINT a", Effect.ROLLBACK),
        ("CALL restock()", Effect.UNKNOWN),
        ("SELECT * FROM add_tea(1)", Effect.UNKNOWN),
        ("SELECT * INTO TEMP copied FROM tea", Effect.UNKNOWN),
        ("CREATE TEMP TABLE copied AS SELECT * FROM tea", Effect.UNKNOWN),
        ("CREATE INDEX a ON tea (b)", Effect.UNKNOWN),
        ("SELECT * INTO tea FROM other", Effect.WRITE),
        ("CREATE TABLE IF NOT EXISTS tea AS SELECT 1", Effect.WRITE),
        ("DROP TABLE other, tea", Effect.WRITE),
        ("COPY (SELECT 1 FROM tea) TO STDOUT", Effect.UNKNOWN),
        ("COPY tea (a) FROM STDIN", Effect.WRITE),
        ("REFRESH MATERIALIZED VIEW tea", Effect.WRITE),
        ("LOAD DATA INFILE 'a' INTO TABLE tea", Effect.WRITE),
        ("ALTER TABLE tea ADD a int", Effect.WRITE),
        ("SET NOCOUNT ON INSERT INTO tea VALUES (1)", Effect.WRITE),
    ],
)
def test_a_statement_may_write_unless_it_is_known_as_a_read(sql, effect):
    statement = parse_statement(sql, "postgresql")

    assert effect is statement.effect
    assert effect is not Effect.WRITE or "tea" in statement.write.tables


@pytest.mark.parametrize("dialect", ["postgresql", "sqlite", "mysql", "mssql", ""])
@pytest.mark.parametrize(
    "value",
    ["{}", "{}.5", "'a{}'", "%s", "%(p{})s", "%(p_{})s", "${}", ":p{}", "?{}", "@p{}"],
)
def test_the_values_of_a_bulk_update_are_no_tables(dialect, value):
    rows = ", ".join(f"({value.format(number)})" for number in range(200))
    sql = f"UPDATE price AS p SET cents = v.a FROM (VALUES {rows}) v WHERE p.id = v.b"

    write = parse_write(sql, dialect)

    assert "price" in write.tables
    assert len(write.tables | write.events) < 50
    assert not write.reaches_all


@pytest.mark.parametrize(
    ("sql", "events"),
    [
        ('INSERT INTO "tea" ("updated") VALUES (%s)', "insert"),
        ('UPDATE "tea" SET "kind_id" = %s WHERE "tea"."id" = %s', "update"),
        ('UPDATE "tea" SET "id" = %s WHERE "tea"."id" = %s', "update,update of id"),
        ("UPDATE tea SET a = ' where ', id = 2", "update,update of id"),
        ("update tea set (a, ID) = (1, 2)", "update,update of id"),
        ("update tea set a = 1 where id = 2", "update"),
        (
            "INSERT INTO tea (a) VALUES (1) ON CONFLICT DO UPDATE SET a = 1",
            "insert,update",
        ),
        ("DELETE FROM tea WHERE id = 1", "delete"),
        ("REPLACE INTO tea VALUES (1)", "insert,update,update of id,delete"),
    ],
)
def test_a_write_reports_what_it_does_to_the_rows(sql, events):
    expected = {f"tea ({action})" for action in [*events.split(","), "write"]}

    assert {*expected, "(any write)"} == parse_write(sql, "sqlite").events


@pytest.mark.parametrize(
    ("sql", "routines"),
    [
        ('SELECT COUNT(*), lower(a) FROM "tea" WHERE (a IN (1) AND (b))', ""),
        ("SELECT a, shop.Restock (a) FROM tea", "restock()"),
        ('SELECT "Restock"/* now */(a) FROM tea', "restock()"),
        ("SELECT 'restock(1)' FROM tea", ""),
        ('INSERT INTO "tea" ("a") VALUES (draw_number())', "draw_number()"),
        ("CALL shop.restock", "restock()"),
        ("DO $$ BEGIN PERFORM restock(); END $$", "restock()"),
    ],
)
def test_a_statement_reports_the_functions_that_it_calls(sql, routines):
    statement = parse_statement(sql, "postgresql")
    write = statement.write or statement.calls

    calls = {each for each in write.events if each.endswith("()")} if write else set()
    assert {*routines.split()} == calls


@pytest.mark.parametrize(
    ("sql", "reaches_all"),
    [
        ("CREATE OR REPLACE VIEW a AS SELECT 1", True),
        ("CREATE TRIGGER a AFTER INSERT ON b EXECUTE FUNCTION c()", True),
        ("CREATE TABLE a PARTITION OF b DEFAULT", True),
        ("ALTER TABLE a ADD FOREIGN KEY (b) REFERENCES c ON DELETE SET NULL", True),
        ("DO $$ BEGIN EXECUTE 'DELETE FROM ' || 'tea'; END $$", True),
        ("UPDATE %s SET a = 1", True),
        ("DELETE FROM sale_%s", True),
        ("CREATE TABLE a (b int REFERENCES c)", False),
        ("ALTER TABLE a ADD b int", False),
        ("DROP TABLE a", False),
    ],
)
def test_a_write_counts_for_all_tables_only_if_its_reach_is_unknown(sql, reaches_all):
    assert reaches_all == parse_write(sql, "postgresql").reaches_all
