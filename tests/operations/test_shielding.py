"""A write whose caller stops waiting runs to its end, on real connections."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

from meshcache.runtime import detached
from meshcache.transport import connections
from meshcache.wire.requests import REPLICATE, WRITE

anyio = pytest.importorskip("anyio")

pytestmark = pytest.mark.slow

KEYS = range(24)
HOST = {"host_lane": False, "replicas": 1, "request_timeout": 5}


@pytest.fixture(scope="module")
def hosts(make_standing, until):
    nodes = make_standing(HOST, HOST, HOST)
    until(lambda: all(node.settled for node in nodes), 60)
    return nodes


@pytest.fixture
def caches(hosts, name):
    """One cache on each host, which all have read its keys."""
    found = [node.cache(name) for node in hosts]
    found[0].set_many(dict.fromkeys(KEYS, 1), tags="red")
    assert all(len(cache.get_many(KEYS)) == len(KEYS) for cache in found)
    return found


async def cancel(call, turns=1):
    task = asyncio.create_task(call)
    for _ in range(turns):
        await asyncio.sleep(0)
    task.cancel()
    await asyncio.wait([task])
    return task.cancelled()


async def cancel_scope(call, _turns):
    with anyio.CancelScope() as scope:
        scope.cancel()
        await call
    return scope.cancelled_caught


async def leave_running(call, _turns):
    """The task is cancelled by the end of `asyncio.run`."""
    task = asyncio.create_task(call)
    await asyncio.sleep(0)
    return not task.done()


def assert_everywhere(caches, expected, keys=KEYS):
    caches[0].invalidate_tags("unused")  # This waits for the cancelled writes.
    for cache in caches:
        assert cache.get_many(keys) == dict.fromkeys(keys if expected else (), expected)
    counters = caches[0].node.stats()["engine"]
    assert counters["outbox_pending"] == counters["outbox_sent"] == 0


LARGE = "x" * 100_000
WRITES = {
    "set": (lambda cache, key: cache.aset(key, 2), 2),
    "large": (lambda cache, key: cache.aset(key, LARGE), LARGE),
    "incr": (lambda cache, key: cache.aincr(key), 2),
    "delete": (lambda cache, key: cache.adelete(key), None),
    "batch": (lambda cache, _: cache.aset_many(dict.fromkeys(KEYS, 2)), 2),
}


@pytest.mark.parametrize("write", WRITES)
def test_a_cancelled_write_is_done_once_although_its_loop_closes(caches, write):
    call, expected = WRITES[write]

    async def request(key):
        if key % 4:  # The others have no connection yet.
            await caches[0].aget_many(range(100, 120))
        how = cancel, cancel_scope, leave_running
        return await how[key % 3](call(caches[0], key), 1 + key // 8)

    assert sum(asyncio.run(request(key)) for key in KEYS)
    assert_everywhere(caches, expected)


def test_other_tasks_get_their_replies_beside_cancelled_ones(caches):
    async def count(key):
        for turns in range(8):
            await cancel(caches[0].aincr(key), 1 + turns % 4)
            await caches[0].aincr(key)

    async def count_all():
        await asyncio.gather(*map(count, KEYS))

    asyncio.run(count_all())

    assert_everywhere(caches, 17)


def test_a_sync_write_that_blocks_the_loop_follows_a_cancelled_batch(hosts, name):
    caches = [node.cache(name, wait_for_backup=False) for node in hosts]
    others = range(100, 1200)

    async def write():
        assert await cancel(caches[0].aset_many(dict.fromkeys([*others, *KEYS], 1)))
        mine = hosts[0].me.node_id
        for key in sorted(KEYS, key=lambda k: hosts[0].owner(name, k).node_id != mine):
            caches[0].set(key, 2)

    asyncio.run(write())

    assert_everywhere(caches, 2)
    assert_everywhere(caches, 1, others)


def test_a_cancelled_invalidation_reaches_every_host(caches, until):
    assert asyncio.run(cancel(caches[0].ainvalidate_tags("red")))

    until(lambda: not any(cache.get_many(KEYS) for cache in caches))
    assert_everywhere(caches, None)


def test_a_lock_that_nobody_waits_for_is_released(caches):
    locks = [caches[0].lock(key, ttl=None) for key in KEYS]
    cancelled = [k for k in KEYS if asyncio.run(cancel_scope(locks[k].aacquire(), 0))]

    assert cancelled
    assert all(locks[key].acquire(blocking=False) for key in cancelled)


@pytest.mark.parametrize("write", ["set", "incr"])
def test_a_signal_that_interrupts_the_wait_leaves_the_write_running(
    caches, monkeypatch, write
):
    receive, signals = connections.Connections._receive, []

    def interrupt(self, part, flags, *others):
        if part.kind in {WRITE, REPLICATE} and not flags and signals:
            raise signals.pop()
        return receive(self, part, flags, *others)

    monkeypatch.setattr(connections, "_exchange_at_once", lambda *_: None)
    monkeypatch.setattr(connections.Connections, "_receive", interrupt)
    for key in KEYS:
        signals.append(KeyboardInterrupt())
        with pytest.raises(KeyboardInterrupt):
            getattr(caches[0], write)(key, 2)

    assert_everywhere(caches, 2 if write == "set" else 3)


@pytest.fixture
def apart(make_pair, owned_by, until):
    """The cache of two hosts, and a key of the second that has the value "old"."""
    one, two = make_pair(host_lane=False)
    until(lambda: one.settled and two.settled)
    one.cache("c").set(key := owned_by(two, "c"), "old")
    return one.cache("c"), two.cache("c"), key


def test_a_write_over_the_limit_goes_to_the_outbox(apart, until, monkeypatch):
    mine, theirs, key = apart
    held = []
    monkeypatch.setattr(detached, "MAX_WRITES", 1)
    with monkeypatch.context() as patch:
        patch.setattr(
            detached.DetachedWrites, "start_task", lambda *job: held.append(job)
        )
        assert asyncio.run(cancel(mine.aset(key, "first")))
        assert asyncio.run(cancel(mine.aset(key, "second")))

    until(lambda: theirs.get(key) is None)
    (job,) = held
    detached.DetachedWrites.start_task(*job)


def test_a_node_finishes_its_cancelled_writes_before_it_stops(apart):
    mine, theirs, _ = apart
    values = dict.fromkeys(range(2500), "new")
    mine.node.drain()

    assert asyncio.run(cancel(mine.aset_many(values)))
    mine.node.stop()

    assert theirs.get_many(values) == values


def test_a_cancelled_write_leaves_the_later_one_of_another_host(apart, runner, until):
    mine, theirs, key = apart
    runner.run(mine.aset(key, "old"))
    assert runner.run(cancel(mine.aset(key, "cancelled")))
    until(lambda: theirs.get(key) == "cancelled")

    theirs.set(key, "confirmed")

    assert_everywhere([mine, theirs], "confirmed", [key])


UNDER_GEVENT = """
from gevent import monkey; monkey.patch_all()
import sys, gevent, meshcache

settings = {"cluster": sys.argv[1], "runtime_dir": sys.argv[2], "host_lane": False}
with meshcache.Node(**settings, observer=True, request_timeout=20) as node:
    cache, timeouts = node.wait_ready(peers=1).cache("c"), 0
    cache.set("count", 0)
    keys = 0
    # On a busy machine, most replies arrive before their caller has begun to wait.
    while timeouts < 50:
        key, keys = keys, keys + 1
        for write in (lambda: cache.set(key, "new"), lambda: cache.incr("count")):
            try:
                with gevent.Timeout(0):
                    write()
            except gevent.Timeout:
                timeouts += 1
print(keys)
"""


@pytest.mark.processes
def test_a_write_outlasts_a_timeout_of_gevent(make_node, cluster, tmp_path):
    pytest.importorskip("gevent")
    cache = make_node(host_lane=False).wait_ready().cache("c")

    command = [sys.executable, "-c", UNDER_GEVENT, cluster, tmp_path]
    keys = range(int(subprocess.check_output(command, timeout=120)))

    assert cache.get_many(keys) == dict.fromkeys(keys, "new")
    assert cache.get("count") == len(keys)
