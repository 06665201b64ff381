"""One load takes over from another that is overdue or cancelled."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Event

import pytest

import meshcache
from meshcache.operations.loads import local
from meshcache.testing import isolated, time_travel


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        (None, "first"),
        ("delete", "second"),
        ("invalidate_tags", "second"),
        ("error", "second"),
    ],
)
def test_an_overdue_load_is_stored_unless_a_write_came(event, expected):
    def start(value):
        started, may_finish = Event(), Event()

        def load():
            started.set()
            may_finish.wait(10)
            return 1 / 0 if (event, value) == ("error", "first") else value

        future = pool.submit(cache.get_or_load, "k", load, tags="k")
        assert started.wait(10)
        return future, may_finish

    with time_travel() as time, isolated(), ThreadPoolExecutor() as pool:
        cache = meshcache.Cache("c")
        first = start("first")
        time.advance(31)
        if event in {"delete", "invalidate_tags"}:
            getattr(cache, event)("k")
        for future, may_finish in (first, start("second")):
            may_finish.set()
            future.exception(10)

        assert expected == cache.get("k")


@pytest.mark.slow
def test_the_newest_waiter_takes_over_a_cancelled_load(runner, monkeypatch):
    monkeypatch.setattr(local, "MAX_TAKEOVER_DELAY", 0.5)  # Room for a busy machine.

    async def start(loader):
        task = asyncio.create_task(cache.aget_or_load("k", loader))
        await asyncio.sleep(0)
        return task

    async def main():
        leader = await start(asyncio.Event().wait)
        oldest = await start(lambda: "oldest")
        time.advance(10)
        newest = await start(lambda: "newest")
        leader.cancel()
        return await asyncio.gather(oldest, newest)

    with time_travel() as time, isolated():
        cache = meshcache.Cache("c")
        assert ["newest", "newest"] == runner.run(main())


def test_a_slow_async_load_gets_more_time_until_it_is_stored(runner):
    async def slow():
        await asyncio.sleep(0.075)
        return "report"

    with isolated():
        cache = meshcache.Cache("c")
        for _ in range(20):
            with suppress(meshcache.LoadTimeout):
                runner.run(cache.aget_or_load("k", slow, load_timeout=0.05))

        assert "report" == cache.get("k")


def test_a_hanging_async_load_gets_at_most_eight_timeouts(runner):
    with isolated():
        cache = meshcache.Cache("c")
        for limit in (0.002, 0.004, 0.008, 0.016, 0.016):
            load = cache.aget_or_load("k", asyncio.Event().wait, load_timeout=0.002)
            with pytest.raises(meshcache.LoadTimeout, match=f"than {limit} s"):
                runner.run(load)
