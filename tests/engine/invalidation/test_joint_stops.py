"""Hosts that stop together keep their shares, and wait for each other afterwards."""

from __future__ import annotations

import pytest

from meshcache.config.timers import BOOTSTRAP_TIMEOUT
from tests.engine.calls import KEYS, OLD, bind, call, start

pytestmark = pytest.mark.slow

HOSTS = "host-0", "host-1", "host-2"


def stop_together(world, replicas):
    mesh = start(world, replicas=replicas)
    call(mesh, "host-0", "aset_many", OLD)
    for host in HOSTS:
        mesh.drain_host(host)
    mesh.simulator.advance_until(lambda: not mesh.simulator.running(), within=30)
    for host in HOSTS:
        mesh.stop_host(host)
    mesh.simulator.advance(2.0)
    return mesh


@pytest.mark.parametrize("replicas", [0, 1])
def test_the_first_host_to_return_misses_no_key_of_the_others(world, replicas):
    mesh, reads = stop_together(world, replicas), []

    for host in HOSTS:
        seat = mesh.add_worker(host)
        reads.append(mesh.begin(seat.index, bind(mesh, "aget_many", KEYS)))
        mesh.simulator.advance(3.0)

    assert [[OLD]] * 3 == reads


def test_a_host_that_returns_alone_serves_its_share_in_the_end(world):
    mesh = stop_together(world, 0)
    mesh.add_worker("host-0")
    mesh.simulator.advance(BOOTSTRAP_TIMEOUT + 1)

    assert 0 < len(call(mesh, "host-0", "aget_many", KEYS)) < len(KEYS)


def test_short_processes_add_up_their_waits_for_the_others(world):
    mesh = stop_together(world, 0)
    for _ in range(3):
        mesh.add_worker("host-0")
        mesh.simulator.advance(BOOTSTRAP_TIMEOUT / 3)
        mesh.stop_host("host-0")
    mesh.add_worker("host-0")
    mesh.simulator.advance(BOOTSTRAP_TIMEOUT / 3)

    assert not mesh.places["host-0"].store.shared.is_restarting
    assert call(mesh, "host-0", "aget_many", KEYS)
