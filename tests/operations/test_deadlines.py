"""Real nodes execute no write after its deadline, and wait for none that has ended."""

from __future__ import annotations

import asyncio
import time

import pytest

from meshcache.clock import monotonic, time_ns
from meshcache.hashing import key_hash
from meshcache.operations.steps import run
from meshcache.store.changes import NOTHING, Clock, apply_write
from meshcache.store.segment import Code, Segment
from meshcache.store.store import Store
from meshcache.wire import requests
from meshcache.wire.messages import Change, Verb, When

pytestmark = pytest.mark.slow

KEYS = b"c\0one", b"c\0two"


@pytest.mark.parametrize("count", [1, 2])
@pytest.mark.parametrize("kind", [requests.WRITE, requests.WRITE_WAIT])
def test_an_owner_that_pauses_in_python_does_not_write_afterwards(
    node, until, monkeypatch, kind, count
):
    runtime, entered = node.wait_ready()._runtime, []
    deadline = monotonic() + 0.3

    def pause_before(write):
        def pause(*arguments):
            time.sleep(max(0.0, deadline + 0.01 - monotonic()))
            result = yield from write(*arguments)
            entered.append(result)
            return result

        return pause

    for name in ("write", "write_many"):
        monkeypatch.setattr(Store, name, pause_before(getattr(Store, name)))
    strings = [
        requests.encode_verb(Verb.SET, deadline),
        *(requests.encode_change(Change(key, b"late", -1)) for key in KEYS[:count]),
    ]
    frame = requests.encode_request(kind, 1, node.me.epoch, strings)
    if kind == requests.WRITE:
        runtime._engine.request_handler.answer(b"", frame, monotonic())
    else:
        request = requests.decode_request(frame)
        runtime._driver.post(lambda engine, now: engine.serve(request, b"", now))
    until(lambda: entered.count(Code.LATE) == count)

    assert not any(runtime.store.get(key, key_hash(key), 0.0) for key in KEYS)


def test_a_lock_is_cleaned_up_although_its_owner_paused_while_adding_it(
    make_node, monkeypatch
):
    monkeypatch.setattr("meshcache.native.segment", lambda: None)
    store, key = make_node().wait_ready()._runtime.store, KEYS[0]
    stamp, results = Segment._draw_version, []

    def write(verb, when):
        item, clock = Change(key, b"holder", -1, 0, when), Clock(monotonic(), time_ns())
        return run(None, apply_write(store, verb, item, key_hash(key), clock))

    def clean_up_during_the_pause(*arguments):
        version = stamp(*arguments)
        results.append(write(Verb.DELETE, When.SAME))
        return version

    monkeypatch.setattr(Segment, "_draw_version", clean_up_during_the_pause)
    monkeypatch.setattr("meshcache.host.locks.ByteLock.is_slow", lambda _: False)
    write(Verb.SET, When.NOTHING)

    assert [NOTHING] == results
    assert store.get(key, key_hash(key), 0.0) is None


@pytest.mark.parametrize("is_connected", [False, True])
def test_a_write_waits_only_for_the_reply_to_a_cancelled_one(
    make_pair, owned_by, runner, is_connected
):
    one, two = make_pair(host_lane=False, request_timeout=60, load_timeout=60)
    cache = one.cache("c")
    while not (one.settled and two.settled):
        time.sleep(0.01)
    key = owned_by(two, "c")
    cache.set(key, "old")

    async def write_twice():
        if is_connected:
            await cache.aset(key, "old")
        task = asyncio.create_task(cache.aset(key, "cancelled"))
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()
        await asyncio.wait_for(cache.aset(key, "new"), 15)

    runner.run(write_twice())

    assert "new" == cache.get(key) == two.cache("c").get(key)
