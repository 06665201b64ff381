"""What works on Windows as on Linux. `.ci/windows` runs this folder under Wine.

These tests use no fixture of tests/conftest.py, and run on Linux too.
"""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import freezegun
import pytest
import time_machine

import meshcache
from meshcache.testing import isolated, time_travel

pytestmark = pytest.mark.slow


@pytest.fixture
def cache():
    with isolated():
        yield meshcache.Cache("prices")


def test_each_kind_of_invalidation_removes_a_value(cache):
    for invalidate in (
        lambda: cache.delete("tea"),
        lambda: cache.invalidate_tags("drinks"),
        cache.clear,
    ):
        for price in range(3):
            cache.set("tea", price, tags=["drinks"])
            assert price == cache.get("tea")
            invalidate()
            assert cache.get("tea") is None


def test_threads_share_loads_and_counters(cache):
    loads = []

    def visit(number):
        cache.incr("visits")
        key = number // 8
        return cache.get_or_load(key, lambda: loads.append(key) or key)

    with ThreadPoolExecutor(8) as pool:
        assert [n // 8 for n in range(200)] == list(pool.map(visit, range(200)))
    assert list(range(25)) == sorted(loads)
    assert 200 == cache.get("visits")


def test_tasks_share_a_load(cache):
    loads = []

    @cache.memoize(name="double")
    async def double(number):
        loads.append(number)
        await asyncio.sleep(0)
        return 2 * number

    async def call_at_once():
        return await asyncio.gather(*(double(7) for _ in range(5)))

    assert [14] * 5 == asyncio.run(call_at_once())
    assert [7] == loads


def test_time_travel_expires_an_entry(cache):
    cache.set("tea", 3, ttl=600)

    with time_travel() as clock:
        clock.advance(601)
        assert cache.get("tea") is None


@pytest.mark.parametrize("year", [2001, 2100, 2260])
@pytest.mark.parametrize("freeze", [freezegun.freeze_time, time_machine.travel])
def test_a_frozen_date_does_not_move_the_clocks_of_a_cache(cache, freeze, year):
    cache.set("before", 1, ttl=600)
    started = time.time()

    with freeze(datetime(year, 1, 1, tzinfo=UTC)):
        cache.set("during", 2, ttl=600)
        cache.set("brief", 3, ttl=0.05)
        time.sleep(0.1)
        assert [1, 2, None] == [*map(cache.get, ["before", "during", "brief"])]
        read_meanwhile = meshcache.clock.read_wall_time()

    assert [1, 2] == [*map(cache.get, ["before", "during"])]
    assert started - 1 < read_meanwhile < time.time() + 1


def test_django_stores_and_counts(cache):
    from meshcache.integrations.django import MeshCache

    backend = MeshCache("pages", {})
    backend.set("visits", 1)

    assert (2, False) == (backend.incr("visits"), backend.add("visits", 0))
