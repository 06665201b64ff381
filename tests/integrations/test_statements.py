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
    ],
)
def test_other_writes_include_their_table(sql):
    assert "tea" in parse_write(sql).tables


@pytest.mark.parametrize(
    "sql", ["", "-- update", "SELECT 1 FOR UPDATE", "WITH a AS (SELECT 1) SELECT 2"]
)
def test_a_read_is_not_a_write(sql):
    assert parse_write(sql) is None
