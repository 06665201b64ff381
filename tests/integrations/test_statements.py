"""Which tables an SQL statement counts as writing."""

from __future__ import annotations

import pytest

from meshcache.integrations.statements import parse_write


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
        "-- a; b\nUPDATE tea SET a = 1",
        "/* a /* b */ */ UPDATE tea SET a = 1",
        "WITH a AS (SELECT ';') -- b\n UPDATE tea SET a = 1",
        "DO $$ BEGIN UPDATE tea SET a = 1; END $$",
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
        "-- update",
        "SELECT 1 FOR UPDATE",
        "WITH a AS (SELECT 1) SELECT 2",
    ],
)
def test_a_read_is_not_a_write(sql):
    assert parse_write(sql) is None


def test_a_delete_after_an_insert_does_not_count_as_an_insert():
    assert ("", {"a", "b"}) == parse_write("INSERT INTO a VALUES (1); DELETE FROM b")
