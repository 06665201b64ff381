"""The SQL and the values from which `rows=True` concludes something, or nothing."""

from __future__ import annotations

from contextlib import suppress
from enum import Enum
from random import Random
from uuid import UUID

import pytest

from meshcache.integrations.orm.narrowing.layouts import build_layouts
from meshcache.integrations.orm.narrowing.patterns import (
    decode_pattern,
    find_row_family,
)
from meshcache.integrations.orm.narrowing.plans import plan_query
from meshcache.integrations.orm.narrowing.queries import RowRead
from meshcache.integrations.orm.narrowing.values import Comparison, fold_value
from meshcache.integrations.orm.narrowing.writes import keep_writes, list_row_tags
from meshcache.integrations.orm.sql.edits import read_edit
from meshcache.integrations.orm.sql.trees import UNKNOWN, Unreadable
from tests.integrations.generated_rows.statements import Generator
from tests.integrations.generated_rows.tables import COLUMNS

FACTS = frozenset(
    (table, column, "integer", "p" * (column == "id"), "", "")
    for table, columns in COLUMNS.items()
    for column in columns
)
LAYOUTS = build_layouts(FACTS)
KEY = UUID(int=0xAB)


class Shade(str, Enum):  # noqa: UP042 - its `str` differs from its value
    DARK = "dark"


@pytest.mark.parametrize(
    ("comparison", "values"),
    [
        (Comparison.INTEGER, [1, True, "1", "001"]),
        (Comparison.UUID, [KEY, KEY.hex, str(KEY).upper()]),
        (Comparison.TEXT, ["é", "é  "]),
        (Comparison.COLLATED, ["Tea", "tEA ", "te\0a"]),
    ],
)
def test_values_that_a_database_may_take_for_equal_have_one_text(comparison, values):
    (text,) = {fold_value(comparison, value) for value in values}

    assert text is not None


def test_a_doubtful_value_has_no_text():
    doubtful = {
        Comparison.INTEGER: [1.0, "1e0", " 1", "9" * 16, 10**5000],
        Comparison.UUID: [f"{{{KEY}}}", 171],
        Comparison.TEXT: [1, b"a", Shade.DARK, KEY],
        Comparison.COLLATED: ["é"],
    }

    assert {None} == {fold_value(c, v) for c, own in doubtful.items() for v in own}


@pytest.mark.parametrize(
    ("dialect", "sql"),
    [
        ("postgresql", "WITH leaf AS (SELECT 1 AS id) SELECT id FROM leaf"),
        ("postgresql", "SELECT l.id FROM leaf l RIGHT JOIN farm f ON l.id = 1"),
        ("postgresql", "SELECT id FROM leaf TABLESAMPLE SYSTEM (5) WHERE id = 1"),
        ("sqlite", "SELECT id FROM leaf WHERE id = 1 AND (1, 2) IN leaf"),
        ("sqlite", "SELECT id FROM leaf WHERE id = 1 AND offset = 2 OR shelf = 3"),
        ("mysql", 'SELECT id FROM leaf WHERE "id" = 0'),
        ("mysql", "SELECT MATCH (name) AGAINST ('a') FROM leaf WHERE id = 1"),
    ],
)
def test_a_query_that_may_depend_on_other_rows_has_no_plan(dialect, sql):
    assert plan_query(sql, dialect, LAYOUTS) is None


@pytest.mark.parametrize(
    ("dialect", "sql", "parameters"),
    [
        ("mysql", "INSERT IGNORE INTO leaf (shelf) VALUES (%s)", [10**12]),
        ("sqlite", "UPDATE leaf SET rowid = 2 WHERE id = 1", None),
        ("sqlite", "UPDATE leaf SET shelf = 1, shelf = 2", None),
        ("postgresql", "UPDATE leaf SET shelf = 1 FROM farm WHERE farm.id = 1", None),
        ("postgresql", "DELETE FROM leaf USING farm WHERE farm.id = 1", None),
        ("postgresql", "DELETE FROM leaf /* %s */ WHERE id = %s", [1, 2]),
        ("postgresql", "DELETE FROM leaf WHERE id = 1; DELETE FROM leaf", None),
    ],
)
def test_a_write_that_may_change_other_rows_is_not_read(dialect, sql, parameters):
    with pytest.raises(Unreadable):
        read_edit(sql, dialect, parameters)


@pytest.mark.parametrize(
    ("value", "parameters", "shown"),
    [
        ("$1::VARCHAR", ["tea"], "tea"),
        ("%(name)s", {"name": "tea"}, "tea"),
        ("%s::VARCHAR(2)", ["tea"], UNKNOWN),
        ("%s::INTEGER", ["07"], UNKNOWN),
        ("'a\\b'", None, UNKNOWN),
    ],
)
def test_a_value_counts_unless_the_statement_may_change_it(value, parameters, shown):
    sql = f"INSERT INTO leaf (name) VALUES ({value})"

    assert [(None, {"name": shown})] == read_edit(sql, "postgresql", parameters).rows


def test_a_table_whose_name_has_two_layouts_is_not_narrowed():
    other = "leaf", "id", "text", "", "", ""

    assert build_layouts(FACTS | {other}).tables["leaf"] is None


def read_leaf():
    plan = plan_query("SELECT id FROM leaf WHERE id = 1", "sqlite", LAYOUTS)
    return RowRead(plan.accesses[0], None)


def test_a_write_counts_by_the_parameters_that_it_ran_with():
    read = read_leaf()
    parameters = [1]
    writes = keep_writes("DELETE FROM leaf WHERE id = ?", "sqlite", [parameters])

    parameters[0] = 2

    assert list_row_tags("leaf", [read.pattern], writes) & {*read.list_tags([(1,)])}


def test_a_pattern_of_a_later_release_makes_a_write_count_for_its_table():
    later = decode_pattern(read_leaf().pattern.name[:-1] + ",true]")
    writes = keep_writes("DELETE FROM leaf WHERE id = 2", "sqlite", [None])

    assert {find_row_family("leaf").whole} == list_row_tags("leaf", [later], writes)


@pytest.mark.slow
def test_damaged_sql_is_refused_or_read_without_another_error():
    random = Random(0)
    read = 0
    for _ in range(300):
        generator = Generator(random, "sqlite")
        for sql, values, *_ in (generator.draw_query(), *generator.draw_writes()):
            words = sql.replace("(", " ( ").replace(")", " ) ").split()
            at = random.randrange(len(words))
            words[at : at + random.randrange(3)] = random.sample(words, at % 2)
            plan = plan_query(" ".join(words), "sqlite", LAYOUTS)
            if plan is not None and plan.slots.fit(values):
                read += sum(
                    bool(RowRead(a, values).list_tags([])) for a in plan.accesses
                )
            with suppress(Unreadable):
                read += bool(read_edit(" ".join(words), "sqlite", values))

    assert read > 100
