"""`time_travel` expires entries and runs timers without sleeping."""

from __future__ import annotations

import gc
import sys
import threading
import time

import pytest

from meshcache import Cache, LoadTimeout, clock
from meshcache.lifecycle import default
from meshcache.testing import isolated, time_travel

REAL_CLOCK = clock.monotonic
users = Cache("time-users", jitter=0)
loads = []


@users.memoize(ttl=60)
def load_user(user_id):
    loads.append(user_id)
    return user_id


@pytest.fixture(params=["alone", "real"])
def moving(request):
    """Time that can be moved, and a node that `users` is on."""
    if request.param == "real":
        make_node = request.getfixturevalue("make_node")
        node = make_node()
        with default.override(node), time_travel() as moved:
            yield moved
    else:
        with isolated(), time_travel() as moved:
            yield moved


def test_an_entry_expires_after_its_ttl(moving):
    users.set("k", 1, ttl=60)
    moving.advance(59)

    assert 1 == users.get("k")

    moving.advance(2)

    assert None is users.get("k")
    assert "k" not in users


def test_near_entries_of_a_memoized_function_expire(moving):
    loads.clear()
    load_user(7)
    load_user(7)
    moving.advance(61)
    load_user(7)

    assert [7, 7] == loads


def test_a_function_memoized_inside_the_block_uses_the_moved_clock(moving, name):
    made = users.memoize(ttl=60, name=name)(load_user.uncached)
    loads.clear()
    made(1)
    moving.advance(61)
    made(1)

    assert [1, 1] == loads


def test_an_entry_stored_before_the_block_ages_too():
    with isolated():
        users.set("k", 1, ttl=60)
        with time_travel() as moving:
            assert 1 == users.get("k")
            moving.advance(61)
            assert None is users.get("k")


def test_ttl_and_age_follow_the_moved_clock(moving):
    users.set("k", 1, ttl=60)
    moving.advance(20)
    found = users.node.explain("time-users", "k")

    assert 40 == pytest.approx(found.ttl, abs=5)
    assert 20 == pytest.approx(found.age, abs=5)


def test_a_wait_for_a_load_times_out(moving, until):
    begun, goes_on, outcome = threading.Event(), threading.Event(), []

    def load():
        begun.set()
        goes_on.wait(10)

    def wait():
        try:
            users.get_or_load("k", lambda: 1, load_timeout=3000)
        except LoadTimeout as error:
            outcome.append(error)

    leads = threading.Thread(
        target=lambda: users.get_or_load("k", load, load_timeout=9000)
    )
    leads.start()
    begun.wait(10)
    waits = threading.Thread(target=wait)
    waits.start()
    until(lambda: users.node.stats()["waited"])
    moving.advance(3001)
    waits.join(10)
    goes_on.set()
    leads.join(10)

    assert 1 == len(outcome)


def test_advance_runs_due_timers_before_it_returns(moving):
    users.get("k")
    due = users.region.runtime._engine.deadline()
    moving.advance(3600)

    assert due + 3600 - 60 < users.region.runtime._engine.deadline()


@pytest.mark.parametrize("seconds", [-1, -1e-9, float("nan"), float("inf"), 1e12])
def test_advance_rejects_negative_and_infinite_times(seconds):
    with time_travel() as moving:
        with pytest.raises(ValueError, match="between 0 and ten years"):
            moving.advance(seconds)

        assert 0 == moving.moved


def test_time_travel_cannot_be_nested():
    with (
        time_travel(),
        pytest.raises(RuntimeError, match="already"),
        time_travel(),
    ):
        pass
    with time_travel():
        pass


def is_another_copy(place):
    """Whether these are the names of a module that was imported for itself alone.

    The fence schedules have a copy of the package of their own, and of its clock.
    """
    module = sys.modules.get(place.get("__name__", ""))
    return module is not None and vars(module) is not place


def test_no_module_keeps_the_real_clock_inside_the_block():
    with time_travel():
        held = [
            place["__name__"]
            for place in gc.get_referrers(REAL_CLOCK, time.time_ns)
            if isinstance(place, dict)
            and str(place.get("__name__", "meshcache")).startswith("meshcache")
            and {"_mesh_now", "__name__"} & place.keys()
            and not is_another_copy(place)
        ]

    assert [] == held


def test_the_real_clocks_are_restored_after_the_block():
    before = {id(p): dict(p) for p in clock.list_namespaces()}
    with time_travel() as moving:
        assert clock.monotonic is not REAL_CLOCK
        made = users.memoize(ttl=60, name="after")(lambda n: n)
        moving.advance(5)

    assert clock.monotonic is REAL_CLOCK
    for place in clock.list_namespaces():
        old = before.get(id(place), place)
        assert {} == {n: v for n, v in place.items() if old.get(n, v) is not v}
    assert not any(v is moving for v in vars(clock).values())
    assert made.__globals__["_mesh_now"] is REAL_CLOCK


def test_the_real_clocks_are_restored_after_an_exception():
    def fail():
        with time_travel() as moving:
            moving.advance(5)
            raise KeyError

    with pytest.raises(KeyError):
        fail()

    assert clock.monotonic is REAL_CLOCK


def test_entries_with_future_versions_are_dropped_after_the_block(node):
    cache = node.cache("c")
    cache.set("before", 1)
    with time_travel() as moving:
        moving.advance(1000)
        cache.set("k", 1, ttl=60)

    assert None is cache.get("k")
    cache.set("k", 2)
    assert 2 == cache.get("k")


def test_entries_survive_if_time_was_not_advanced(node):
    cache = node.cache("c")
    cache.set("k", 1)
    with time_travel():
        cache.set("l", 2)

    assert {"k": 1, "l": 2} == cache.get_many(["k", "l"])
