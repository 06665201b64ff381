"""Settings that are bounds hold at their values, on real nodes.

The bounds of the store, of batches, keys, refreshes, loader threads and the member list
are tested beside their code.
"""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from random import Random
from unittest.mock import Mock

import pytest
import zmq

from meshcache import ConfigError
from meshcache.config import Config
from meshcache.engine.cluster.calls import Calls
from meshcache.engine.ops import CancelRequest
from meshcache.testing import isolated
from meshcache.transport.sockets import Sockets
from meshcache.wire.messages import Gossip
from tests.membership.conftest import Story, make_member, sent

pytestmark = pytest.mark.slow


@pytest.fixture
def make_hosts(make_pair, until):
    def make(**settings):
        nodes = make_pair(host_lane=False, request_timeout=10, **settings)
        until(lambda: all(node.settled for node in nodes), 30)
        return nodes

    return make


def get_runtime(node):
    return node.cache("c").region.attached()


def find_own_key(node):
    cache, runtime = node.cache("c"), get_runtime(node)
    located = ((n, cache.region.locate_key(runtime, n)[1]) for n in range(1000))
    return next(key for key, hashed in located if runtime.store.holds(hashed))


@pytest.mark.parametrize("is_remote", [False, True])
def test_max_waiters_bounds_the_callers_of_other_hosts(make_hosts, until, is_remote):
    owner, other = make_hosts(max_waiters=2)
    key, begun, finish = find_own_key(owner), threading.Event(), threading.Event()
    callers = (other if is_remote else owner).cache("c")

    def load_slowly():
        begun.set()
        finish.wait(30)
        return "shared"

    with ThreadPoolExecutor(6) as pool:
        pool.submit(owner.cache("c").get_or_load, key, load_slowly)
        begun.wait(30)
        calls = [pool.submit(callers.get_or_load, key, lambda: "own") for _ in range(5)]
        until(lambda: sum(call.done() for call in calls) >= 3 * is_remote, 30)
        finish.set()

    assert 3 * is_remote == [call.result() for call in calls].count("own")


@contextmanager
def pause_io_thread(node):
    paused, resume = threading.Event(), threading.Event()
    get_runtime(node)._driver.post(lambda *_: (paused.set(), resume.wait(30)))
    paused.wait(30)
    try:
        yield
    finally:
        resume.set()


def test_mailbox_bounds_the_calls_that_wait_for_the_io_thread(make_node):
    node = make_node(mailbox=2)
    submit = partial(get_runtime(node)._driver.submit, None, CancelRequest(Mock()))

    with pause_io_thread(node):
        assert [True, True, False] == [submit() for _ in range(3)]


def test_max_requests_bounds_the_messages_that_await_a_reply():
    context = Mock(config=Config(max_requests=2), now=0.0, rng=Random(0))
    calls = Calls(context, Mock(), Mock(timeout=0.5), Mock(), Mock())
    first, second, third = (calls.ask(Mock(avoided=False), Mock()) for _ in range(3))
    next(first), next(second)

    assert [] == [*third]  # It ends without waiting.
    assert (2, 2) == (len(calls), context.send.call_count)


def test_max_requests_does_not_turn_reads_into_misses(make_hosts):
    owner, other = make_hosts(max_requests=4)
    key, cache = find_own_key(owner), other.cache("c", near_ttl=0)
    owner.cache("c").set(key, 1)

    async def read():
        return await asyncio.gather(*(cache.aget(key) for _ in range(50)))

    assert [1] * 50 == asyncio.run(read())


def test_loader_tasks_bounds_the_loaders_that_run_for_peers(make_hosts):
    nodes, ran = make_hosts(loader_tasks=2), []

    async def call_all():
        finish = asyncio.Event()

        def memoize(node):
            async def load(number):
                ran.append(node)
                if number >= 0:
                    if len(ran) == 42:
                        finish.set()
                    await finish.wait()

            options = {"name": "f", "identity": "code", "fill": "owner"}
            return node.cache("c").memoize(**options)(load)

        near, far = map(memoize, nodes)
        await far(-1), await far(-2)  # The owner learns its event loop.
        await asyncio.wait_for(asyncio.gather(*map(near, range(40))), 20)

    asyncio.run(call_all())

    assert 2 == ran[2:].count(nodes[1])


def test_max_updates_bounds_the_updates_on_one_message():
    others = [make_member(f"m{number}") for number in range(9)]
    story = Story(*others, max_updates=3)

    messages = sent(story.until(story.now + 1), Gossip)

    assert 3 == max(len(message.updates) for message in messages)


def test_the_high_water_marks_bound_the_queues_of_connections(make_node, free_port):
    config = make_node(control_hwm=17, data_hwm=19).config
    sockets = Sockets(config, Mock(keys=[None]))
    try:
        for plane, limit in (sockets.control, 17), (sockets.data, 19):
            dealer, monitor = sockets.dial(f"127.0.0.1:{free_port()}", plane, None)
            with dealer, monitor:
                assert limit == dealer.getsockopt(zmq.SNDHWM)
    finally:
        sockets.context.destroy(0)


@pytest.mark.parametrize(
    ("settings", "kept"), [({"near_entries": 5}, 5), ({"near_bytes": 3500}, 3)]
)
def test_the_near_cache_keeps_to_its_bounds(settings, kept):
    with isolated(**settings) as node:
        cache = node.cache("c")
        cache.set_many(dict.fromkeys(range(20), b"x" * 1000))
        for key in sorted([*range(20)] * 3):
            cache.get(key)

        assert 0 < len(get_runtime(node).near) <= kept


@pytest.mark.parametrize("make_tag", [str, lambda _: "same"])
@pytest.mark.parametrize(
    "use",
    [
        lambda cache, tags: cache.set("k", 1, tags=tags),
        lambda cache, tags: cache.set_many({"k": 1}, tags=tags),
        lambda cache, tags: cache.get_or_load("k", int, tags=tags),
        lambda cache, tags: cache.invalidate_tags(tags),
        lambda cache, tags: cache.memoize(name="f", tags=tags)(lambda: 1),
        lambda cache, tags: cache.memoize(name="f", tags=lambda: tags)(lambda: 1)(),
    ],
)
def test_endless_tags_are_refused(use, make_tag):
    numbers = iter(range(10**6))
    with isolated() as node, pytest.raises(ConfigError, match="iterable ends"):
        use(node.cache("c"), map(make_tag, numbers))

    assert next(numbers) < 200_000
