"""A process that joins or leaves a running host disturbs nobody."""

from __future__ import annotations

import pytest

from meshcache.model import State
from meshcache.wire.messages import Gossip
from tests.engine.calls import KEYS, OLD, bind, call, count_messages, settle

pytestmark = pytest.mark.slow


def test_a_recycled_worker_causes_a_few_messages_for_each_of_24_engines(world):
    mesh = world(replicas=1)
    mesh.start(24, hosts=3)
    mesh.simulator.advance(8.0)
    began = count_messages(mesh)
    mesh.simulator.advance(6.0)
    before = count_messages(mesh)
    mesh.find_each_other = lambda: None  # Only the new worker looks for the others.

    mesh.simulator.leave(21)
    mesh.simulator.advance(1.0)
    new, seats = mesh.add_worker("host-0"), mesh.simulator.running()
    siblings = [seat.address for seat in seats if seat.host == new.host]
    seeds = [*(seat.address for seat in seats[:3]), *siblings]
    mesh._apply(new, new.machine.update_seeds(seeds, mesh._now(new), siblings))
    mesh.simulator.advance(5.0)

    assert mesh.settled()
    caused = count_messages(mesh) - before - (before - began)
    assert caused.total() <= 6 * 24


def test_a_new_process_leaves_the_copies_of_its_host_alone(world):
    mesh = world()
    mesh.start(3, hosts=3)
    mesh.simulator.advance(10.0)
    call(mesh, "host-1", "aset_many", OLD)
    for _ in range(3):
        assert OLD == call(mesh, "host-0", "aget_many", KEYS)

    new = mesh.add_worker("host-0")
    mesh.simulator.advance(0.5)
    mesh.simulator.partition([0, new.index], [1, 2])

    assert OLD == mesh.do(new.index, bind(mesh, "aget_many", KEYS))


def test_a_new_worker_keeps_a_host_whose_new_worker_it_has_yet_to_meet(world):
    mesh = world()
    mesh.start(2, hosts=2)
    call(mesh, "host-0", "aset_many", OLD)
    simulator, old = mesh.simulator, mesh.simulator.seats[1].machine.me
    ours = mesh.add_worker("host-0")
    simulator.advance(0.3)
    simulator.partition([ours.index], [0, 1])
    simulator.partition([ours.index], [mesh.add_worker("host-1").index])
    simulator.advance(0.3)
    simulator.leave(1)
    news = Gossip(simulator.seats[0].machine.me, (old._replace(state=State.LEFT),))

    mesh._apply(ours, ours.machine.receive(news, "", simulator.now + ours.clock))
    simulator.advance(0.2)

    assert old.store in mesh.places["host-0"].store.shared.read_hosts()
    simulator.heal()
    settle(mesh)
    assert OLD == call(mesh, "host-0", "aget_many", KEYS)


def test_a_new_worker_that_is_the_last_to_stop_hands_over_at_once(world):
    mesh = world()
    mesh.start(2, hosts=2)
    call(mesh, "host-0", "aset_many", OLD)
    simulator, new = mesh.simulator, mesh.add_worker("host-1")
    simulator.advance(0.3)
    simulator.leave(1)
    simulator.advance(0.05)

    mesh._apply(new, new.machine.retire(mesh._now(new)))
    simulator.advance(1.0)  # Apache kills it after 3 s.
    simulator.crash(new.index)

    settle(mesh)
    assert OLD == call(mesh, "host-0", "aget_many", KEYS)


@pytest.mark.parametrize("age", [0.005, 0.02])
def test_a_new_worker_takes_over_from_a_host_that_stops_just_as_they_meet(world, age):
    mesh = world()
    mesh.start(2, hosts=2)
    mesh.simulator.advance(2.5)
    call(mesh, "host-0", "aset_many", OLD)
    mesh.add_worker("host-0")
    mesh.simulator.advance(age)  # It is still computing its first table.

    mesh.simulator.leave(0)
    mesh.drain_host("host-1")

    settle(mesh)
    assert OLD == call(mesh, "host-0", "aget_many", KEYS)
