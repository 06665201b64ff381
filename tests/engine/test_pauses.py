"""A process that was paused concludes nothing from the silence during its pause."""

from __future__ import annotations

import pytest

from tests.engine.calls import KEYS, OLD, call, settle, start

pytestmark = pytest.mark.slow


def stall(mesh, seat, seconds):
    """Pause a worker, and let its timers run a little before its messages arrive."""
    mesh.simulator.pause(seat.index, seconds)
    mesh.simulator.block(seat.index, seconds + 0.3)
    mesh.simulator.advance(seconds + 0.2)


def test_a_new_host_does_not_start_a_cluster_of_its_own(world):
    mesh = start(world)
    stall(mesh, mesh.add_worker("host-3"), 20.0)

    assert 0 == mesh.held("host-3")
    settle(mesh)
    assert mesh.held("host-3") > 0


def test_a_new_worker_does_not_drop_the_hosts_that_its_sibling_knows(world):
    mesh = start(world)
    held = mesh.held("host-0")
    mesh.simulator.advance(10.0)
    stall(mesh, mesh.add_worker("host-0"), 12.0)

    assert held == mesh.held("host-0")
    assert 3 == len(mesh.places["host-0"].store.shared.list_locations())


def test_a_second_pause_does_not_make_a_host_trust_its_old_values(world):
    mesh = start(world)
    call(mesh, "host-0", "aset_many", OLD)
    seat = mesh.simulator.seats[mesh.node_on("host-2")]
    stall(mesh, seat, 4.0)
    mesh.simulator.pause(seat.index, 35.0)
    mesh.simulator.block(seat.index, 36.0)
    mesh.simulator.advance(20.0)
    assert not call(mesh, "host-0", "aset_many", dict.fromkeys(KEYS, "new"))
    mesh.simulator.advance(15.2)

    assert "old" not in call(mesh, "host-2", "aget_many", KEYS).values()


def test_a_restarted_host_keeps_its_entries(world):
    mesh = start(world)
    call(mesh, "host-0", "aset_many", OLD)
    mesh.stop_host("host-2")
    settle(mesh)
    stall(mesh, mesh.add_worker("host-2"), 35.0)
    settle(mesh)

    assert OLD == call(mesh, "host-0", "aget_many", KEYS)


def test_a_host_serves_its_entries_again_after_each_pause(world):
    mesh = start(world)
    call(mesh, "host-0", "aset_many", OLD)

    for _ in range(2):
        stall(mesh, mesh.simulator.seats[mesh.node_on("host-2")], 4.0)
        settle(mesh)
        mesh.simulator.advance(2.0)

        assert OLD == call(mesh, "host-2", "aget_many", KEYS)
