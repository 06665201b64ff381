"""Requests that wait at their owner."""

from __future__ import annotations

import pytest

from meshcache.hashing import key_hash, partition_of
from meshcache.store.layout import ARRIVING_BIT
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


def test_a_waiter_loads_alone_when_its_host_falls_silent(mesh):
    waiter = start_waiter(mesh)
    mesh.stop_host("host-1", silent=True)
    mesh.simulator.advance(2 * mesh.config.request_timeout + 0.2)

    assert waiter == [b"second"]


def test_reads_and_counters_wait_for_an_arriving_entry(mesh, monkeypatch):
    store, key, hashed = mesh.places["host-1"].store, mesh.key, key_hash(mesh.key)
    mesh.do(0, mesh.read, key)
    engine = find_upstream(mesh, 0).machine

    def fetch(keys, then):
        assert [*keys] == [key]
        write = store.write(key, hashed, b"\7", float("inf"), *engine._context.clock)
        engine._context.run(write, lambda _: then(()))

    monkeypatch.setattr(engine._requests.waiting, "_fetch", fetch)
    monkeypatch.setattr(type(engine._cluster.hosts), "reconcile", lambda _: None)
    store.shared.floors[partition_of(hashed)] |= ARRIVING_BIT

    assert mesh.do(0, mesh.read, key) == b"\7"
    assert mesh.do(0, mesh.write, key, b"\0", Verb.INCR).number == b"\x08"
    assert (mesh.requests[READ_WAIT], mesh.requests[WRITE_WAIT]) == (1, 1)
