"""Partition ownership and stored data while hosts join and leave."""

from __future__ import annotations

import pytest

from meshcache.engine.cluster.router import STEP_PAUSE
from meshcache.model import make_node_id
from meshcache.wire.messages import GetTableDigest, Gossip, Status, Verb
from tests.engine.sweep import Hold

pytestmark = pytest.mark.slow


def test_each_partition_has_the_owner_that_the_table_names(world):
    mesh = world()
    mesh.start(4, hosts=2)

    assert 7500 < mesh.held("host-0") < 9000
    for number in range(50):
        key = b"c\0%d" % number
        for seat in mesh.simulator.running():
            owner = seat.machine.table.owner_of(mesh.hash(key))
            assert mesh.host_of(key) == owner.host


def test_a_write_is_readable_on_every_host(world):
    mesh = world()
    mesh.start(4, hosts=2)
    for number in range(20):
        key = b"c\0%d" % number
        assert Status.HIT is mesh.do(number % 4, mesh.write, key, b"%d" % number).status
        assert [b"%d" % number] * 4 == [mesh.do(i, mesh.read, key) for i in range(4)]


def test_a_worker_that_starts_or_stops_moves_no_partition(world):
    mesh = world()
    mesh.start(4, hosts=2)
    before = {h: place.store.shared.floors.tolist() for h, place in mesh.places.items()}
    keys = [b"c\0%d" % number for number in range(20)]
    for key in keys:
        mesh.do(0, mesh.write, key, b"kept")
    mesh.simulator.crash(1)
    mesh.simulator.advance(8.0)
    mesh.simulator.restart(1, seeds=(0, 2))
    mesh.find_each_other()
    mesh.simulator.advance_until(mesh.settled, within=10.0)

    assert before == {
        host: place.store.shared.floors.tolist() for host, place in mesh.places.items()
    }
    assert [b"kept"] * 20 == [mesh.do(1, mesh.read, key) for key in keys]


def test_partitions_of_a_dead_host_restart_empty(world):
    mesh = world()
    mesh.start(4, hosts=2)
    lost, kept = mesh.key_on("host-1"), mesh.key_on("host-0")
    mesh.do(0, mesh.write, lost, b"lost")
    mesh.do(0, mesh.write, kept, b"kept")
    mesh.stop_host("host-1")
    mesh.simulator.advance_until(mesh.settled, within=30.0)

    assert 16_384 == mesh.held("host-0")
    assert [None, b"kept"] == [mesh.do(0, mesh.read, key) for key in (lost, kept)]
    assert Status.HIT is mesh.do(2, mesh.write, lost, b"new").status
    assert b"new" == mesh.do(0, mesh.read, lost)


def test_released_entries_do_not_return_after_the_new_owner_dies(world):
    """It was overwritten there, and nobody here was told."""
    mesh = world()
    mesh.start(1, hosts=1)
    keys = [b"c\0%d" % number for number in range(40)]
    for key in keys:
        mesh.do(0, mesh.write, key, b"old")
    mesh.simulator.start(1, hosts=2)
    mesh.find_each_other()
    mesh.simulator.advance_until(mesh.settled, within=10.0)
    moved = [key for key in keys if mesh.host_of(key) == "host-1"]
    assert 5 < len(moved) < 35
    for key in moved:
        assert b"old" == mesh.do(0, mesh.read, key)
        mesh.do(0, mesh.write, key, b"new")
    mesh.stop_host("host-1")
    mesh.simulator.advance_until(mesh.settled, within=30.0)

    assert {None} == {mesh.do(0, mesh.read, key) for key in moved}
    rest = [key for key in keys if key not in moved]
    assert {b"old"} == {mesh.do(0, mesh.read, key) for key in rest}


@pytest.mark.parametrize("skew", [-1.5e9, -2.0, 2.0, 1.5e9])
def test_clock_skew_loses_no_write_or_clear(world, skew):
    mesh = world(skew={"host-1": skew})
    mesh.start(2, hosts=2)
    for number in range(20):
        key = b"c\0%d" % number
        for writer in (0, 1, 0):
            value = b"%d by %d" % (number, writer)
            assert Status.HIT is mesh.do(writer, mesh.write, key, value).status
            assert [value] * 2 == [mesh.do(i, mesh.read, key) for i in (0, 1)]
    for forgetful in (0, 1):
        mesh.do(forgetful, mesh.clear, "c")
        assert {None} == {
            mesh.do(i, mesh.read, b"c\0%d" % n) for n in range(20) for i in (0, 1)
        }
        for number in range(20):
            mesh.do(1 - forgetful, mesh.write, b"c\0%d" % number, b"after")
        assert b"after" == mesh.do(forgetful, mesh.read, b"c\0%d" % 5)


@pytest.mark.parametrize("skew", [-2.0, 2.0])
@pytest.mark.parametrize("writer", [0, 1])
def test_a_clock_that_is_set_back_drops_no_write_and_no_clear(world, skew, writer):
    mesh = world(skew={"host-1": skew})
    mesh.start(2, hosts=2)
    keys = [b"c\0%d" % number for number in range(20)]

    for value in (b"first", b"second", None, b"after the clear"):
        mesh.skew["host-1"] -= 1.0
        mesh.simulator.seats[1].machine.context.wall_offset_ns -= 10**9
        if value is None:
            mesh.do(writer, mesh.clear, "c")
        for key in keys if value else ():
            mesh.do(writer, mesh.write, key, value)

        assert {value} == {mesh.do(i, mesh.read, key) for key in keys for i in (0, 1)}


@pytest.mark.parametrize("years", [-50, pytest.param(50, marks=pytest.mark.release)])
def test_a_host_with_a_wrong_date_takes_and_returns_its_share(world, years):
    mesh = world(skew={"host-1": years * 365 * 86_400.0})
    mesh.start(1, hosts=1)
    keys = [b"c\0%d" % number for number in range(40)]
    for key in keys:
        mesh.do(0, mesh.write, key, b"first")

    mesh.add_worker("host-1")
    mesh.find_each_other()
    mesh.simulator.advance_until(mesh.settled, within=30.0)
    assert {b"first"} == {mesh.do(i, mesh.read, key) for key in keys for i in (0, 1)}
    for key in keys:
        mesh.do(0, mesh.write, key, b"second")
    mesh.drain_host("host-1")
    mesh.simulator.advance_until(lambda: mesh.held("host-0") == 16_384, within=30.0)

    assert {b"second"} == {mesh.do(0, mesh.read, key) for key in keys}


def test_a_counter_is_shared_by_all_hosts(world):
    mesh = world()
    mesh.start(4, hosts=2)
    for index in (0, 1, 2, 3, 1):
        done = mesh.do(index, mesh.write, b"c\0n", b"\0", Verb.INCR)

    assert b"\x05" == done.number


def test_an_unreachable_host_owns_nothing_but_can_use_the_cluster(world):
    mesh = world(hidden="host-2")
    mesh.start(2, hosts=2)
    [hidden] = mesh.simulator.start(1, hosts=3)
    now = mesh.simulator.now + hidden.clock
    mesh._apply(hidden, hidden.machine.update_seeds(["sim://0/control"], now))
    mesh.simulator.advance(15.0)

    owners = {seat.machine.table.epoch for seat in mesh.simulator.running()}
    assert 1 == len(owners)
    assert (0, 16_384) == (
        mesh.held("host-2"),
        mesh.held("host-0") + mesh.held("host-1"),
    )
    for number in range(20):
        key = b"c\0%d" % number
        assert Status.HIT is mesh.do(2, mesh.write, key, b"%d" % number).status
        assert [b"%d" % number] * 3 == [mesh.do(i, mesh.read, key) for i in range(3)]


def test_an_unreachable_host_owns_everything_once_it_is_alone(world):
    mesh = world(hidden="host-1")
    mesh.start(1, hosts=1)
    [hidden] = mesh.simulator.start(1, hosts=2)
    now = mesh.simulator.now + hidden.clock
    mesh._apply(hidden, hidden.machine.update_seeds(["sim://0/control"], now))
    mesh.simulator.advance(5.0)
    assert 0 == mesh.held("host-1")
    mesh.stop_host("host-0")
    mesh.simulator.advance(30.0)

    assert 16_384 == mesh.held("host-1")


def test_a_large_table_is_computed_over_many_turns(world):
    mesh = world()
    mesh.start(2, hosts=2)
    seat, other = mesh.simulator.running()
    engine, before = seat.machine, seat.machine.table
    crowd = tuple(
        other.machine.me._replace(
            node_id=make_node_id(bytes([i]) * 16),
            store=i,
            address=f"sim://{i}",
            data_address="",
        )
        for i in range(10, 50)
    )

    now = mesh.simulator.now + seat.clock
    engine.receive(Gossip(other.machine.me, crowd), b"", now)
    turns = 0
    while engine.table is before:
        turns += 1
        engine.tick(now + turns * max(STEP_PAUSE))
    assert turns >= 10
    assert 42 == len(engine.table.members)


# --- near -------------------------------------------------------------------------


# --- loads ------------------------------------------------------------------------


def test_a_cold_key_is_loaded_once_for_all_hosts(world):
    mesh = world()
    mesh.start(6, hosts=3)
    for number in range(10):
        key = b"c\0%d" % number
        waiting = [mesh.begin(i, mesh.load, key, lambda: b"loaded") for i in range(6)]
        mesh.simulator.advance_until(lambda w=waiting: all(w), within=5.0)
        assert [[b"loaded"]] * 6 == waiting
        assert 1 == mesh.loads[key]


def test_a_load_is_repeated_after_its_process_is_killed(world):
    mesh = world()
    mesh.start(4, hosts=2)
    key = mesh.key_on("host-0")
    leader, *others = (1, 0, 2, 3)  # Node 1 is on the other host.
    mesh.begin(leader, mesh.load, key, lambda: b"never", 30.0)
    mesh.simulator.advance(0.1)
    waiting = [mesh.begin(i, mesh.load, key, lambda: b"loaded") for i in others]
    mesh.simulator.advance(0.5)
    assert [[]] * 3 == waiting
    mesh.simulator.crash(leader)
    mesh.simulator.advance_until(lambda: all(waiting), within=15.0)

    assert 2 == mesh.loads[key]


def test_waiters_continue_when_the_owner_is_killed(world):
    """Another process of the owner's host knows of the load."""
    mesh = world()
    mesh.start(6, hosts=3)
    key = mesh.key_on("host-0")
    leader, *others = (1, 2, 4, 5)
    table = mesh.simulator.seats[leader].machine.table
    owner = table.owner_of(mesh.hash(key)).node_id
    seconds = 4 * mesh.config.request_timeout
    led = mesh.begin(leader, mesh.load, key, lambda: b"loaded", seconds)
    mesh.simulator.advance(0.1)
    waiting = [mesh.begin(i, mesh.load, key, lambda: b"again") for i in others]
    mesh.simulator.advance(seconds / 2)
    (killed,) = (s for s in mesh.simulator.running() if s.me.node_id == owner)
    mesh.simulator.crash(killed.index)
    mesh.simulator.advance_until(lambda: led and all(waiting), within=15.0)

    assert [[b"loaded"]] * 3 == waiting
    assert 1 == mesh.loads[key]


@pytest.mark.release_unless(late=[0.0])
@pytest.mark.parametrize("late", [0.0, 0.4, 0.8, 1.1, 1.6, 2.5])
def test_a_load_waits_at_most_one_timeout_for_a_dead_owner(world, late):
    mesh = world()
    mesh.start(4, hosts=4)
    key = mesh.key_on("host-3")
    mesh.simulator.crash(3, silent=True)
    mesh.simulator.advance(late)

    began = mesh.simulator.now
    assert b"value" == mesh.do(1, mesh.load, key, lambda: b"value", 0.0)
    assert mesh.simulator.now - began < mesh.config.request_timeout + 0.1


def test_a_write_during_a_load_on_another_host_wins(world):
    mesh = world()
    mesh.start(2, hosts=2)
    key = mesh.key_on("host-0")
    loading = mesh.begin(1, mesh.load, key, lambda: b"loaded", 0.5)
    mesh.simulator.advance(0.1)
    mesh.do(0, mesh.write, key, b"written")
    mesh.simulator.advance_until(lambda: bool(loading), within=5.0)
    mesh.simulator.advance(0.2)

    assert [b"loaded"] == loading
    assert b"written" == mesh.do(1, mesh.read, key)


def test_a_sibling_replaces_an_upstream_that_dies_while_it_is_selected(world):
    mesh = world()
    mesh.start(4, hosts=2)
    key, seats = mesh.key_on("host-1"), mesh.simulator.seats
    reader, writer = (
        next(seat for seat in seats if seat.host == host)
        for host in ("host-0", "host-1")
    )
    mesh.do(writer.index, mesh.write, key, b"value")
    upstreams = reader.machine.upstreams
    for known in list(upstreams.by_host.values()):
        upstreams.drop_peer(known.peer)
    pings = Hold(mesh, GetTableDigest, by="host-0")
    found = mesh.begin(reader.index, mesh.read, key)
    mesh.simulator.advance_until(lambda: pings.held, within=0.02, every=0.001)
    ((_, asked, _),) = pings.held
    mesh.simulator.crash(asked.index)
    pings.release()
    mesh.simulator.advance_until(lambda: bool(found), within=5.0)

    assert [b"value"] == found


def test_every_avoided_peer_is_probed_again(world):
    ours = world()
    ours.start(12, hosts=12)
    here, *_ = ours.simulator.running()
    for peer in here.machine.cluster.peers:
        peer.avoid()
    ours.simulator.advance(1.5)

    assert [] == [peer for peer in here.machine.cluster.peers if peer.avoided]


def test_a_host_dropped_by_a_sibling_is_not_listed_again_at_once(
    world,
):
    mesh = world()
    mesh.start(2, hosts=2)
    mine, other = (seat.machine for seat in mesh.simulator.seats)
    manager = mine.manager
    assert [] == list(manager.update_hosts({}, {other.me.store}))
    mesh.simulator.advance(1.5)
    assert other.me.store not in manager.ownership.hosts()

    # The sibling was wrong.
    mesh.simulator.advance_until(mesh.settled, within=10.0)
    assert other.me.store in manager.ownership.hosts()
