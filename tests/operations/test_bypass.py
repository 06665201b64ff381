"""`bypass` disables the caches for its own thread or task only."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest

import meshcache
from meshcache.operations.bypass import _state
from meshcache.testing import isolated


@pytest.fixture(autouse=True)
def node():
    with isolated() as alone:
        yield alone


@pytest.fixture
def users():
    return meshcache.Cache("users")


def test_reads_miss_and_loads_store_nothing(users):
    users.set("k", "stored")
    with meshcache.bypass():
        assert None is users.get("k")
        assert "loaded" == users.get_or_load("k", lambda: "loaded")
        assert "k" not in users

    assert "stored" == users.get("k")


def test_a_memoized_function_runs_on_every_call(users):
    calls = []

    @users.memoize(name="f")
    def load(key):
        calls.append(key)
        return len(calls)

    assert [1, 1] == [load(1), load(1)]
    with meshcache.bypass():
        assert [2, 3] == [load(1), load(1)]
    assert 1 == load(1)


def test_writes_and_invalidations_still_apply(users):
    users.set("k", "old")
    with meshcache.bypass():
        users.set("k", "new")
        users.set("other", 1)
        users.delete("other")

    assert "new" == users.get("k")
    assert None is users.get("other")


def test_other_threads_keep_using_the_cache(users):
    users.set("k", "stored")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(int).result()  # A thread that starts in the block may inherit it.
        with meshcache.bypass():
            assert "stored" == pool.submit(users.get, "k").result()


def test_a_thread_that_starts_in_the_block_uses_the_cache_afterwards(users):
    users.set("k", "stored")
    with ThreadPoolExecutor(1) as pool:
        with meshcache.bypass():
            pool.submit(int).result()

        assert "stored" == pool.submit(users.get, "k").result()


@pytest.mark.parametrize("threads_inherit", [False, True])
def test_a_task_that_is_created_in_the_block_keeps_the_bypass(
    users, monkeypatch, threads_inherit
):
    monkeypatch.setattr("meshcache.operations.bypass._THREADS_INHERIT", threads_inherit)
    users.set("k", "stored")

    async def read_in_task():
        with meshcache.bypass():
            task = asyncio.create_task(users.aget("k"))
        return await task

    assert asyncio.run(read_in_task()) is None


def test_a_thread_that_has_inherited_the_block_keeps_it_until_it_ends(
    users, monkeypatch
):
    monkeypatch.setattr("meshcache.operations.bypass._THREADS_INHERIT", True)
    users.set("k", "stored")
    with ThreadPoolExecutor(1) as pool:
        with meshcache.bypass():
            inherited = copy_context()
            assert pool.submit(inherited.run, users.get, "k").result() is None

        assert "stored" == pool.submit(inherited.run, users.get, "k").result()


def test_other_tasks_keep_using_the_cache(users):
    users.set("k", "stored")
    inside = asyncio.Event()
    over = asyncio.Event()

    async def without():
        with meshcache.bypass():
            inside.set()
            await over.wait()
            return await users.aget("k")

    async def main():
        task = asyncio.create_task(without())
        await inside.wait()
        found = await users.aget("k")
        over.set()
        return found, await task

    assert ("stored", None) == asyncio.run(main())


def test_nested_bypass_ends_with_the_outer_block(users):
    users.set("k", "stored")
    with meshcache.bypass():
        with meshcache.bypass():
            assert None is users.get("k")
        assert None is users.get("k")

    assert "stored" == users.get("k")


def test_a_cache_first_used_inside_the_block_is_bypassed(users):
    users.set("k", "stored")
    with meshcache.bypass():
        late = meshcache.Cache("users")
        late.set("other", 1)
        assert None is late.get("k")

    assert "stored" == late.get("k")


def test_reads_use_the_fast_path_again_after_the_block(users):
    with meshcache.bypass():
        users.get("k")
        assert None is users.region.runtime
    users.get("k")

    assert None is not users.region.runtime


def test_a_forked_child_does_not_wait_for_threads_of_the_parent(users):
    """There is none that could let the lock go."""
    with _state.lock:
        _state.after_fork_in_child()
        assert not _state.lock.locked()
