"""A batch obeys the rules of a single load, in a thread and in a task."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

import meshcache
from meshcache import RecursiveLoad
from meshcache.runtime.metrics.tracing import trace_with
from meshcache.testing import isolated, time_travel


@pytest.fixture
def time():
    with isolated(refresh_pause=1.0), time_travel() as moving:
        yield moving


def start_load(cache, loader, *, is_batch, is_async):
    """Return the value of the key "k", or an awaitable of it."""
    if not is_batch:
        return (cache.aget_or_load if is_async else cache.get_or_load)("k", loader)
    if not is_async:
        return cache.get_or_load_many(["k"], lambda _keys: {"k": loader()})["k"]

    async def load_all(_keys):
        return {"k": await loader()}

    async def read():
        return (await cache.aget_or_load_many(["k"], load_all))["k"]

    return read()


@pytest.fixture(params=["single", "batch", "async single", "async batch"])
def load(request, time):
    form = {"is_batch": "batch" in request.param, "is_async": "async" in request.param}

    def load(cache, loader):
        if not form["is_async"]:
            return start_load(cache, loader, **form)

        async def aloader():
            return loader()

        return asyncio.run(start_load(cache, aloader, **form))

    return load


class Failing:
    def __init__(self, error=ConnectionError):
        self.error, self.calls = error, 0

    def __call__(self):
        self.calls += 1
        raise self.error


def count(*names):
    stats = meshcache.node().stats()
    return [stats[name] for name in names]


def test_a_failed_load_is_not_repeated_during_the_pause(load, time):
    cache, failing = meshcache.Cache("c", ttl=10, stale_if_error=600), Failing()
    load(cache, lambda: "old")
    time.advance(20)

    assert (["old"] * 5, 1) == ([load(cache, failing) for _ in range(5)], failing.calls)
    assert [2, 1, 5] == count("loads", "raised", "stale")
    time.advance(2)
    assert "new" == load(cache, lambda: "new")


def test_a_batch_of_more_keys_than_max_refreshes_pauses_too():
    with isolated(max_refreshes=2), time_travel() as time:
        cache, failing = meshcache.Cache("c", ttl=10, stale_if_error=600), Failing()
        old = cache.get_or_load_many(range(5), dict.fromkeys)
        time.advance(20)

        for _ in range(3):
            assert old == cache.get_or_load_many(range(5), lambda _keys: failing())

    assert 1 == failing.calls


def test_a_batch_that_raises_pauses_none_of_its_keys(load, time):
    cache = meshcache.Cache("c", ttl=10, stale_if_error=600)
    load(cache, lambda: "old")
    time.advance(20)

    with pytest.raises(ConnectionError):
        cache.get_or_load_many(["k", "missing"], lambda _keys: Failing()())

    assert "new" == load(cache, lambda: "new")


def test_a_failed_refresh_of_a_key_pauses_every_batch_that_has_it(time, until):
    cache, asked = meshcache.Cache("c", ttl=10, stale=600), []
    cache.get_or_load("k", lambda: "old")
    time.advance(20)
    cache.set("fresh", 1)
    cache.get_or_load("k", Failing())
    until(lambda: meshcache.node().stats()["refreshes"]["failed"])

    cache.get_or_load_many(["k", "fresh"], asked.append)

    assert 1 == meshcache.node().stats()["refreshes"]["started"]


@pytest.mark.parametrize("error", [SystemExit(), RecursiveLoad("RecursiveLoad", "")])
def test_an_interrupt_or_a_recursion_gets_no_stale_value(load, time, error):
    cache = meshcache.Cache("c", ttl=10, stale_if_error=600)
    load(cache, lambda: "old")
    time.advance(20)

    with pytest.raises(type(error)):
        load(cache, Failing(error))

    assert "new" == load(cache, lambda: "new")


def test_the_error_of_an_awaited_load_counts_once_for_each_call(load, until):
    cache = meshcache.Cache("c")

    def fail_with_a_waiter():
        until(lambda: count("waited")[0])
        raise ConnectionError

    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(cache.get_or_load, "k", fail_with_a_waiter)
        until(lambda: count("loads")[0])
        with pytest.raises(ConnectionError):
            load(cache, Failing())

    assert isinstance(first.exception(), ConnectionError)
    assert [1, 2] == count("loads", "raised")


def test_a_load_has_a_span_and_a_hit_has_none(load):
    cache, events = meshcache.Cache("c"), []

    @contextmanager
    def read(name):
        events.append(name)
        yield SimpleNamespace(answered=events.append, headers=dict)

    trace_with(SimpleNamespace(read=read))
    try:
        load(cache, lambda: events.append("loader") or 1)
        load(cache, Failing())
    finally:
        trace_with(None)

    assert ["c", "loader", "fill"] == events


@pytest.mark.parametrize("is_batch", [False, True])
def test_a_waiter_takes_over_the_load_of_a_stalled_loop(time, until, is_batch):
    cache, begun = meshcache.Cache("c"), asyncio.Event()

    async def load():
        begun.set()
        await asyncio.sleep(0)
        return "of the loop"

    async def main(thread):
        loading = start_load(cache, load, is_batch=is_batch, is_async=True)
        first = asyncio.create_task(loading)
        await begun.wait()
        # From here on this loop does nothing but wait for the thread.
        other = thread.submit(cache.get_or_load, "k", lambda: "of the thread")
        until(lambda: count("waited")[0])
        for _ in range(5):
            time.advance(0.3)
            meshcache.node()._runtime.loops.check_stalls()
        return other.result(10), await first, await cache.aget("k")

    with ThreadPoolExecutor(1) as thread:
        found = asyncio.run(main(thread))

    assert ("of the thread", "of the loop", "of the thread") == found


@pytest.mark.slow
def test_a_batch_that_blocks_its_loop_is_stored_on_other_hosts(
    pair, name, owned_by, until, monkeypatch
):
    monkeypatch.setattr("meshcache.runtime.loading.loops.PING_AFTER", 0.0)
    monkeypatch.setattr("meshcache.runtime.loading.loops.LOOP_STALL_TIMEOUT", 0.0)
    caller, owner = pair
    key, loops = owned_by(owner, name), caller._runtime.loops

    async def load_all(_keys):
        loop = asyncio.get_running_loop()
        until(lambda: loops.check_stalls() or not loops.busy or loops.is_stalled(loop))
        loops.check_stalls()
        caller._runtime.catch_up()
        owner._runtime.catch_up()
        return {key: "loaded"}

    asyncio.run(caller.cache(name).aget_or_load_many([key], load_all))

    assert "loaded" == owner.cache(name).get(key)
