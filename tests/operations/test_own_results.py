"""No caller sees what another has done to its result."""

from __future__ import annotations

import asyncio
import json
import threading
from collections import OrderedDict, deque
from copy import deepcopy
from dataclasses import dataclass
from functools import partial
from uuid import uuid4

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

import meshcache
from meshcache.testing import isolated, time_travel

pytestmark = pytest.mark.slow


@meshcache.register
@dataclass
class Box:
    item: object


@meshcache.register
@dataclass(frozen=True)
class Sealed:
    item: object


SCALARS = st.none() | st.integers() | st.text(max_size=3) | st.dates()
RESULTS = st.recursive(
    SCALARS | st.sets(SCALARS, max_size=2) | st.binary(max_size=3).map(bytearray),
    lambda inner: st.one_of(
        st.lists(inner, max_size=3),
        st.lists(inner, max_size=3).map(tuple),
        st.lists(inner, max_size=2).map(deque),
        st.dictionaries(st.text(max_size=2), inner, max_size=3),
        st.dictionaries(st.integers(), inner, max_size=2).map(OrderedDict),
        inner.map(Box),
        inner.map(Sealed),
    ),
    max_leaves=8,
)
OPTIONS = {}, {"codec": "pickle"}, {"compress": "zlib"}, {"stale": 60}


def change(value) -> None:
    """Change every part of *value* that can be changed."""
    match value:
        case Box(item) | Sealed(item):
            change(item)
            vars(value)["item"] = "changed"
        case dict():
            change(tuple(value.values()))
            value["changed"] = True
        case tuple():
            for item in value:
                change(item)
        case list() | deque():
            change(tuple(value))
            value.append("changed")
        case set():
            value.add("changed")
        case bytearray():
            value.append(0)


def list_readers(cache, key, result, run):
    """Return every way to get *result*, those that load it first."""

    def make(*_):
        return deepcopy(result)

    async def amake(_):
        return make()

    def make_many(keys):
        return {each: make() for each in keys}

    def memoize(name, function, **options):
        return cache.memoize(name=name, identity="code", **options)(function)

    plain, keyed = memoize("plain", lambda _: make()), memoize("k", make, key=str)
    awaited, stored = memoize("awaited", amake), memoize("stored", lambda _: make())
    many = cache.memoize_many(name="many", identity="code")(make_many)
    for write in (partial(cache.set, -key - 1), lambda value: stored.set(value, key)):
        write(given := make())
        change(given)
    return [
        lambda: cache.get_or_load(key, make),
        lambda: run(cache.aget_or_load(key, make)),
        lambda: cache.get_or_load_many([key, "more"], make_many)[key],
        lambda: cache.get_or_load_many([key, "more"], make_many)["more"],
        lambda: cache.get(key),
        lambda: cache.get(-key - 1),
        lambda: run(cache.aget(key)),
        lambda: cache.get_many([key])[key],
        lambda: cache.get_entry(key).value,
        lambda: plain(key),
        lambda: plain([key]),
        lambda: plain.peek(key),
        lambda: plain.refresh(key),
        lambda: keyed(key),
        lambda: stored(key),
        lambda: run(awaited(key)),
        lambda: many([key])[key],
    ]


@settings(
    max_examples=8,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture],
)
@given(RESULTS, st.sampled_from(OPTIONS))
def test_no_way_of_reading_shows_another_callers_changes(spot, runner, result, options):
    spot = spot._replace(name=uuid4().hex)

    for read in list_readers(spot.cache(**options), spot.key(), result, runner.run):
        for _ in range(4):  # The last ones are near hits.
            found = read()
            assert result == found
            change(found)


@pytest.mark.parametrize(
    ("value", "is_shared"),
    [
        ("text " * 9, True),
        ((1, ("a", frozenset({2.5}))), True),
        ((1, ("a", [])), False),
        (Sealed(1), False),
    ],
)
def test_only_what_cannot_be_changed_is_shared(solo, name, value, is_shared):
    read = partial(solo.cache(name).get_or_load, "key", lambda: value)
    read()

    assert is_shared == (read() is read())


def make_unpicklable():
    return [threading.Lock()]


def make_large():
    return [bytes(3_000_000)]


@pytest.mark.parametrize("many", [False, True])
@pytest.mark.parametrize("make", [list, make_large, make_unpicklable])
def test_callers_that_wait_for_one_refresh_get_their_own_results(runner, many, make):
    makers = [lambda: ["stale"]]

    async def load(keys):
        await asyncio.sleep(0.005)
        return {1: makers[-1]()}

    async def main(time):
        memoize = meshcache.memoize_many if many else meshcache.memoize
        read = memoize(name="f", ttl=1, stale_if_error=60, soft_timeout=30)(load)
        await read([1])
        makers.append(make)
        time.advance(2)
        return [found[1] for found in await asyncio.gather(*map(read, [[1]] * 3))]

    with isolated(), time_travel() as time:
        results = runner.run(main(time))

    assert ["stale"] not in results
    assert 3 == len({*map(id, results)})


class OneWayError(Exception):
    """It can be pickled, but not unpickled."""

    def __init__(self, *, code):
        super().__init__("no", code)


def test_a_result_that_does_not_decode_is_loaded_again(solo, name):
    load = solo.cache(name, codec="pickle").memoize(name="f")(
        lambda: [OneWayError(code=7)]
    )

    assert [("no", 7)] * 4 == [load()[0].args for _ in range(4)]
    assert 0 == load.cache_info().hits


def test_a_value_that_stops_decoding_is_a_miss(solo, name):
    class Codec:
        name, decode = "mine", staticmethod(json.loads)

        def encode(self, value):
            return json.dumps(value).encode()

    cache = solo.cache(name, codec=(codec := Codec()))
    assert [[1]] * 2 == [cache.get_or_load("key", lambda: [1]) for _ in range(2)]

    codec.decode = {}.__getitem__  # It raises an error of its own.

    assert (None, {}) == (cache.get("key"), cache.get_many(["key"]))
    assert [2] == cache.get_or_load("key", lambda: [2])


def test_a_large_pickle_is_read_from_the_near_cache_as_a_new_object():
    with isolated():
        pages = meshcache.Cache("pages", codec="pickle")
        pages.set("home", {"body": bytes(100_000)})
        for _ in range(5):
            pages.get("home").clear()

        entry = pages.get_entry("home")

    assert ("near", {"body": bytes(100_000)}) == (entry.tier, entry.value)
