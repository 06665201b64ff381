"""The invalidations of an ORM transaction share their round trips."""

from __future__ import annotations

import threading
from collections import Counter

import pytest

from meshcache import ConfigError
from meshcache.integrations.orm.changes import Transaction
from meshcache.integrations.orm.dependencies import Dependency
from meshcache.wire.requests import INVALIDATE, WRITE

pytestmark = pytest.mark.slow

ROWS = range(40)


def commit(changes):
    """Commit a transaction that has changed these rows of each function, or all."""
    transaction = Transaction()
    for function, rows in changes.items():
        calls = rows and [[(row,)] for row in rows]
        transaction.add(Dependency(function, (), None), calls)
    transaction.apply(committed=True)


@pytest.fixture
def node(make_pair, until):
    node, _ = make_pair(host_lane=False, request_timeout=20)
    until(lambda: node.settled)
    return node


def memoize_all(node, database):
    """Return two functions of one row, a batch function, and two of whole tables."""

    def memoize(cache, name):
        return node.cache(cache).memoize(name=name)(lambda row: next(iter(database)))

    @node.cache("shop").memoize_many(name="many")
    def many(rows):
        return dict.fromkeys(rows, next(iter(database)))

    names = [("shop", "a"), ("users", "b"), ("shop", "c"), ("users", "d")]
    return [*(memoize(*name) for name in names), many]


def test_a_commit_sends_one_write_and_one_broadcast(node, monkeypatch):
    database = ["old"]
    one, two, three, four, many = memoize_all(node, database)

    def read_all():
        values = [[*map(function, ROWS)] for function in (one, two, three, four)]
        return [each.count("new") for each in (*values, [*many(ROWS).values()])]

    # The first write to a node takes another request, to learn its clock.
    node.cache("other").set_many(dict.fromkeys(ROWS, 0))
    # So does the first invalidation of a function, to mark the record of its usage.
    commit({one: [-1], two: [-1], many: [-1]})
    read_all()
    connections, sent = node.cache("shop").region.bind().connections, Counter()
    exchange, caller = type(connections).exchange, threading.current_thread()

    def count(self, parts, deadline):
        if threading.current_thread() is caller:  # The check of identities writes too.
            sent.update(part.kind for part in parts)
        return exchange(self, parts, deadline)

    monkeypatch.setattr(type(connections), "exchange", count)
    database[0] = "new"

    commit({one: ROWS[:30], two: ROWS[:20], three: None, four: None, many: ROWS[:10]})

    assert 1 == sent[WRITE]
    assert sent[INVALIDATE] in {2, 3}  # A slow second round needs a third.
    assert [30, 20, 40, 40, 10] == read_all()


def test_a_call_that_does_not_fit_its_function_invalidates_all_results(node):
    database = ["old"]
    one, two, *_ = memoize_all(node, database)
    one(1)
    two(1)
    two(2)
    database[0] = "new"
    transaction = Transaction()
    transaction.add(Dependency(one, (), None), [[(7, "extra")]])
    transaction.add(Dependency(two, (), None), [[(1,)]])

    transaction.apply(committed=True)

    assert ["new", "new", "old"] == [one(1), two(1), two(2)]


def test_an_object_with_invalidation_methods_of_its_own_is_refused():
    class Index:
        def invalidate_all(self):
            raise AssertionError

    with pytest.raises(ConfigError, match="is not memoized"):
        Dependency(Index(), (), None)


def test_a_commit_reaches_long_calls_and_every_further_argument(node):
    database, cache, rows = ["old"], node.cache("c"), ["t" * 5000, "t" * 70_000]
    one = cache.memoize(name="one")(lambda row: database[0])
    many = cache.memoize_many(name="many")(lambda rows, language: {1: database[0]})
    assert ["old"] * 3 == [*map(one, rows), many([1], "no")[1]]

    database[0] = "new"
    commit({one: rows, many: [1]})

    assert ["new"] * 3 == [*map(one, rows), many([1], "no")[1]]


def test_a_commit_spares_other_rows_until_a_further_argument_is_passed(pair, name):
    def load(rows, language="en"):
        return dict.fromkeys(rows, state)

    here, there = (
        node.cache(name, near_ttl=0).memoize_many(name="f", identity="code")(load)
        for node in pair
    )
    state = "old"
    here([1, 2])
    state = "new"
    commit({there: [1]})
    assert ({1: "new", 2: "old"}, {1: "new"}) == (here([1, 2]), here([1], "no"))

    state = "newest"
    commit({there: [1]})
    assert {1: "newest"} == here([1], "no")
