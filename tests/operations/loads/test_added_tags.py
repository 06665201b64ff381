"""Tags that a loader adds to its result with `meshcache.tag`."""

from __future__ import annotations

import asyncio
import threading

import pytest

import meshcache
from meshcache import ConfigError


@pytest.fixture
def cache(solo, name):
    return solo.cache(name)


def test_tag_added_by_a_loader_invalidates_its_value(cache, do):
    def load() -> str:
        meshcache.tag("tea:7", "shop")
        return "green"

    do(cache, "get_or_load", 1, load, tags="all")
    do(cache, "get_or_load", 2, lambda: "black", tags="all")
    do(cache, "invalidate_tags", "tea:7")

    assert {2: "black"} == do(cache, "get_many", [1, 2])
    do(cache, "invalidate_tags", "all")
    assert {} == do(cache, "get_many", [1, 2])


def test_memoized_function_can_tag_its_result(cache, runner):
    @cache.memoize(name="told")
    async def load(number: int) -> int:
        await asyncio.sleep(0)
        meshcache.tag(f"row:{number}")
        return number

    runner.run(load(1))
    runner.run(load(2))
    cache.invalidate_tags("row:1")

    assert [meshcache.MISSING, 2] == [load.peek(1), load.peek(2)]


def test_tag_added_by_a_batch_applies_to_all_its_values(cache):
    def load(keys: list[int]) -> dict[int, int]:
        meshcache.tag("row")
        return dict.fromkeys(keys, 0)

    cache.get_or_load_many([1, 2], load)
    cache.invalidate_tags("row")

    assert {} == cache.get_many([1, 2])


def test_tag_invalidated_before_it_is_added_discards_the_load(cache, until, together):
    """Who asks after it joins the load, which nobody knows to be old."""
    truth, begun, fallen = ["old"], threading.Event(), threading.Event()
    waited = cache.node.stats()["waited"]

    def load() -> str:
        value = truth[0]
        begun.set()
        if value == "old":
            fallen.wait(10)
            until(lambda: cache.node.stats()["waited"] > waited)
        meshcache.tag("row")
        return value

    def ask(second: int) -> str:
        if second:
            begun.wait(10)
            truth[0] = "new"
            cache.invalidate_tags("row")
            fallen.set()
        return cache.get_or_load(1, load)

    assert ["old", "new"] == together(2, ask)
    assert "new" == cache.get_or_load(1, load)


def test_tag_outside_a_load_does_nothing():
    meshcache.tag("row")


@pytest.mark.parametrize("word", ["", 7, None])
def test_a_tag_must_be_a_non_empty_string(word):
    with pytest.raises(ConfigError, match="non-empty string"):
        meshcache.tag(word)


def test_a_value_with_too_many_tags_is_returned_and_not_stored(cache):
    def load() -> int:
        meshcache.tag(*map(str, range(1025)))
        return 7

    assert 7 == cache.get_or_load(1, load)
    assert None is cache.get(1)


@pytest.mark.parametrize("others", [0, 20, 600, 1022])
def test_the_default_cache_reaches_the_declared_tags_of_another(solo, cache, others):
    tags, loads = ["tea:7", *map(str, range(others))], []

    @cache.memoize(name="declared", tags=tags)
    def declared():
        loads.append(1)

    cache.set("set", 1, tags=tags)
    cache.set_many({"many": 1}, tags=tags)
    cache.get_or_load("loaded", int, tags=tags)
    cache.get_or_load_many(["batch"], dict.fromkeys, tags=tags)
    cache.set("other", 1, tags="tea:8")
    keys = ["set", "many", "loaded", "batch", "other"]
    declared(), declared()
    assert (keys, [1]) == ([*cache.get_many(keys)], loads)

    solo.cache("memoize").invalidate_tags("tea:7")

    declared()
    assert (["other"], [1, 1]) == ([*cache.get_many(keys)], loads)


def test_a_named_cache_reaches_only_its_own_tags(solo, cache, name):
    caches = [solo.cache("memoize"), solo.cache(f"{name}-other")]
    for each in caches:
        each.set(name, 1, tags="tea:7")

    cache.invalidate_tags("tea:7")

    assert [1, 1] == [each.get(name) for each in caches]


@pytest.mark.parametrize("count", [220, 300])
def test_a_result_with_many_tags_outlives_a_call_that_it_has_not_read(
    solo, cache, count
):
    @cache.memoize(name="inner", tags=lambda number: [f"a:{number}", f"b:{number}"])
    def inner(number):
        return number

    @cache.memoize(name="outer")
    def outer():
        return len([inner(number) for number in range(count)])

    outer()
    inner.invalidate(count)
    cache.invalidate_tags("unrelated")
    assert count == outer.peek()

    solo.cache("memoize").invalidate_tags("a:7")
    assert meshcache.MISSING is outer.peek()


def test_a_result_of_many_calls_and_few_tags_outlives_another_tag(solo, cache):
    inner = cache.memoize(name="inner", tags="tea")(lambda number: number)
    outer = cache.memoize(name="outer")(lambda: len([*map(inner, range(1100))]))

    outer()
    solo.cache("memoize").invalidate_tags("unrelated")

    assert 1100 == outer.peek()
