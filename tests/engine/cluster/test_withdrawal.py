"""A host that keeps failing the others gives up its partitions until it is well."""

from __future__ import annotations

import random

import pytest

from meshcache.config.timers import DOUBT_SECONDS
from meshcache.engine.cluster.withdrawal import FAILURE_WINDOW, FIRST_ABSENCE
from meshcache.hashing import PARTITIONS
from tests.engine.calls import KEYS, OLD, bind, call, settle, start

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SICK = "host-2"


def fill(mesh):
    call(mesh, "host-0", "aset_many", OLD, ttl=None)
    return mesh


def list_nodes(mesh, *hosts):
    return [seat.index for seat in mesh.simulator.running() if seat.host in hosts]


def read_for(mesh, seconds):
    """Let a healthy host read keys that do not exist, so that it has no copies."""
    for _ in range(round(seconds / 0.5)):
        mesh.begin(0, bind(mesh, "aget_many", range(100, 130)))
        mesh.simulator.advance(0.5)


def stutter(mesh, times, host=SICK):
    for _ in range(times):
        for index in list_nodes(mesh, host):
            mesh.simulator.pause(index, 3.0)
        read_for(mesh, 4.0)


def list_withdrawn(mesh, host="host-0"):
    seat = mesh.simulator.seats[mesh.node_on(host)]
    return [*seat.machine.withdrawal.withdrawn.values()]


def await_return(mesh, within):
    began = mesh.simulator.now
    mesh.simulator.advance_until(lambda: mesh.held(SICK) > 0, within=within, every=1.0)
    seconds = mesh.simulator.now - began
    settle(mesh)
    return seconds


@pytest.mark.parametrize("replicas", [0, pytest.param(1, marks=pytest.mark.release)])
def test_a_host_that_stutters_hands_everything_over_and_stays_a_client(world, replicas):
    mesh = fill(start(world, replicas=replicas))
    mesh.add_worker(SICK)
    settle(mesh)

    stutter(mesh, 2)
    settle(mesh)

    assert 0 == mesh.held(SICK)
    assert [OLD, OLD] == [call(mesh, h, "aget_many", KEYS) for h in ("host-0", SICK)]
    (sentence,) = list_withdrawn(mesh)
    assert f"host '{SICK}'" in sentence
    assert "stopped answering twice" in sentence


@pytest.mark.parametrize("replicas", [0, pytest.param(1, marks=pytest.mark.release)])
def test_a_host_that_has_withdrawn_delays_no_call(world, replicas):
    mesh = fill(start(world, replicas=replicas))
    stutter(mesh, 2)
    mesh.simulator.advance(6.0)  # The leases from before the handover end.
    call(mesh, SICK, "aget_many", KEYS)
    mesh.simulator.pause(mesh.node_on(SICK), 3.0)
    began = mesh.simulator.now

    call(mesh, "host-0", "aset_many", OLD)
    call(mesh, "host-0", "ainvalidate_tags", "red")
    call(mesh, "host-1", "aclear")

    assert mesh.simulator.now - began < 0.2
    mesh.simulator.advance(3.0)
    assert {} == call(mesh, SICK, "aget_many", KEYS)


def test_a_host_that_stays_for_lack_of_room_says_so_once(world, monkeypatch):
    mesh = fill(start(world))
    full = mesh.places["host-1"].store
    monkeypatch.setattr(
        "meshcache.engine.cluster.withdrawal.estimate_max_share",
        lambda store, _now: 0.1 if store is full else 1.0,
    )
    stutter(mesh, 1)
    assert {} == mesh.incidents

    stutter(mesh, 3)

    ((_, text),) = mesh.incidents[SICK]
    assert mesh.held(SICK) > 0
    assert text.startswith(f"host '{SICK}'")
    assert "no room for its entries on host 'host-1' at sim://1/control." in text


def test_a_redirect_to_a_host_that_has_handed_over_since_does_not_last(world):
    mesh = fill(start(world))
    stutter(mesh, 2)
    settle(mesh)
    runtime = mesh.runtime(mesh.simulator.seats[mesh.node_on(SICK)])
    for partition, owner in enumerate(runtime.table.host_ids):
        runtime.router.routes.follow_redirect(partition, owner, runtime.me.host_id)

    assert OLD == call(mesh, SICK, "aget_many", KEYS)


@pytest.mark.release
def test_a_host_returns_when_it_is_well_and_later_after_a_relapse(world):
    mesh = fill(start(world))
    stutter(mesh, 2)
    stutter(mesh, 3)  # Its absence begins anew with each.

    assert FIRST_ABSENCE - 3 < await_return(mesh, FIRST_ABSENCE + 5)
    assert [] == list_withdrawn(mesh)

    stutter(mesh, 2)

    assert 2 * FIRST_ABSENCE - 3 < await_return(mesh, 2 * FIRST_ABSENCE + 5)
    assert OLD == call(mesh, SICK, "aget_many", KEYS)


@pytest.mark.parametrize(("are_read", "withdraws"), [(True, False), (False, True)])
def test_a_full_host_withdraws_only_at_the_cost_of_cold_pages(
    world, are_read, withdraws
):
    mesh, sessions = start(world), dict.fromkeys(range(200, 500), bytes(2000))
    for key in range(2500):
        full = b"pages\0%d" % key
        node = mesh.node_on(mesh.host_of(full))
        mesh.begin(node, mesh.read, full)
        mesh.begin(node, mesh.write, full, bytes(2000))
        if are_read:
            mesh.begin(node, mesh.read, full)
    call(mesh, "host-0", "aset_many", sessions)
    assert mesh.places[SICK].store.stats(1)["evicted_unexpired"] > 0

    stutter(mesh, 2)
    settle(mesh)

    assert withdraws == (mesh.held(SICK) == 0)
    assert len(sessions) == len(call(mesh, "host-0", "aget_many", sessions))


def test_pauses_that_are_far_apart_move_nothing(world):
    mesh = fill(start(world))

    stutter(mesh, 1)
    mesh.simulator.advance(FAILURE_WINDOW)
    stutter(mesh, 1)

    assert mesh.held(SICK) > 0
    assert [] == list_withdrawn(mesh)


def test_one_of_two_hosts_keeps_its_partitions(world):
    mesh = world()
    mesh.start(2, hosts=2)

    stutter(mesh, 3, "host-1")

    assert mesh.held("host-1") > 0


def test_only_one_of_four_hosts_withdraws(world):
    mesh = world()
    mesh.start(4, hosts=4)

    stutter(mesh, 2)
    stutter(mesh, 3, "host-3")

    assert (0, True) == (mesh.held(SICK), mesh.held("host-3") > 0)


def test_a_new_worker_does_not_end_the_absence(world):
    mesh = fill(start(world))
    stutter(mesh, 2)

    worker = mesh.add_worker(SICK)
    mesh.simulator.advance(12.0)

    assert (0, 0) == (worker.machine.me.weight, mesh.held(SICK))


@pytest.mark.release
def test_a_host_returns_early_if_only_one_other_is_left(world):
    mesh = fill(start(world, replicas=1))
    stutter(mesh, 2)
    settle(mesh)

    mesh.stop_host("host-1")

    await_return(mesh, 12.0)
    assert OLD == call(mesh, SICK, "aget_many", KEYS)


@pytest.mark.release
@pytest.mark.parametrize("delay", [0.0, 2.0, 3.5, 4.5])
def test_a_host_returns_if_one_other_dies_and_the_last_shuts_down(world, delay):
    mesh = fill(start(world, replicas=1))
    stutter(mesh, 2)
    settle(mesh)
    assert 0 == mesh.held(SICK)

    mesh.stop_host("host-0", silent=True)
    mesh.simulator.advance(delay)
    mesh.drain_host("host-1")
    mesh.simulator.advance(15.0)

    assert OLD == call(mesh, SICK, "aget_many", KEYS)


def test_a_host_returns_early_if_all_others_die(world):
    mesh = fill(start(world, replicas=1, witness_timeout=3))
    stutter(mesh, 2)
    settle(mesh)
    assert 0 == mesh.held(SICK)

    mesh.stop_host("host-0")
    mesh.stop_host("host-1")

    await_return(mesh, 2 * DOUBT_SECONDS)  # That is less than its absence.
    assert 1 == call(mesh, SICK, "aincr", "visits")


def test_a_host_that_flaps_withdraws_at_its_second_return(world):
    mesh = fill(start(world, replicas=1))

    for _ in range(2):
        mesh.simulator.partition([2], [0, 1])
        read_for(mesh, 7.0)
        mesh.simulator.heal()
        mesh.simulator.advance_until(mesh.simulator.agreed, within=30.0)
        read_for(mesh, 3.0)
    settle(mesh)

    assert 0 == mesh.held(SICK)
    assert OLD == call(mesh, "host-0", "aget_many", KEYS)


def test_the_backups_replace_a_host_that_can_only_send(world):
    mesh = fill(start(world, replicas=1))
    mesh.add_worker(SICK)
    settle(mesh)
    mesh.simulator.firewall(list_nodes(mesh, SICK), [0, 1])
    began, new = mesh.simulator.now, dict.fromkeys(KEYS, "new")

    assert [] == call(mesh, "host-0", "aset_many", new)
    assert mesh.simulator.now - began < 8
    read_for(mesh, FIRST_ABSENCE + 5)

    assert PARTITIONS == mesh.held("host-0") + mesh.held("host-1")
    assert new == call(mesh, SICK, "aget_many", KEYS)
    assert "cannot connect to it" in list_withdrawn(mesh)[0]

    call(mesh, SICK, "adelete_many", KEYS[:20])
    mesh.simulator.heal()
    await_return(mesh, FIRST_ABSENCE + 20)

    assert dict.fromkeys(KEYS[20:], "new") == call(mesh, SICK, "aget_many", KEYS)


def overload(mesh, rounds):
    """Pause each host again and again, while all of them read."""
    rng, simulator = random.Random(1), mesh.simulator
    for _ in range(4 * rounds):
        for seat in simulator.running():
            if seat.paused_until > simulator.now:
                continue
            if rng.random() < 0.2:
                simulator.pause(seat.index, rng.uniform(1.2, 2.5))
            else:
                mesh.begin(seat.index, bind(mesh, "aget_many", rng.sample(KEYS, 4)))
        simulator.advance(1.0)


@pytest.mark.parametrize("hosts", [5, pytest.param(50, marks=pytest.mark.release)])
@pytest.mark.timeout(1200)
def test_an_overload_of_all_hosts_moves_nothing(world, hosts):
    mesh = world()
    mesh.simulator.start(hosts, hosts=hosts)
    mesh.find_each_other()
    mesh.simulator.advance_until(mesh.settled, within=60.0, every=1.0)
    engines = [seat.machine for seat in mesh.simulator.running()]
    moved = [engine.stats()["engine"]["partitions_moved"] for engine in engines]

    overload(mesh, 6)

    stats = [engine.stats()["engine"] for engine in engines]
    assert sum(each["timeouts"] for each in stats) > 2 * hosts
    assert 0 == sum(each["withdrawals"] for each in stats)
    assert moved == [each["partitions_moved"] for each in stats]
