"""Hosts whose seeds refuse or stay silent, and hosts with a broken link."""

from __future__ import annotations

import pytest

from meshcache.engine.cluster.joining import BOOTSTRAP_TIMEOUT
from meshcache.engine.cluster.reachability import SILENCE_SECONDS
from meshcache.errors import PeerUnavailable
from meshcache.hashing import PARTITIONS
from tests.engine.invalidation.test_outbox import KEYS, call, count_old, fill, stats

pytestmark = pytest.mark.slow


def start_with_refusing_seed(mesh, address):
    [seat] = mesh.simulator.start(1, hosts=1)
    now = mesh.simulator.now + seat.clock
    mesh._apply(seat, seat.machine.update_seeds([address], now))
    seat.machine.joining.connection_lost(address)


@pytest.mark.parametrize(
    ("seed", "held"), [("10.1.2.3:7946", 0), ("127.0.0.1:7946", PARTITIONS)]
)
def test_only_a_refusal_by_this_machine_starts_a_cluster_early(world, seed, held):
    mesh = world()
    start_with_refusing_seed(mesh, seed)

    mesh.simulator.advance(BOOTSTRAP_TIMEOUT - 1)

    assert held == mesh.held("host-0")


def test_a_write_waits_for_seeds_that_refuse(world):
    mesh = world()
    start_with_refusing_seed(mesh, "10.1.2.3:7946")
    mesh.simulator.advance(BOOTSTRAP_TIMEOUT - 4)

    assert call(mesh, 0, "aadd", "lock", 1, mode="raise")


def test_unanswered_seeds_are_reported_until_another_host_appears(world):
    mesh = world()
    start_with_refusing_seed(mesh, "10.1.2.3:7946")
    mesh.simulator.advance(BOOTSTRAP_TIMEOUT + 2)
    assert PARTITIONS == mesh.held("host-0")
    assert 1 == stats(mesh, 0)["seeds_unanswered"]

    mesh.start(1, hosts=2)
    mesh.simulator.advance(2.0)

    assert [0, 0] == [stats(mesh, node)["seeds_unanswered"] for node in (0, 1)]


def test_deletes_pass_a_broken_link_through_a_third_host(world):
    mesh = fill(world(), nodes=3, hosts=3)
    mesh.simulator.partition([0], [1])

    call(mesh, 0, "adelete_many", KEYS)
    mesh.simulator.advance(SILENCE_SECONDS + 5)

    assert [0, 0] == [count_old(mesh, node) for node in (1, 2)]
    assert len(KEYS) == count_old(mesh, 2, name="other")
    assert 0 == stats(mesh, 0)["outbox_pending"]
    [link] = mesh.simulator.seats[0].machine.upstreams.reachability.broken.values()
    assert "host-1" in link
    assert [1, 0] == [stats(mesh, node)["hosts_unreachable"] for node in (0, 2)]

    mesh.simulator.heal()
    mesh.simulator.advance(5.0)
    assert 0 == stats(mesh, 0)["hosts_unreachable"]


def test_a_broadcast_does_not_wait_for_a_link_that_is_known_to_be_broken(world):
    mesh = fill(world(), nodes=3, hosts=3)
    mesh.simulator.partition([0], [1])
    call(mesh, 0, "ainvalidate_tags", "unused")
    mesh.simulator.advance(SILENCE_SECONDS + 5)
    began = mesh.simulator.now

    with pytest.raises(PeerUnavailable):
        call(mesh, 0, "ainvalidate_tags", "red", mode="raise")

    assert mesh.simulator.now - began < 0.25
    mesh.simulator.advance(1.0)
    assert [0, 0] == [count_old(mesh, node) for node in (1, 2)]
    mesh.simulator.heal()
    mesh.simulator.advance(5.0)
    call(mesh, 0, "ainvalidate_tags", "red", mode="raise")


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_the_others_find_a_host_that_restarts_while_its_name_server_is_down(
    world, seed
):
    mesh = world(seed)
    simulator = mesh.simulator
    mesh.start(3, hosts=3)
    simulator.advance(35.0)
    call(mesh, 0, "aset", "login", seed)
    mesh.drain_host("host-2")
    simulator.advance(3.0)
    mesh.stop_host("host-2")

    seat = simulator.restart(2, seeds=())
    mesh._apply(seat, seat.machine.update_seeds([], mesh._now(seat), resolved=False))
    began = simulator.now

    assert seed == call(mesh, 2, "aget", "login")
    assert simulator.now < began + 3
