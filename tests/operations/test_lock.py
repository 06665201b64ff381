"""`Cache.lock`, on one host and on two."""

from __future__ import annotations

import asyncio
import os

import pytest

import meshcache
from meshcache import Cache, ConfigError, LockNotHeld, LockTimeout, NodeClosed
from meshcache.errors import PeerUnavailable


def test_only_the_holder_extends_and_releases(spot, do):
    first, second = spot.cache().lock("job", 30), spot.far().lock("job", 30)

    assert do(first, "acquire")
    assert not do(second, "acquire", blocking=False)
    assert (True, 0) == (do(second, "locked"), do(second, "remaining"))
    with pytest.raises(LockNotHeld):
        do(second, "release")
    do(first, "extend", 300)
    assert 200 < do(first, "remaining") < 301
    do(first, "release")
    assert do(second, "acquire", blocking=False)


def test_holders_never_overlap_and_tokens_grow(pair, name, together):
    caches = [node.cache(name, near_ttl=0) for node in pair]
    locks = [cache.lock("job") for cache in caches]
    tokens = []

    def work(index):
        cache = caches[index % 2]
        for _ in range(10):
            with locks[index % 2] as lock:
                tokens.append(lock.token)
                cache.set("count", cache.get("count", 0) + 1)

    assert [None] * 4 == together(4, work)
    assert 40 == caches[0].get("count")
    assert sorted(set(tokens)) == tokens


def test_waiting_times_out_until_the_lock_is_released_by_force(solo, name, runner):
    solo.cache(name).lock("job", None).acquire()
    lock = solo.cache(name).lock("job", timeout=0.01)

    async def enter():
        async with lock:
            return lock.token

    with pytest.raises(LockTimeout), lock:
        pass
    with pytest.raises(LockTimeout):
        runner.run(enter())
    lock.release(force=True)
    assert runner.run(enter())


def test_locks_are_apart_from_keys_clears_bypass_and_other_caches(solo, name):
    cache = solo.cache(name)

    with meshcache.bypass(), cache.lock("job"):
        cache.delete("job")
        cache.clear()

        assert not cache.lock("job").acquire(blocking=False)
        assert solo.cache(f"{name}2").lock("job").acquire(blocking=False)


@pytest.mark.slow
def test_a_cancelled_acquire_leaves_the_lock_free(pair, name, runner):
    async def cancel(lock, turns):
        task = asyncio.create_task(lock.aacquire())
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        return task.cancelled()

    locks = [pair[0].cache(name).lock(number) for number in range(60)]
    runner.run(pair[0].cache(name).aget_many(range(30)))  # Connect first.
    cancelled = [x for n, x in enumerate(locks) if runner.run(cancel(x, 1 + n % 4))]

    assert cancelled
    assert all(lock.acquire(blocking=False) for lock in cancelled)


def test_a_cache_that_ignores_failed_writes_grants_no_lock(node):
    lock = node.cache("jobs", on_unreachable="ignore").lock("job")
    node.stop()

    with pytest.raises(NodeClosed):
        lock.acquire()


def test_a_failed_release_can_be_repeated(solo, name, monkeypatch):
    def fail(*_, **__):
        raise PeerUnavailable("the owner cannot be reached")

    lock = solo.cache(name).lock("job", None)
    lock.acquire()
    with monkeypatch.context() as patch:
        patch.setattr("meshcache.operations.lock.write_blocking", fail)
        with pytest.raises(PeerUnavailable):
            lock.release()
    lock.release()

    assert not lock.locked()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_does_not_hold_the_lock_of_its_parent(solo, name):
    with solo.cache(name).lock("job") as lock:
        if not (child := os.fork()):
            os._exit(lock.token is not None or lock._in_use.locked())

        assert os.waitpid(child, 0)[1] == 0


@pytest.mark.parametrize("options", [{"ttl": 0}, {"ttl": "5"}, {"timeout": -1}])
def test_invalid_times_are_rejected(options):
    with pytest.raises(ConfigError, match=next(iter(options))):
        Cache("jobs").lock("job", **options)


# These come last: `meshcache_time` restarts the nodes that the tests above share.


@pytest.mark.slow
def test_an_expired_holder_cannot_disturb_the_next(meshcache_time, do):
    late, current = Cache("jobs").lock("job", 5), Cache("jobs").lock("job", 5)
    late.acquire()
    meshcache_time.advance(6)

    assert current.acquire(blocking=False)
    assert current.token > late.token
    for operation in ("extend", "release"):
        with pytest.raises(LockNotHeld, match="expired"):
            do(late, operation)
    current.release()


def test_expiry_is_reported_unless_the_body_raised(meshcache_time):
    lock = Cache("jobs").lock("job", 5)

    with pytest.raises(LockNotHeld), lock:
        meshcache_time.advance(6)
    with pytest.raises(KeyError), lock:
        raise KeyError(meshcache_time.advance(6))
