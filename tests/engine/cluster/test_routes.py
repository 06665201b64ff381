"""The routing of requests while a partition changes owner."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from meshcache.engine.cluster.router import GROUP_SIZE, Routes
from meshcache.hashing import PARTITIONS, partition_of
from meshcache.store.partitions import STATE_BITS, State
from tests.engine.replication.test_handover import filled, join, values

ANN, BOB, CLEO, ME = b"ann", b"bob", b"cleo", b"me"


def held(*shares: bytes) -> list[bytes]:
    """Return homes of which each has as many, one after another."""
    return [shares[p * len(shares) // PARTITIONS] for p in range(PARTITIONS)]


def test_a_moving_partition_is_routed_to_its_old_owner_until_a_redirect():
    before, owners = held(ANN, ANN, BOB, BOB), held(ANN, CLEO, CLEO, BOB)
    routes = Routes(owners, before, {ANN, BOB, CLEO}, ME)
    quarter = PARTITIONS // 4
    assert before == routes.host_ids

    # What has moved with it is asked for there at once, all else when that has moved.
    assert [*range(quarter, quarter + GROUP_SIZE)] == routes.follow_redirect(
        quarter + 5, ANN
    )
    for partition in range(quarter, 2 * quarter, GROUP_SIZE):
        routes.follow_redirect(partition, ANN)
    assert held(ANN, CLEO, BOB, BOB) == routes.host_ids
    # The new holder has not taken over yet: there is nobody else to ask.
    assert [] == routes.follow_redirect(quarter + 5, CLEO)
    for partition in range(2 * quarter, 3 * quarter, GROUP_SIZE):
        routes.follow_redirect(partition, BOB)

    assert owners == routes.host_ids


def test_a_redirect_can_name_an_owner_that_the_table_lacks():
    everything = held(ANN)
    routes = Routes(everything, everything, {ANN, BOB}, ME)

    assert [] == routes.follow_redirect(5, ANN)
    assert [] == routes.follow_redirect(5, ANN, CLEO)  # Of whom nobody here knows.
    assert [] == routes.follow_redirect(5, ANN, ANN)
    assert [5] == routes.follow_redirect(5, ANN, BOB)
    assert [ANN, BOB, ANN] == routes.host_ids[4:7]


@pytest.mark.parametrize(
    "lose",
    [
        lambda before, owners: Routes(owners, before, {ANN}, ME),
        lambda before, owners: left(Routes(owners, before, {ANN, BOB}, ME)),
    ],
    ids=["gone before", "gone meanwhile"],
)
def test_partitions_of_a_silent_host_are_rerouted(
    lose: Callable[[list[bytes], list[bytes]], Routes],
):
    owners = held(ANN, CLEO)

    assert owners == lose(held(ANN, BOB), owners).host_ids


def left(routes: Routes) -> Routes:
    assert [*range(PARTITIONS // 2, PARTITIONS)] == routes.reroute_from(BOB)
    return routes


def test_partitions_of_a_dead_host_count_as_lost_until_they_move_again():
    first = Routes(held(ANN, CLEO), held(ANN, BOB), {ANN, CLEO}, ME)
    assert {*range(PARTITIONS // 2, PARTITIONS)} == first.lost
    second = Routes(held(ANN, ANN, CLEO, ANN), first.host_ids, {CLEO}, ME, first.lost)

    assert {*range(PARTITIONS // 2, 3 * PARTITIONS // 4)} == second.lost


def test_released_partitions_do_not_count_as_lost():
    routes = Routes(held(ANN, ANN), held(ANN, ME), {ANN}, ME)

    assert held(ANN, ANN) == routes.host_ids
    assert not routes.lost


def test_a_host_that_announces_partitions_is_asked_for_those_assigned_to_it():
    routes = Routes(held(BOB, CLEO), held(ANN), {ANN, BOB, CLEO}, ME)
    routes.record_owner([0, PARTITIONS - 1], BOB)
    routes.record_owner([0], ANN)  # Late: it has given it up.

    assert (BOB, ANN, ANN) == (*routes.host_ids[:2], routes.host_ids[-1])


@pytest.mark.slow
def test_one_redirect_reroutes_a_whole_group_of_partitions(world):
    mesh = world()
    filled(mesh, 3, hosts=3)
    join(mesh, hosts=4)
    mesh.simulator.advance_until(mesh.settled, within=10.0)
    reader = mesh.simulator.seats[0].machine

    assert {b"value"} == set(values(mesh, 0))
    groups = PARTITIONS // GROUP_SIZE
    assert 0 < reader.stats()["engine"]["not_owner_received"] <= 2 * groups


@pytest.mark.slow
def test_a_redirect_to_this_host_is_followed_only_if_the_store_agrees(world):
    mesh = world()
    mesh.start(2, hosts=2)
    mine, other = (seat.machine for seat in mesh.simulator.seats)
    hashed = mesh.hash(mesh.key_on("host-1"))
    assert not mine.follow_redirect(hashed, other.me.host_id, mine.me.store)
    # As another process of this host would, which has heard of a change first.
    mine.manager.store.shared.floors[partition_of(hashed)] = STATE_BITS[State.PRECOPY]

    assert mine.follow_redirect(hashed, other.me.host_id, mine.me.store)


@pytest.mark.slow
def test_all_readers_of_a_host_are_notified_at_once_that_it_retires(world):
    mesh = world(gossip_fanout=1)
    mesh.start(8, hosts=8)
    seat, *readers = mesh.simulator.seats
    for reader in readers:
        mesh.do(reader.index, mesh.read, mesh.key_on(seat.host))
    mesh._apply(seat, seat.machine.retire(mesh._now(seat)))
    mesh.simulator.advance(0.006)  # One message's time.

    assert {0} == {reader.swim.member(seat.me.node_id).weight for reader in readers}


@pytest.mark.parametrize("owner", [ME, CLEO])
def test_a_redirect_to_an_unreachable_host_is_ignored(owner):
    """A new process has met one host first, and then another one retires."""
    routes = Routes(held(owner), held(ANN), {ANN, BOB, CLEO}, ME)

    assert [5] == routes.follow_redirect(5, ANN, BOB)
    assert BOB == routes.host_ids[5]
