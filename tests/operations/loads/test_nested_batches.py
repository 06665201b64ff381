"""A batch loader that reads other keys of its own function or cache."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import meshcache

PARENTS = {"shop": None, "tea": "shop", "pots": "shop", "green": "tea", "iron": "pots"}
PATHS = {
    "tea": "/shop/tea",
    "pots": "/shop/pots",
    "green": "/shop/tea/green",
    "iron": "/shop/pots/iron",
}


@pytest.fixture
def cache(solo, name):
    return solo.cache(name)


def memoize_paths(cache, on_load, parents=PARENTS):
    @cache.memoize_many(name="paths", identity="code", load_timeout=20)
    def load_paths(names):
        on_load(names)
        above = load_paths(sorted({parents[name] for name in names} - {None}))
        return {name: f"{above.get(parents[name], '')}/{name}" for name in names}

    return load_paths


def test_a_batch_may_have_a_child_and_its_parent(cache):
    loads = []
    load_paths = memoize_paths(cache, loads.append)

    assert PATHS == load_paths([*PATHS])
    loads.clear()
    assert PATHS == load_paths([*PATHS])
    assert [] == loads


def test_the_loader_of_a_batch_may_load_one_of_its_keys_alone(cache):
    def load_one(name):
        parent = PARENTS[name]
        above = cache.get_or_load(parent, lambda: load_one(parent)) if parent else ""
        return f"{above}/{name}"

    assert PATHS == cache.get_or_load_many(
        PATHS, lambda ns: {n: load_one(n) for n in ns}
    )


@pytest.mark.parametrize("names", [["a"], ["a", "b"], ["c", "a"]])
def test_a_cycle_among_the_keys_of_a_batch_still_raises(cache, names):
    load_paths = memoize_paths(cache, len, {"a": "b", "b": "a", "c": "a"})

    with pytest.raises(meshcache.RecursiveLoad):
        load_paths(names)


@pytest.mark.slow
def test_two_batches_with_each_others_parents_do_not_wait_for_their_timeout(cache):
    batches, both_have_begun = (
        [["green", "pots"], ["iron", "tea"]],
        threading.Barrier(2),
    )
    load_paths = memoize_paths(
        cache, lambda n: n in batches and both_have_begun.wait(20)
    )

    with ThreadPoolExecutor(2) as callers:
        first, second = callers.map(load_paths, batches)

    assert PATHS == first | second
