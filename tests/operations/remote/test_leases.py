"""Callers that wait for a load at another host, over real connections."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from threading import Event

import pytest

from tests.transport.ends import break_accepted

pytestmark = pytest.mark.slow

REQUEST_TIMEOUT = 2.0


class Hosts:
    """An owner whose load of `key` is held open, and a caller on another host."""

    def __init__(self, make_node):
        settings = {"host_lane": False, "request_timeout": REQUEST_TIMEOUT}
        self.owner, self.caller = nodes = make_node(**settings), make_node(**settings)
        for node in nodes:
            node.wait_ready(peers=1, timeout=60)
        self.cache = self.caller.cache("c", near_ttl=0)
        me = self.owner.me.node_id
        owned = (key for key in count() if self.caller.owner("c", key).node_id == me)
        self.key, self.other_key = next(owned), next(owned)

    def count_waiting(self):
        return self.owner.stats()["engine"]["waiting"]

    def wait(self):
        return self.cache.get_or_load(self.key, lambda: "duplicate")

    async def await_value(self):
        return await self.cache.aget_or_load(self.key, lambda: "duplicate")

    @contextmanager
    def loading(self, value):
        started, finish = Event(), Event()

        def load():
            started.set()
            finish.wait(60)
            return value

        with ThreadPoolExecutor() as pool:
            pool.submit(self.owner.cache("c").get_or_load, self.key, load)
            assert started.wait(60)
            try:
                yield pool
            finally:
                finish.set()


@pytest.fixture
def hosts(make_node, until):
    hosts = Hosts(make_node)
    until(lambda: hosts.owner._runtime.complete and hosts.caller._runtime.complete)
    return hosts


def test_keepalives_hold_waiters_beyond_the_request_timeout(hosts, until):
    with hosts.loading("shared") as pool:
        waiters = pool.submit(hosts.wait), pool.submit(asyncio.run, hosts.await_value())
        until(lambda: hosts.count_waiting() == 2)
        with pytest.raises(TimeoutError):
            waiters[0].result(1.5 * REQUEST_TIMEOUT)

    assert [waiter.result() for waiter in waiters] == ["shared"] * 2


def test_waiting_tasks_block_no_reads_and_all_receive_a_large_value(hosts, until):
    value = bytes(500_000)  # The replies exceed the socket's buffer together.

    async def main():
        with hosts.loading(value):
            tasks = [asyncio.create_task(hosts.await_value()) for _ in range(60)]
            await asyncio.to_thread(until, lambda: hosts.count_waiting() == 60)
            await hosts.cache.aset(hosts.other_key, 1)
            assert await hosts.cache.aget(hosts.other_key) == 1
            tasks.pop().cancel()
            await asyncio.to_thread(until, lambda: hosts.count_waiting() == 59)
        return await asyncio.gather(*tasks)

    assert [found == value for found in asyncio.run(main())] == [True] * 59


def test_threads_that_share_a_connection_all_wait_for_a_slow_load(hosts, until):
    with ThreadPoolExecutor(20) as pool, hosts.loading("shared"):
        waiters = [pool.submit(hosts.wait) for _ in range(20)]
        until(lambda: hosts.count_waiting() == 20)
        with pytest.raises(TimeoutError):
            waiters[-1].result(1.5 * REQUEST_TIMEOUT)

    assert [waiter.result() for waiter in waiters] == ["shared"] * 20


def test_a_waiter_reconnects_and_its_old_request_is_dropped(hosts, until):
    loads = hosts.owner._runtime._engine.requests.loads
    with hosts.loading("shared") as pool:
        waiter = pool.submit(hosts.wait)
        until(hosts.count_waiting)
        (request,) = loads._open
        break_accepted(hosts.owner.me.data_address)
        until(lambda: request not in loads._open and hosts.count_waiting() == 1)

    assert waiter.result() == "shared"


def test_a_retry_does_not_join_the_load_that_has_just_failed(hosts, monkeypatch):
    # The engine's one-way release never arrives, as if the retry always overtook it.
    monkeypatch.setattr(hosts.caller._runtime, "end_load", lambda *_: None)
    with pytest.raises(ZeroDivisionError):
        hosts.cache.get_or_load(hosts.key, lambda: 1 / 0)

    assert hosts.cache.get_or_load(hosts.key, lambda: "new", load_timeout=5) == "new"
