"""By default, only loaded results expire before their TTL."""

from __future__ import annotations

import pytest

import meshcache
from meshcache.testing import isolated, time_travel

WRITES = {
    "set": lambda cache, key: cache.set(key, 1, ttl=600),
    "set with the cache's TTL": lambda cache, key: cache.set(key, 1),
    "set_many": lambda cache, key: cache.set_many({key: 1}, ttl=600),
    "add": lambda cache, key: cache.add(key, 1, ttl=600),
    "incr": lambda cache, key: cache.incr(key, ttl=600),
    "touch": lambda cache, key: (cache.set(key, 1, ttl=5), cache.touch(key, 600)),
}
LOADS = {
    "get_or_load": lambda cache, key: cache.get_or_load(key, int, ttl=600),
    "get_or_load_many": lambda cache, key: cache.get_or_load_many([key], dict.fromkeys),
}


def count_left(store, **options) -> list[int]:
    """Return how many of 40 keys are left after 535, 595 and 601 seconds."""
    cache, left = meshcache.Cache("guards", ttl=600, **options), []
    with isolated(), time_travel() as time:
        for key in range(40):
            store(cache, key)
        for seconds in (535, 60, 6):
            time.advance(seconds)
            left.append(len(cache.get_many(range(40))))
    return left


@pytest.mark.parametrize("write", WRITES)
def test_the_ttl_of_a_write_is_exact(write):
    assert [40, 40, 0] == count_left(WRITES[write])


@pytest.mark.parametrize("load", LOADS)
def test_loaded_results_expire_within_the_last_tenth_of_their_ttl(load):
    early, late, after = count_left(LOADS[load])

    assert (40, 0) == (early, after)
    assert late < 20
    assert [40, 40, 0] == count_left(LOADS[load], jitter=0)


def test_a_chosen_jitter_also_shortens_writes():
    assert count_left(WRITES["set"], jitter=0.9)[0] < 20
