"""A batch loses no row whose key its loader spells differently."""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from contextlib import closing
from functools import partial

import pytest

import meshcache
from meshcache.testing import isolated, time_travel

pytestmark = pytest.mark.slow


@pytest.fixture
def database():
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as opened:
        opened.execute("CREATE TABLE tea (id INTEGER, name TEXT COLLATE NOCASE)")
        opened.execute("INSERT INTO tea VALUES (1, 'Green'), (2, 'black')")
        yield opened


def select(database, keys, column="id"):
    marks = ", ".join("?" * len(keys))
    query = f"SELECT {column}, id FROM tea WHERE {column} IN ({marks})"
    return dict(database.execute(query, keys))


def select_by_name(database, keys):
    return select(database, keys, "name")


def select_or_none(database, keys):
    return dict.fromkeys(keys) | select(database, keys)


def select_groups(database, keys):
    groups = defaultdict(list, {key: [] for key in keys})
    for key, row in select(database, keys).items():
        groups[key].append(row)
    return groups


@pytest.mark.parametrize("is_memoized", [False, True])
@pytest.mark.parametrize(
    ("query", "keys"),
    [
        (select, ["1", "2"]),
        (select, ["1", 2, 3]),
        (select_by_name, ["green", "black", "white"]),
        (select_or_none, ["1", 2, 3]),
        (select_groups, [1, "2"]),
    ],
)
def test_a_batch_returns_what_its_loader_would(
    spot, database, query, keys, is_memoized
):
    loader = partial(query, database)
    read = partial(spot.cache().get_or_load_many, loader=loader)
    if is_memoized:
        read = spot.cache().memoize_many(name="f", identity="code")(loader)

    for wanted in (keys, keys, *([key] for key in keys), keys):
        assert loader(wanted) == read(wanted)


@pytest.mark.parametrize("rows", [{1: None, 2: "b"}, {1: "a", 2: "b", 3: "unasked"}])
def test_an_absence_or_a_further_row_alone_is_no_reason_to_load_again(solo, name, rows):
    cache = solo.cache(name)

    first = cache.get_or_load_many([1, 2], lambda _: rows)

    assert {1: rows[1], 2: "b"} == first == cache.get_many([1, 2, 3])


def test_a_caller_that_waits_for_a_refresh_gets_a_renamed_row(database):
    options = {"ttl": 1, "stale_if_error": 60, "soft_timeout": 30, "identity": "code"}
    read = meshcache.memoize_many(name="f", **options)(
        partial(select_by_name, database)
    )
    with isolated(), time_travel() as time:
        assert {"black": 2} == read(["black"])
        database.execute("UPDATE tea SET name = 'Black' WHERE id = 2")
        time.advance(2)

        assert {"Black": 2} == read(["black"])
