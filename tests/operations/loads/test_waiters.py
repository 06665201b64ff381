"""Waiters that get no value run their loaders at the same time, not in turns."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Barrier, Event

import pytest

import meshcache
from meshcache.runtime.loading.chain import skip_store
from meshcache.store.outcomes import MAX_AWAITED_LOADS
from tests.conftest import PATIENCE

pytestmark = pytest.mark.slow


def raise_privately():
    skip_store()
    raise KeyError


def raise_uncopyable():
    raise KeyError(object())


ENDINGS = {
    "unsupported": object,
    "large": lambda: bytes(9_000_000),
    "private": skip_store,
    "tags": lambda: meshcache.tag(*map(str, range(1025))),
    "private error": raise_privately,
    "uncopyable error": raise_uncopyable,
}


@pytest.fixture
def pool():
    with ThreadPoolExecutor(16) as threads:
        yield threads


@contextmanager
def held_load(pool, call, key, loader, **options):
    """Start a load, which runs *loader* when the block ends."""
    started, may_finish = Event(), Event()

    def load(*args):
        started.set()
        may_finish.wait(3 * PATIENCE)
        return loader(*args)

    future = pool.submit(call, key, load, **options)
    assert started.wait(PATIENCE)
    try:
        yield
    finally:
        may_finish.set()
        future.exception(PATIENCE)


def start_waiters(pool, spot, method, *args, **options):
    """Call *method* from a thread and from a task of each host."""
    caches = spot.cache(), spot.far()
    threads = [pool.submit(getattr(c, method), *args, **options) for c in caches]
    tasks = [getattr(c, f"a{method}")(*args, **options) for c in caches]
    return threads + [pool.submit(asyncio.run, task) for task in tasks]


@pytest.mark.parametrize("ending", ENDINGS)
def test_waiters_for_an_unshared_result_load_together(spot, pool, until, ending):
    key, meeting = spot.key(), Barrier(4, timeout=PATIENCE)
    with held_load(pool, spot.cache().get_or_load, key, ENDINGS[ending]):
        waiters = start_waiters(pool, spot, "get_or_load", key, meeting.wait)
        until(lambda: spot.waiting() == 4)

    assert [0, 1, 2, 3] == sorted(waiter.result() for waiter in waiters)


@pytest.mark.parametrize(
    ("loader", "ttl"),
    [
        pytest.param(lambda _keys: {}, 60, id="omitted"),
        pytest.param(lambda keys: dict.fromkeys(keys, object()), 60, id="unsupported"),
        pytest.param(lambda keys: dict.fromkeys(keys, "v"), 0, id="no ttl"),
    ],
)
def test_waiting_batches_load_together_in_one_call_each(spot, pool, until, loader, ttl):
    keys, meeting, calls = spot.keys(5), Barrier(4, timeout=PATIENCE), []

    def load(missing):
        calls.append(missing)
        meeting.wait()
        return dict.fromkeys(missing, "v")

    with held_load(pool, spot.cache().get_or_load_many, keys, loader, ttl=ttl):
        waiters = start_waiters(pool, spot, "get_or_load_many", keys, load)
        until(lambda: spot.waiting() == 4)

    assert [dict.fromkeys(keys, "v")] * 4 == [waiter.result() for waiter in waiters]
    assert 4 == len(calls)


def test_batches_load_each_key_of_an_interrupted_batch_once(spot, pool, until):
    keys, loaded = spot.keys(20), []

    def interrupt(_keys):
        raise KeyboardInterrupt

    def load(missing):
        loaded.extend(missing)
        return dict.fromkeys(missing, "v")

    with held_load(pool, spot.cache().get_or_load_many, keys, interrupt):
        waiters = start_waiters(pool, spot, "get_or_load_many", keys, load)
        until(lambda: spot.waiting() == 4)

    assert [dict.fromkeys(keys, "v")] * 4 == [waiter.result() for waiter in waiters]
    assert keys == sorted(loaded)


def test_one_waiter_at_a_time_takes_over_from_interrupted_loads(spot, pool, until):
    key, loads, interrupted = spot.key(), [], 2 * MAX_AWAITED_LOADS

    def load():
        loads.append(None)
        if len(loads) <= interrupted:
            Event().wait(0.05)  # The others join this load meanwhile.
            raise KeyboardInterrupt

    with held_load(pool, spot.cache().get_or_load, key, load):
        for _ in range(12):
            pool.submit(spot.cache().get_or_load, key, load)
        until(lambda: spot.waiting() == 12)
    pool.shutdown()

    assert interrupted + 1 == len(loads)


HOLDER = """
import sys, time, meshcache
_, name, folder = sys.argv
node = meshcache.start(cluster=name, runtime_dir=folder, observer=True, host_lane=False)
node.wait_ready(peers=2, timeout=30)
hold = lambda keys: print(flush=True) or time.sleep(60)
node.cache("c").get_or_load_many(range(200), hold)
"""


@pytest.mark.processes
def test_each_key_of_a_killed_worker_is_loaded_once_more(
    make_pair, pool, until, cluster, tmp_path
):
    nodes, loaded = make_pair(), []

    def load(keys):
        loaded.extend(keys)
        return dict.fromkeys(keys, "v")

    command = [sys.executable, "-c", HOLDER, cluster, tmp_path]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as holder:
        try:
            assert holder.stdout.readline()
            waiters = [
                pool.submit(node.cache("c").get_or_load_many, range(first, 200), load)
                for node in nodes
                for first in range(0, 200, 25)
            ]
            until(lambda: sum(node.stats()["waited"] for node in nodes) == 16)
            assert [] == loaded
        finally:
            holder.kill()

    assert all({"v"} == {*waiter.result().values()} for waiter in waiters)
    assert [*range(200)] == sorted(loaded)


def test_after_its_wait_timeout_a_waiter_loads_for_itself(spot, pool):
    key = spot.key()
    with held_load(pool, spot.cache().get_or_load, key, lambda: "first"):
        waiters = start_waiters(
            pool, spot, "get_or_load", key, lambda: "own", wait_timeout=0.02
        )
        assert ["own"] * 4 == [waiter.result(PATIENCE) for waiter in waiters]

    assert "first" == spot.far().get(key)


def test_within_its_wait_timeout_a_waiter_shares_the_load(spot, pool, until):
    key = spot.key()
    with held_load(pool, spot.cache().get_or_load, key, lambda: "first"):
        waiters = start_waiters(
            pool, spot, "get_or_load", key, lambda: "own", wait_timeout=20
        )
        until(lambda: spot.waiting() == 4)

    assert ["first"] * 4 == [waiter.result() for waiter in waiters]


def test_after_its_wait_timeout_a_batch_loads_in_one_call(spot, pool, do):
    keys, cache = spot.keys(5), spot.far(wait_timeout=0.02)
    with held_load(pool, spot.cache().get_or_load_many, keys, dict.fromkeys):
        found = do(cache, "get_or_load_many", keys, lambda k: dict.fromkeys(k, len(k)))

    assert dict.fromkeys(keys, 5) == found


@pytest.mark.parametrize("decorator", ["memoize", "memoize_many"])
def test_a_memoized_function_has_a_wait_timeout(solo, name, pool, decorator):
    meeting = Barrier(2, timeout=PATIENCE)

    @getattr(solo.cache(name), decorator)(name="f", identity="code", wait_timeout=0.02)
    def function(keys):
        return dict.fromkeys(keys, meeting.wait())

    assert [0, 1] == sorted(found[7] for found in pool.map(function, [[7], [7]]))


@pytest.mark.parametrize("wait_timeout", [None, 20])
def test_a_load_timeout_names_the_remedy(spot, pool, wait_timeout):
    key, cache = spot.key(), spot.far(wait_timeout=0.01)
    with (
        held_load(pool, spot.cache().get_or_load, key, int),
        pytest.raises(meshcache.LoadTimeout, match="wait_timeout="),
    ):
        cache.get_or_load(key, int, load_timeout=0.05, wait_timeout=wait_timeout)


@pytest.mark.parametrize("seconds", [0, -1, "1", True, float("nan")])
def test_an_invalid_wait_timeout_is_refused(seconds):
    with pytest.raises(meshcache.ConfigError, match=r"wait_timeout=.*no limit"):
        meshcache.memoize(wait_timeout=seconds)
