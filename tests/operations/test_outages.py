"""Tasks that wait for a host take turns, and each cache has its own timeout."""

from __future__ import annotations

import asyncio
from datetime import timedelta

import pytest

import meshcache
from meshcache.engine.ops import SelectUpstreams, Unresponsive
from meshcache.operations import outages
from meshcache.operations.lock import make_lock_region
from meshcache.operations.remote import retry
from meshcache.operations.remote.retry import RemoteCall
from meshcache.runtime.retries import RetryQueue, RetryQueues
from meshcache.testing import isolated
from meshcache.wire.requests import HIT
from tests.operations.conftest import away

TASKS = 200


class SilentHost:
    """Stands in for the owner of all keys, and counts the attempts to reach it."""

    def __init__(self, runtime, monkeypatch):
        self.attempts = 0
        self._upstreams = runtime.upstreams.by_host
        self._working = self._upstreams.copy()
        self._upstreams.clear()
        (upstream,) = self._working.values()
        runtime._members = runtime.me, upstream.peer.member
        monkeypatch.setattr(runtime, "acall", self._select)
        monkeypatch.setattr(type(runtime.connections), "aexchange", self._answer)

    def recover(self):
        self._upstreams.update(self._working)

    async def _select(self, step):
        assert isinstance(step, SelectUpstreams)
        self.attempts += 1
        return Unresponsive(dict.fromkeys(step.hosts, "silent:2"))

    async def _answer(self, parts, _deadline):
        return [[(HIT, b"\1", 0, 0, 9.0)] for _ in parts]


@pytest.fixture
def silent(monkeypatch):
    monkeypatch.setattr(outages, "RETRY_DELAY", 0.001)
    with isolated():
        cache = meshcache.Cache("c", near_ttl=0, outage_timeout=60)
        yield cache, SilentHost(away(cache.region), monkeypatch)


@pytest.mark.parametrize("method", ["aget", "adelete"])
def test_waiting_tasks_take_turns_and_all_go_on_afterwards(silent, method, monkeypatch):
    cache, host = silent
    ticks, wake_next = [], RetryQueue._wake_next
    monkeypatch.setattr(RetryQueue, "_wake_next", lambda q: ticks.append(wake_next(q)))

    async def wait_out():
        calls = asyncio.gather(*map(getattr(cache, method), range(TASKS)))
        while host.attempts < TASKS + 10:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        assert host.attempts <= TASKS + len(ticks)
        host.recover()
        ticks.clear()
        assert all(await calls)
        assert len(ticks) < 10

    asyncio.run(wait_out())

    assert not cache.region.bind().retries._queues


def test_tasks_that_wait_for_an_owner_take_turns(silent, monkeypatch):
    cache, host = silent
    monkeypatch.setattr(retry, "MAX_RETRY_DELAY", retry.MIN_RETRY_DELAY)
    monkeypatch.setattr(RemoteCall, "on_unreachable", lambda c, i, _: c.retry(i))
    queues = cache.region.bind().retries._queues

    async def wait_out():
        calls = asyncio.gather(*map(cache.aget, range(TASKS)))
        while not (queues or calls.done()):  # noqa: ASYNC110
            await asyncio.sleep(0)
        assert host.attempts <= 2 * TASKS
        host.recover()
        assert all(await calls)

    asyncio.run(wait_out())


def test_a_task_without_a_turn_is_woken_when_its_time_is_up():
    waiting = RetryQueues().wait_for_turn("host", 60.0, 0.001)

    assert asyncio.run(asyncio.wait_for(waiting, 10)).is_empty


def test_a_cancelled_task_does_not_hold_up_the_others():
    queues = RetryQueues()

    async def cancel_the_first():
        waits = (queues.wait_for_turn("host", 0.001, 60.0) for _ in range(3))
        first, *others = map(asyncio.create_task, waits)
        await asyncio.sleep(0)
        first.cancel()
        await asyncio.wait_for(asyncio.gather(*others), 10)

    asyncio.run(cancel_the_first())

    assert not queues._queues


def test_functions_and_locks_have_the_timeout_of_their_cache():
    region = meshcache.Cache("c", outage_timeout=timedelta(seconds=2)).region

    assert 2 == region.create_subregion("f").outage_timeout
    assert 2 == make_lock_region(region).outage_timeout


@pytest.mark.parametrize("timeout", [-1, 601, "soon", True, float("nan")])
def test_an_invalid_timeout_is_refused(timeout):
    with pytest.raises(meshcache.ConfigError, match="from 0 to 600"):
        meshcache.Cache("c", outage_timeout=timeout)
