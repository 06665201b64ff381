"""A load on a stalled event loop does not block other callers."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import meshcache
from meshcache.testing import isolated, time_travel


@pytest.fixture
def look_on(until):
    """Let time pass, and look as the I/O thread does, once another thread waits."""
    with isolated() as node, time_travel() as time:

        def until_done(other):
            until(lambda: node.stats()["waited"])
            for _ in range(5):
                time.advance(0.3)
                node._runtime.loops.check_stalls()

        yield until_done


@pytest.fixture
def thread():
    with ThreadPoolExecutor(1) as pool:
        yield pool


def test_a_waiter_takes_over_the_load_of_a_stopped_loop(look_on, thread):
    users, loop = meshcache.Cache("users"), asyncio.new_event_loop()

    async def main():
        task = asyncio.create_task(users.aget_or_load("k", asyncio.Event().wait))
        await asyncio.sleep(0)
        return task

    left = loop.run_until_complete(main())
    other = thread.submit(users.get_or_load, "k", lambda: "of the thread")
    look_on(other)

    assert "of the thread" == other.result(10)
    left.cancel()
    loop.run_until_complete(asyncio.wait([left]))
    loop.close()
