"""Callers never get the loader's own objects, which may belong to its session."""

from __future__ import annotations

import threading
from datetime import UTC, datetime
from decimal import Decimal
from types import SimpleNamespace

import pytest

import meshcache
from meshcache.operations.sharing import contains_objects
from meshcache.testing import isolated, time_travel


@pytest.fixture(autouse=True)
def time():
    with isolated(), time_travel() as moving:
        yield moving


def test_objects_are_found_at_any_depth():
    plain = {"a": [(1, {Decimal(1): datetime.now(UTC)}), {None}], "b": b""}
    cycle = []
    cycle.append(cycle)

    assert not any(map(contains_objects, [plain, "text", []]))
    assert all(
        map(contains_objects, [object(), [plain, {"a": (int,)}], {int: 1}, cycle])
    )


@pytest.mark.parametrize("many", [False, True])
def test_later_callers_get_a_copy_of_the_loaders_object(many):
    row = SimpleNamespace(price=3)
    if many:
        load = meshcache.memoize_many(name="f", codec="pickle")(lambda _: {1: row})
    else:
        load = meshcache.memoize(name="f", codec="pickle")(lambda _: {1: row})
    assert row is load([1] if many else 1)[1]
    vars(row).clear()  # As a session expires its objects at a commit.

    assert [3] * 3 == [load([1] if many else 1)[1].price for _ in range(3)]
    assert 1 == load.cache_info().misses


def test_callers_of_one_background_load_each_get_a_copy(time, together, until):
    cache = meshcache.Cache("c", ttl=60, stale_if_error=60, soft_timeout=5, copy=True)
    arrived = threading.Barrier(2)
    cache.set("k", ["old"])
    time.advance(61)

    def load():
        until(lambda: 2 <= len(started))
        return ["new"]

    def read(_):
        arrived.wait()
        return cache.get_or_load("k", load)

    background, started = cache.region.bind().background, []
    start = background.start
    background.start = lambda *job: (start(*job), started.append(1))[0]
    first, second = together(2, read)

    assert ["new"] == first == second
    assert first is not second


@pytest.mark.parametrize(
    ("cache", "function", "is_shared"),
    [
        ({}, {"copy": True}, False),
        ({"copy": True}, {}, False),
        ({"copy": True}, {"copy": False}, True),
    ],
)
def test_memoize_overrides_copy(cache, function, is_shared):
    load = meshcache.Cache("c", **cache).memoize(name="f", **function)(lambda: [1])

    assert is_shared == (load() is load())


@pytest.mark.parametrize(
    ("cache", "function", "is_small"),
    [
        ({}, {"compress": "zlib"}, True),
        ({"compress": "zlib"}, {}, True),
        ({"compress": "zlib"}, {"compress": None}, False),
    ],
)
def test_memoize_overrides_compress(cache, function, is_small):
    memoize = meshcache.Cache("c", near_ttl=0, **cache).memoize(name="f", **function)
    load = memoize(lambda: "x" * 10_000)

    assert "x" * 10_000 == load() == load()
    assert is_small == (meshcache.node().stats()["caches"]["c|f"]["bytes"] < 1000)


@pytest.mark.parametrize("option", [{"copy": 1}, {"codec": "xml"}, {"compress": "rar"}])
def test_invalid_storage_options_are_rejected(option):
    with pytest.raises(meshcache.ConfigError, match=next(iter(option))):
        meshcache.memoize(**option)
