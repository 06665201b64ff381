"""A result goes with each memoized call that it has read."""

# ruff: noqa: PLW0108 - each lambda is a function of its own to memoize

from __future__ import annotations

import asyncio
from collections import Counter
from enum import IntEnum
from functools import partial, wraps
from itertools import product
from threading import current_thread
from time import monotonic, sleep
from uuid import UUID

import pytest

import meshcache
from meshcache import MISSING
from meshcache.codec.envelope import tags_of
from meshcache.hashing import key_hash
from meshcache.lifecycle.stats.totals import IDENTITY_CACHE
from meshcache.operations import invalidations
from meshcache.testing import isolated
from meshcache.wire.fields import MAX_INVALIDATED_TAGS, MAX_TAGS

ID = UUID("12345678-1234-5678-1234-56781234abcd")


class Level(IntEnum):
    HIGH = 4


@pytest.fixture(autouse=True)
def node():
    with isolated() as node:
        yield node


@pytest.fixture
def rows():
    return Counter()


def memoize(function, name, cache=meshcache, **options):
    return cache.memoize(name=name, identity="code", **options)(function)


@pytest.fixture
def inner(rows):
    return memoize(lambda row: rows[row], "inner", meshcache.Cache("rows"))


WRITES = {
    "invalidate": lambda inner: inner.invalidate(4),
    "ainvalidate": lambda inner: asyncio.run(inner.ainvalidate(row=4)),
    "as text": lambda inner: inner.invalidate("4"),
    "as a float": lambda inner: inner.invalidate(4.0),
    "set": lambda inner: inner.set(1, 4),
    "refresh": lambda inner: inner.refresh(4),
    "invalidate_all": lambda inner: inner.invalidate_all(),
    "clear": lambda _: meshcache.Cache("rows").clear(),
}


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("argument", [4, 4.0, Level.HIGH])
@pytest.mark.parametrize(
    "earlier_reads", [1, *(pytest.param(n, marks=pytest.mark.slow) for n in (0, 3))]
)
def test_write_reaches_results_at_any_depth(
    inner, rows, write, argument, earlier_reads
):
    middle = memoize(lambda row: inner(row), "middle")
    outer = memoize(lambda row: middle(row), "outer", meshcache.Cache("other"))
    for _ in range(earlier_reads):
        inner(argument)
    assert [0, 0] == [outer(argument), outer(5)]
    rows[4] = 1

    WRITES[write](inner)

    assert 1 == outer(argument)
    assert (outer.peek(5) is MISSING) == (write in {"invalidate_all", "clear"})


@pytest.mark.parametrize(
    "way", ["key", "decorated", "variadic", "method", "async", "batch", "peek", "error"]
)
def test_every_way_of_reading_counts(rows, way):
    def query(row):
        if way == "error" and not rows[row]:
            raise LookupError
        return rows[row]

    async def aquery(row):
        return query(row)

    class Table:
        @meshcache.memoize(name="method", identity="code", ignore="self")
        def get(self, row):
            return query(row)

    many = meshcache.memoize_many(name="many", identity="code")
    inner = {
        "key": memoize(query, "key", key=lambda row: f"row:{row}"),
        "decorated": memoize(wraps(query)(lambda *a: query(*a)), "wrapped"),
        "variadic": memoize(lambda *row: query(*row), "variadic"),
        "method": Table().get,
        "async": memoize(aquery, "async"),
        "batch": many(lambda keys: {key: query(key) for key in keys}),
    }.get(way) or memoize(query, "plain", errors=LookupError, error_ttl=60)

    def read():
        try:
            found = inner([1])[1] if way == "batch" else inner(1)
        except LookupError:
            return 0
        return asyncio.run(found) if way == "async" else found

    read()
    read()
    read()
    outer = memoize(lambda: inner.peek(1) if way == "peek" else read(), "outer")
    assert 0 == outer() == outer.peek()

    inner.invalidate(1)

    assert MISSING is outer.peek()


def test_invalidation_during_the_outer_load_wins(inner):
    outer = memoize(lambda: [inner(1), inner.invalidate(1)], "outer")

    outer()

    assert MISSING is outer.peek()


def test_new_process_reaches_readers_although_the_record_is_lost(inner):
    outer = memoize(lambda: inner(1), "outer")
    outer()
    meshcache.Cache(IDENTITY_CACHE).clear()

    memoize(lambda row: 0, "inner", meshcache.Cache("rows")).invalidate(1)

    assert MISSING is outer.peek()


def test_function_that_nobody_reads_needs_no_broadcast(inner, monkeypatch):
    def read_untracked():
        with meshcache.untracked():
            return inner(1)

    memoize(read_untracked, "outer")()
    inner.invalidate(2)
    monkeypatch.delattr(invalidations, "broadcast")

    assert inner.invalidate(1)
    inner.set(1, 1)
    inner.refresh(1)


def test_untracked_reads_do_not_count(inner):
    token = memoize(lambda: "token", "token", tags="tokens")

    def answer():
        with meshcache.untracked():
            secret = token()
        return secret, inner(1)

    outer = memoize(answer, "outer")
    assert ("token", 0) == outer() == answer()

    token.invalidate()
    token.invalidate_all()
    meshcache.invalidate_tags("tokens")
    assert ("token", 0) == outer.peek()
    inner.invalidate(1)
    assert MISSING is outer.peek()


@pytest.mark.parametrize("count", [1000, MAX_TAGS, 2 * MAX_TAGS])
def test_result_depends_on_a_whole_function_only_if_its_tags_are_full(inner, count):
    report = memoize(lambda: sum(map(inner, range(count))), "report")
    assert 0 == report() == report.peek()

    inner.invalidate(-1)
    assert (report.peek() is MISSING) == (count > 1000)
    report()
    inner.invalidate(7)
    assert MISSING is report.peek()


def test_later_large_batches_have_small_entries_which_few_edits_end():
    loads, define = [], partial(meshcache.memoize_many, identity="code")
    prices = define(name="prices")(lambda keys: dict.fromkeys(keys, 1))
    cards = define(name="cards")(lambda keys: loads.append(len(keys)) or prices(keys))
    cards(range(300))
    cards(range(300, 600))
    loads.clear()

    prices.invalidate(-1)
    cards(range(600))
    prices.invalidate(300)
    cards(range(600))

    assert [128] == loads


def test_result_of_many_functions_is_stored_and_invalidated():
    parts = [memoize(lambda row: row, f"part{n}") for n in range(30)]
    report = memoize(lambda: [[*map(part, range(40))] for part in parts], "report")
    assert report() == report.peek()

    parts[7].invalidate(7)

    assert MISSING is report.peek()


def test_deep_recursion_keeps_its_entries_small(node):
    paths = memoize(
        lambda x, y: paths(x - 1, y) + paths(x, y - 1) if x and y else 1, "paths"
    )
    paths(20, 20)

    key = paths.key_for(20, 20)
    assert len(tags_of(node._runtime.store.get(key, key_hash(key), 0).value)) < 10
    paths.invalidate(1, 1)
    assert MISSING is paths.peek(20, 20)


def test_invalidation_of_very_many_keys_reaches_their_readers():
    many = meshcache.memoize_many(name="many", identity="code")(
        lambda k: dict.fromkeys(k)
    )
    outer = memoize(lambda: many([7]), "outer")
    outer()
    many([-1])

    many.invalidate(*range(MAX_INVALIDATED_TAGS))

    assert MISSING is outer.peek()
    assert 1 == many.invalidate(-1)


@pytest.mark.parametrize(
    ("called", "written"),
    [(7, "7"), ("7", 7), (ID, str(ID)), (ID.hex, ID), ((1, "2"), ("1", 2))],
)
def test_an_id_and_its_text_are_invalidated_together(called, written):
    one = memoize(lambda row, other=0: 1, "one")
    many = meshcache.memoize_many(name="many", identity="code")(
        lambda keys, shop=0: dict.fromkeys(keys, 1)
    )

    for write in (one.invalidate, one.refresh, lambda row: one.set(2, row=row)):
        one(called)
        one(8)
        write(written)
        assert [MISSING, 1] == [one.peek(called), one.peek(8)]
    many([called])
    many([1], called)
    assert [1, 1] == [many.invalidate(written), many.invalidate(1, shop=written)]


@pytest.mark.slow
def test_equal_numbers_are_invalidated_in_any_mixture():
    one = memoize(lambda amounts: 1, "one")
    outer = memoize(lambda amounts: one(amounts), "outer")
    many = meshcache.memoize_many(name="many", identity="code")(
        lambda k: dict.fromkeys(k)
    )
    calls = [
        tuple(kind(10 * number + at) for at, kind in enumerate(kinds))
        for number, kinds in enumerate(product((int, float), repeat=7))
    ]
    many(calls)
    [*map(outer, calls)]

    for call in calls[1:]:
        one.invalidate(tuple(map(float, call)))
        many.invalidate(tuple(map(int, call)))

    assert [calls[0]] == [call for call in calls if outer.peek(call) is not MISSING]
    assert 1 == many.invalidate(*calls)


@pytest.mark.parametrize("count", [1, MAX_TAGS - 2])
def test_default_cache_reaches_the_tags_of_another(count):
    reports = meshcache.Cache("reports")

    for source in (meshcache, reports):
        reports.get_or_load(1, lambda: meshcache.tag(*map(str, range(count))) or 1)
        reports.set(2, 2, tags="0")
        assert 1 in reports

        source.invalidate_tags("0")

        assert [False, False] == [1 in reports, 2 in reports]


@pytest.mark.slow
@pytest.mark.parametrize("write", ["invalidate", "refresh"])
@pytest.mark.parametrize("scope", [None, current_thread])
def test_no_host_reads_an_old_result_while_loads_race(
    pair, name, together, write, scope
):
    row = {"written": 0, "invalidated": 0}
    options = {"scope": scope and (lambda: scope().name)}

    def define(host):
        cache = host.cache(name, **options)
        inner = memoize(lambda key: row["written"], "inner", cache)
        return inner, memoize(lambda key: inner(float(key)), "outer", cache)

    def work(number):
        inner, outer = define(pair[number % 2])
        for _ in range(0 if number else 100):
            row["written"] += 1
            getattr(inner, write)(1)
            row["invalidated"] = row["written"]
        end = monotonic() + 30
        while (least := row["invalidated"]) < 100 and monotonic() < end:
            assert outer(1) >= least
            sleep(0.0005)
        return outer(1)

    assert [100] * 4 == together(4, work)
