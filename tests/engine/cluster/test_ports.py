"""A host owns keys only while the others can connect to its data port."""

from __future__ import annotations

import pytest

from meshcache.engine.cluster.withdrawal import FIRST_ABSENCE
from tests.engine.calls import KEYS, OLD, call, settle, start
from tests.engine.cluster.test_withdrawal import (
    SICK,
    await_return,
    fill,
    list_withdrawn,
    read_for,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.parametrize("replicas", [0, pytest.param(1, marks=pytest.mark.release)])
def test_a_host_hands_over_for_as_long_as_its_data_port_is_closed(world, replicas):
    mesh, new = fill(start(world, replicas=replicas)), dict.fromkeys(KEYS[:20], "new")
    mesh.add_worker(SICK)
    settle(mesh)
    mesh.closed_ports.add(SICK)

    assert [] == call(mesh, "host-0", "aset_many", new)
    mesh.simulator.advance(FIRST_ABSENCE + 5)

    assert 0 == mesh.held(SICK)
    assert "its data port" in list_withdrawn(mesh)[0]
    for host in ("host-1", SICK):
        assert OLD | new == call(mesh, host, "aget_many", KEYS)
    mesh.closed_ports.clear()
    await_return(mesh, FIRST_ABSENCE + 5)
    assert OLD | new == call(mesh, "host-0", "aget_many", KEYS)


@pytest.mark.parametrize(("hosts", "replicas"), [(1, 0), (2, 1)])
def test_a_host_that_joins_with_a_closed_data_port_gets_no_key(world, hosts, replicas):
    mesh = world(replicas=replicas)
    mesh.start(hosts, hosts)
    fill(mesh).closed_ports.add(SICK)

    mesh.add_worker(SICK)

    for _ in range(24):
        mesh.simulator.advance(0.5)
        assert 0 == mesh.held(SICK)
        assert OLD == call(mesh, "host-0", "aget_many", KEYS)
        assert [] == call(mesh, "host-0", "aset_many", OLD)
    assert OLD == call(mesh, SICK, "aget_many", KEYS)


@pytest.mark.release
def test_no_host_withdraws_if_all_data_ports_are_closed(world):
    mesh = start(world)
    mesh.closed_ports.update(mesh.places)

    read_for(mesh, 10.0)

    assert all(map(mesh.held, mesh.places))


def test_a_stall_of_the_others_does_not_keep_a_host_behind_a_firewall(world):
    mesh = fill(start(world, replicas=1))
    for node in (0, 1):
        mesh.simulator.pause(node, 1.6)
    mesh.simulator.advance(4.0)
    mesh.simulator.firewall([2], [0, 1])
    mesh.closed_ports.add(SICK)

    read_for(mesh, 12.0)

    assert 0 == mesh.held(SICK)
    assert OLD == call(mesh, "host-0", "aget_many", KEYS)
