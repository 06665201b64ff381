"""Threads that still use a store while their process leaves it."""

from __future__ import annotations

import asyncio
import fcntl
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from types import SimpleNamespace

import pytest

import meshcache
from meshcache.clock import NEVER, monotonic, time_ns
from meshcache.hashing import key_hash
from meshcache.host.locks import SHARED, ByteLock
from meshcache.host.stores import open_private_store, open_store
from meshcache.operations.remote import broadcasts
from meshcache.store.access import LockUnavailable
from meshcache.store.layout import Words
from meshcache.store.segment import Code
from meshcache.store.store import Store
from tests.conftest import PATIENCE
from tests.host.test_stores import SIZE, done, opened, read, write

KEY = b"c\0k"
HASHED = key_hash(KEY)

CHANGES = {
    "write": lambda store: store.write(KEY, HASHED, b"new", NEVER, 0.0, time_ns()),
    "take": lambda store: store.acquire_lease(
        KEY, HASHED, monotonic(), time_ns(), monotonic() + 1, store.me, 2**63, (), 0
    ),
    "sweep": lambda store: store.sweep(),
    "clear": lambda store: store.clear(b"other", time_ns()),
    "tags": lambda store: store.invalidate_tags([1], time_ns()),
}


@pytest.fixture(params=["shared", "private"])
def handle(request, tmp_path):
    if request.param == "shared":
        made = opened(open_store(tmp_path / "user" / "cluster", SIZE))
    else:
        made = opened(open_private_store(SIZE))
    write(made, KEY, b"old")
    return made


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_after_leaving_fails_without_waiting_and_loses_nothing(handle, change):
    handle.leave()

    with pytest.raises(LockUnavailable):
        next(CHANGES[change](handle.store))
    assert b"old" == read(handle, KEY)


@pytest.mark.parametrize("change", ["write", "clear"])
def test_a_waiting_change_fails_when_its_process_leaves(handle, change):
    store = handle.store
    segment = store.segments[HASHED >> store.shift]
    steps = CHANGES[change](store)

    def start_waiting():
        assert segment.enter()
        assert next(steps) > 0
        segment.leave()

    done(store.with_shared_lock(start_waiting))
    handle.leave()

    with pytest.raises(LockUnavailable):
        next(steps)


def test_releasing_a_lock_after_leaving_does_not_allow_writes_again(handle):
    segment = handle.store.segments[HASHED >> handle.store.shift]
    assert segment.enter()
    handle.leave()
    segment.leave()

    assert Code.BUSY == segment.write(KEY, HASHED, b"new", NEVER, 0.0, time_ns())
    assert b"old" == read(handle, KEY)


def test_releasing_a_lock_while_its_file_is_closed_is_harmless(tmp_path, monkeypatch):
    handle = open_store(tmp_path / "user" / "cluster", SIZE)
    lock, lockf = ByteLock(handle.locks, SHARED), fcntl.lockf
    assert lock.try_lock()

    def leave_and_unlock(*arguments):
        monkeypatch.undo()
        handle.leave()
        lockf(*arguments)

    monkeypatch.setattr(fcntl, "lockf", leave_and_unlock)
    lock.free()

    assert not lock.try_lock()


def test_retiring_after_leaving_does_not_mark_the_next_user_of_the_slot(tmp_path):
    path = tmp_path / "user" / "cluster"
    left = opened(open_store(path, SIZE, linger=60))
    left.leave()
    replacement = open_store(path, SIZE)
    before = replacement.store.shared.processes.tolist()

    assert left.retire(epoch=1)
    assert before == left.store.shared.processes.tolist()
    replacement.leave()


def test_a_segment_that_is_reopened_after_leaving_refuses_its_lock(tmp_path):
    handle = opened(open_store(tmp_path / "user" / "cluster", SIZE, linger=60))
    store = handle.store
    handle.leave()
    before, store.headers[0][Words.MOVED] = store.segments, 1
    store.follow_resizes()
    store.headers[0][Words.MOVED] = 0

    assert before[0] is not store.segments[0]
    assert not store.segments[0].enter()


@pytest.mark.parametrize("lock", ["segment", "shared"])
def test_leaving_keeps_the_lock_file_open_until_a_change_has_ended(
    tmp_path, until, lock
):
    handle = opened(open_store(tmp_path / "user" / "cluster", SIZE))
    store, started, was_open = handle.store, threading.Event(), []

    def change():
        started.set()
        until(lambda: store.closed)
        threading.Event().wait(0.05)  # Long enough for `leave`, if it did not wait.
        was_open.append(handle.locks.fd >= 0)

    steps = (
        store.with_segment_lock(0, change)
        if lock == "segment"
        else store.with_shared_lock(change)
    )
    with ThreadPoolExecutor(1) as pool:
        ended = pool.submit(done, steps)
        assert started.wait(PATIENCE)
        handle.leave()
        ended.result()

    assert [True] == was_open
    assert handle.locks.fd < 0


def test_a_change_does_not_start_if_its_process_leaves_as_it_takes_the_lock(handle):
    store, changed = handle.store, []
    segment = store.segments[0]

    def enter_and_leave_store():
        assert segment.enter()
        store.segments = (segment, *store.segments[1:])
        handle.leave()
        return True

    racing = SimpleNamespace(enter=enter_and_leave_store, leave=segment.leave)
    store.segments = (racing, *store.segments[1:])

    with pytest.raises(LockUnavailable):
        done(store.with_segment_lock(0, lambda: changed.append(True)))
    assert not changed


def test_a_store_that_is_opened_during_leaving_is_not_removed(tmp_path, monkeypatch):
    path = tmp_path / "user" / "cluster"
    leaving = open_store(path, SIZE, linger=0)
    close, opening = leaving.store.close, []

    with ThreadPoolExecutor(1) as pool:

        def open_and_close():
            if not opening:
                opening.append(pool.submit(open_store, path, SIZE, linger=0))
                wait(opening, timeout=0.2)  # Long enough, if opening did not wait.
            close()

        monkeypatch.setattr(Store, "close", lambda _: open_and_close())
        leaving.leave()
        replacement = opening[0].result(PATIENCE)

    monkeypatch.undo()
    assert replacement.is_current
    replacement.leave()


@pytest.mark.parametrize(
    ("operation", "arguments"), [("clear", ()), ("invalidate_tags", ("red",))]
)
def test_an_invalidation_that_overlaps_stop_raises_node_closed(
    node, monkeypatch, do, operation, arguments
):
    cache = node.cache("users")
    cache.set(1, "Ada", tags=["red"])

    def stop_and_read_clock():
        node.stop()
        return time_ns()

    monkeypatch.setattr(broadcasts, "time_ns", stop_and_read_clock)

    with pytest.raises(meshcache.NodeClosed, match=operation):
        do(cache, operation, *arguments)


def test_a_set_that_overlaps_stop_fails_and_hides_the_old_value(node, runner):
    cache = node.cache("users")
    cache.set(1, "Ada")
    runtime = cache.region.runtime
    store, (key, hashed) = runtime.store, cache.region.locate_key(runtime, 1)
    segment = store.segments[hashed >> store.shift]

    async def stop_during_set():
        assert segment.enter()
        waiting = asyncio.create_task(cache.aset(1, "Grace"))
        await asyncio.sleep(0)
        segment.leave()
        node.stop()
        await waiting

    with pytest.raises(meshcache.NodeClosed, match="set in cache"):
        runner.run(stop_during_set())
    assert None is store.get(key, hashed, monotonic())
