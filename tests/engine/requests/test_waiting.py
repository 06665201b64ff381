"""Requests that wait at their owner."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from meshcache.hashing import key_hash, partition_of
from meshcache.operations.remote.leases import acquire_remote
from meshcache.results import LoadKey, TimedOut
from meshcache.store.layout import ARRIVING_BIT
from meshcache.store.outcomes import MAX_AWAITED_LOADS
from meshcache.wire.messages import Verb
from meshcache.wire.requests import LOAD, READ_WAIT, WRITE_WAIT

pytestmark = pytest.mark.slow


@pytest.fixture
def mesh(world):
    """Two hosts: nodes 0 and 2 call, nodes 1 and 3 own the key."""
    mesh = world()
    mesh.start(4, hosts=2)
    mesh.key = mesh.key_on("host-1")
    return mesh


def find_upstream(mesh, index):
    (upstream,) = mesh.simulator.seats[index].machine.upstreams.by_host.values()
    return next(s for s in mesh.simulator.seats if s.data_address == upstream.address)


def start_waiter(mesh):
    """Start a load of 4 s on node 0, and wait for it on node 2 for half of that."""
    mesh.begin(0, mesh.load, mesh.key, lambda: b"first", 4.0)
    mesh.simulator.advance(0.1)
    waiter = mesh.begin(2, mesh.load, mesh.key, lambda: b"second")
    mesh.simulator.advance(2.0)
    assert (waiter, mesh.requests[LOAD]) == ([], 1)
    return waiter


def test_a_waiter_moves_to_a_sibling_when_its_upstream_dies(mesh):
    waiter = start_waiter(mesh)
    mesh.simulator.crash(find_upstream(mesh, 2).index)
    mesh.simulator.advance(2.5)

    assert (waiter, mesh.loads[mesh.key]) == ([b"first"], 1)


@pytest.mark.parametrize("silent", [False, True])
@pytest.mark.parametrize("workers", [1, 2])
def test_one_waiter_takes_over_from_a_dead_host_with_waiters_of_its_own(
    world, workers, silent
):
    mesh = world()
    mesh.start(3 * workers, hosts=3)
    key = mesh.key_on("host-1")
    mesh.begin(0, mesh.load, key, lambda: b"first", 20.0)
    mesh.simulator.advance(0.1)
    waiters = [mesh.begin(2, mesh.load, key, lambda: b"next", 1.0) for _ in range(4)]
    for _ in range(2 * MAX_AWAITED_LOADS):  # The newest waiters are first in line.
        mesh.simulator.advance(0.1)
        mesh.begin(0, mesh.load, key, lambda: b"never", 20.0)
    mesh.simulator.advance(0.1)
    mesh.stop_host("host-0", silent=silent)
    mesh.simulator.advance(15.0)

    assert (waiters, mesh.loads[key]) == ([[b"next"]] * 4, 2)


def test_a_waiter_goes_on_waiting_when_only_its_link_has_broken(mesh):
    waiter = start_waiter(mesh)
    caller = mesh.simulator.seats[2].machine.me.node_id
    find_upstream(mesh, 2).machine.requests.loads.drop_member(caller)
    mesh.simulator.advance(2.5)

    assert (waiter, mesh.loads[mesh.key]) == ([b"first"], 1)


def test_a_waiter_that_has_asked_again_takes_over_with_a_whole_lease(mesh):
    key, loads = mesh.key, mesh.loads
    mesh.begin(0, mesh.load, key, lambda: b"first", 29.0)
    mesh.simulator.advance(0.1)
    mesh.begin(2, mesh.load, key, lambda: b"second", 15.0)
    mesh.simulator.advance(20.0)
    caller = mesh.simulator.seats[2].machine.me.node_id
    find_upstream(mesh, 2).machine.requests.loads.drop_member(caller)
    mesh.simulator.crash(0)
    mesh.simulator.advance(5.0)
    late = mesh.begin(1, mesh.load, key, lambda: b"third", 1.0)
    mesh.simulator.advance(15.0)

    assert (late, loads[key]) == ([b"second"], 2)


@pytest.mark.parametrize("left", [2.0, 0.3])
def test_a_waiter_that_has_asked_again_times_out_on_time(mesh, left):
    mesh.begin(0, mesh.load, mesh.key, lambda: b"first", 60.0)
    mesh.simulator.advance(0.1)

    def wait(seat):
        op = LoadKey(mesh.key, key_hash(mesh.key), 5.0)
        return acquire_remote(mesh.runtime(seat), op, mesh._now(seat) + op.timeout)

    waiter = mesh.begin(2, wait)
    mesh.simulator.advance(5.0 - left)
    caller = mesh.simulator.seats[2].machine.me.node_id
    find_upstream(mesh, 2).machine.requests.loads.drop_member(caller)
    mesh.simulator.advance(left - 0.1)
    assert waiter == []
    mesh.simulator.advance(0.2)

    assert waiter == [TimedOut()]


def test_a_waiter_loads_alone_when_its_host_falls_silent(mesh):
    waiter = start_waiter(mesh)
    mesh.stop_host("host-1", silent=True)
    mesh.simulator.advance(2 * mesh.config.request_timeout + 0.2)

    assert waiter == [b"second"]


def test_reads_and_counters_wait_for_an_arriving_entry(mesh, monkeypatch):
    store, key, hashed = mesh.places["host-1"].store, mesh.key, key_hash(mesh.key)
    mesh.do(0, mesh.read, key)
    engine = find_upstream(mesh, 0).machine

    def fetch(keys):
        assert [*keys] == [key]
        yield from store.write(key, hashed, b"\7", float("inf"), *engine.context.clock)
        return ()

    source = Mock(fetch=fetch, merge=Mock(histories={partition_of(hashed)}))
    engine.replication.arrivals.backfills.running[b"source"] = source
    monkeypatch.setattr(type(engine.cluster.hosts), "reconcile", lambda _: None)
    store.shared.floors[partition_of(hashed)] |= ARRIVING_BIT

    assert mesh.do(0, mesh.read, key) == b"\7"
    assert mesh.do(0, mesh.write, key, b"\0", Verb.INCR).number == b"\x08"
    assert (mesh.requests[READ_WAIT], mesh.requests[WRITE_WAIT]) == (1, 1)
