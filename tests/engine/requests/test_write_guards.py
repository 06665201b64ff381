"""A write is not given up while it can still be executed."""

from __future__ import annotations

import pytest

from meshcache.engine.ops import SelectUpstreams
from meshcache.engine.replication.follower import Follower
from meshcache.hashing import partition_of
from meshcache.operations.remote import writes
from meshcache.operations.remote.reads import read_remote
from meshcache.operations.remote.retry import MIN_BYTES_PER_SECOND
from meshcache.store.changes import NOT_OURS
from meshcache.store.partitions import State
from meshcache.store.store import LockUnavailable, Store
from meshcache.wire.messages import Status, Verb
from tests.engine.calls import KEYS, start
from tests.engine.replication.test_failover_guards import encode
from tests.engine.replication.test_two_holders import time_call
from tests.engine.stalls import claim_without_copying

pytestmark = pytest.mark.slow


def refuse(*_):
    return NOT_OURS
    yield


def block(*_):
    raise LockUnavailable
    yield


@pytest.mark.parametrize("fail", [refuse, block])
def test_a_write_that_fails_once_on_its_own_host_is_retried(world, monkeypatch, fail):
    mesh = start(world)
    key, apply_write, failures = mesh.key_on("host-0"), writes.apply_write, [fail]
    mesh.do(0, mesh.write, key, b"old")

    def fail_once(*arguments, **keywords):
        return failures.pop()() if failures else apply_write(*arguments, **keywords)

    with monkeypatch.context() as patch:
        patch.setattr(Store, "holds", lambda *_: False)  # As if it were still arriving.
        patch.setattr("meshcache.operations.writes.write_here", lambda *_: None)
        patch.setattr(writes, "apply_write", fail_once)
        result = mesh.do(0, mesh.write, key, b"new")

    assert ([], Status.HIT) == (failures, getattr(result, "status", result))
    assert b"new" == mesh.do(1, mesh.read, key)


def test_a_large_write_has_more_time_to_arrive_than_a_small_one(world):
    mesh = start(world)
    key = mesh.key_on("host-1")
    mesh.do(0, mesh.write, key, b"old")
    runtime = mesh.runtime(mesh.simulator.seats[0])
    upstream = runtime.upstreams.by_host[runtime.routes[partition_of(mesh.hash(key))]]
    size, log = int(MIN_BYTES_PER_SECOND), writes.WriteLog()
    region = mesh.cache(mesh.simulator.seats[0], "c").region
    call = writes._RemoteWrite(runtime, Verb.SET, [], [], region=region, log=log)

    parts = [call.build_request(upstream, [bytes(n)]) for n in (0, size)]

    small, large = (part.expires - part.sent_at for part in parts)
    assert pytest.approx(1.0) == large - small


def test_a_bulk_read_misses_a_key_whose_delete_is_queued(world):
    mesh = start(world)
    key, engine = mesh.key_on("host-1"), mesh.simulator.seats[0].machine
    mesh.do(0, mesh.write, key, b"old")
    later = engine.context.clock._replace(now=engine.context.now + 1)
    list(engine.recovery.outbox.queue_keys([key], later))

    def consume(_indexes, items):
        pytest.fail(f"{items} have bypassed the outbox")

    def read(seat):
        keys = [(key, mesh.hash(key))]
        return read_remote(mesh.runtime(seat), keys, consume, ask_owner=True)

    assert [None] == mesh.do(0, read)


def test_a_first_attempt_waits_for_its_connection(world):
    mesh = start(world)
    key, runtime = mesh.key_on("host-1"), mesh.runtime(mesh.simulator.seats[0])
    runtime.upstreams.by_host.clear()

    step = next(read_remote(runtime, [(key, mesh.hash(key))]))

    assert SelectUpstreams((mesh.simulator.seats[1].machine.me.host_id,), None) == step


@pytest.mark.parametrize("method", ["aadd", "aget"])
def test_a_key_that_its_previous_owner_lacks_is_absent(world, monkeypatch, method):
    claim_without_copying(monkeypatch)
    monkeypatch.setattr(Follower, "advance", lambda _: None)  # No entries arrive.
    mesh = world()
    mesh.start(1, hosts=1)
    mesh.simulator.start(1, hosts=2)
    mesh.find_each_other()
    mesh.simulator.advance_until(
        lambda: mesh.states("host-1")[State.ARRIVING], within=9
    )
    store = mesh.places["host-1"].store
    key = next(k for k in KEYS if store.accepts_writes(mesh.hash(encode(k))))

    result, seconds = time_call(mesh, "host-1", method, key, True)

    assert result is True
    assert seconds < 0.1
