"""Backups when a host dies while another joins or shuts down, or when it restarts."""

from __future__ import annotations

import pytest

from meshcache.engine.partitions.ownership import NEWCOMER_SECONDS
from meshcache.engine.replication.backup_sender import MAX_REGROUP_DELAY
from meshcache.hashing import PARTITIONS
from meshcache.store.partitions import State
from meshcache.wire.messages import Verb
from meshcache.wire.replication import AssignBackups
from tests.engine.replication.test_zones import (
    KEYS,
    delete_some,
    find_pairs,
    read_all,
    settle,
    start,
)
from tests.engine.stalls import stall_calls, stop_backups, stop_takeovers

pytestmark = pytest.mark.slow


def join(mesh):
    """Start a host, and return once a survivor has listed it."""
    (seat,) = mesh.simulator.start(seeds=[1])
    mesh.find_each_other()
    listed = mesh.places["host-1"].store.shared.list_hosts
    store = mesh.places[seat.host].store.shared.host
    mesh.simulator.advance_until(lambda: store in listed(), within=9.0, every=0.001)
    return seat


@pytest.mark.release
@pytest.mark.parametrize("zones", ["---", "aab"])
@pytest.mark.parametrize("delay", [0.0, 1.5])
def test_a_host_that_joins_before_a_death_is_declared_costs_no_entry(
    world, zones, delay
):
    mesh = start(world, zones)
    expected = delete_some(mesh, 1)
    dead = mesh.places["host-0"].store.shared.host
    mesh.stop_host("host-0", silent=True)
    mesh.simulator.advance(delay)
    new = join(mesh)
    assert dead in mesh.places["host-1"].store.shared.list_hosts()
    mesh.simulator.advance_until(lambda: mesh.held(new.host) > 5000, within=30.0)

    assert read_all(mesh, new.index) == expected
    settle(mesh)
    assert read_all(mesh, 1) == expected


@pytest.mark.release
def test_a_new_host_waits_until_the_holder_of_a_backup_knows_of_the_death(world):
    mesh = start(world, "---")
    mesh.stop_host("host-0", silent=True)
    new = join(mesh)
    mesh.simulator.advance(0.1)
    # It keeps its list of hosts.
    mesh.simulator.seats[1].machine.joining.is_finished = lambda: False
    mesh.simulator.advance(10.0)

    store = mesh.places[new.host].store
    served = [key for key in KEYS if store.holds(mesh.hash(key))]
    assert served
    assert [mesh.do(new.index, mesh.read, key) for key in served] == served


@pytest.mark.release
def test_an_owner_that_dies_while_it_hands_over_to_a_new_host_costs_no_entry(world):
    mesh = start(world, "---")
    before = mesh.held("host-0")
    new = join(mesh)
    mesh.simulator.advance_until(
        lambda: mesh.held("host-0") < before, within=9.0, every=0.001
    )
    assert mesh.held("host-0") > before - 1000
    mesh.stop_host("host-0")
    settle(mesh)

    assert read_all(mesh, new.index) == KEYS


@pytest.mark.release
def test_an_owner_that_was_only_paused_during_a_join_takes_its_backups_back(world):
    mesh = start(world, "---")
    for node in (0, 3):
        mesh.simulator.pause(node, 2.0)
    new = join(mesh)
    for _ in range(20):
        mesh.simulator.advance(0.1)
        assert sum(map(mesh.held, mesh.places)) <= PARTITIONS
    settle(mesh)
    mesh.simulator.advance(1.5)  # The previous backup hosts are released at a poll.
    assert find_pairs(mesh)  # Each partition has exactly one backup again.
    expected = delete_some(mesh, 1)
    mesh.stop_host("host-0")
    settle(mesh)

    assert read_all(mesh, new.index) == expected


@pytest.mark.release
def test_a_delete_right_after_a_join_reaches_the_backup_of_before(world, monkeypatch):
    mesh = start(world, "---")
    theirs = [key for key in KEYS if mesh.host_of(key) == "host-0"]
    for seat in mesh.simulator.running():
        if seat.host == "host-0":  # As if it died just before its next push.
            stop_backups(monkeypatch, seat.machine)
    join(mesh)
    for key in theirs:
        mesh.do(1, mesh.write, key, b"", Verb.DELETE)
    mesh.stop_host("host-0")
    settle(mesh)

    assert read_all(mesh, 1) == [None if key in theirs else key for key in KEYS]


@pytest.mark.release
def test_a_backup_that_was_replaced_long_ago_is_not_used(world, monkeypatch):
    mesh = start(world, "---")
    owners = list_engines(mesh, "host-0")
    stall_calls(monkeypatch, AssignBackups, by=owners)  # It tells no earlier holder.
    join(mesh)
    mesh.simulator.advance(40.0)
    expected = delete_some(mesh, 1)
    mesh.stop_host("host-0")
    settle(mesh)

    assert read_all(mesh, 1)[::3] == expected[::3]


def start_long_ago(world, zones):
    mesh = start(world, zones)
    mesh.simulator.advance(NEWCOMER_SECONDS)
    return mesh


def list_engines(mesh, host):
    return [seat.machine for seat in mesh.simulator.running() if seat.host == host]


def drain_slowly(mesh, monkeypatch):
    """Shut host-2 down, which has to wait, because host-0 takes nothing over."""
    for engine in list_engines(mesh, "host-0"):
        stop_takeovers(monkeypatch, engine)
    mesh.drain_host("host-2")
    mesh.simulator.advance(0.5)


def overwrite_some(mesh):
    for key in KEYS[::5]:
        mesh.do(1, mesh.write, key, b"new")
    mesh.simulator.advance(0.5)


@pytest.mark.release
@pytest.mark.parametrize(("zones", "delay"), [("---", 0.0), ("aabbcc", 2.0)])
def test_a_host_that_stops_before_a_death_is_declared_costs_no_entry(
    world, zones, delay
):
    mesh = start_long_ago(world, zones)
    expected = delete_some(mesh, 1)
    mesh.stop_host("host-0", silent=True)
    mesh.simulator.advance(delay)
    mesh.drain_host("host-2")
    settle(mesh)

    mesh.simulator.advance_until(lambda: not list_engines(mesh, "host-2"), within=2.0)
    assert read_all(mesh, 1) == expected


def test_a_stopping_host_counts_the_backups_of_a_dead_one_as_remaining(
    world, monkeypatch
):
    mesh = start(world, "---")
    mesh.stop_host("host-0")
    for engine in list_engines(mesh, "host-1"):
        stop_takeovers(monkeypatch, engine)
    states, (leaver,) = mesh.states("host-2"), list_engines(mesh, "host-2")
    mesh.drain_host("host-2")
    mesh.simulator.advance(7.0)

    assert leaver.remaining > states[State.HELD] + states[State.BACKUP] // 3


@pytest.mark.release
def test_a_delete_right_after_a_shutdown_began_reaches_the_backup_of_before(
    world, monkeypatch
):
    mesh = start_long_ago(world, "---")
    theirs = [key for key in KEYS if mesh.host_of(key) == "host-0"][::2]
    for engine in list_engines(mesh, "host-0"):  # As if it died before its next push.
        stop_backups(monkeypatch, engine)
    drain_slowly(mesh, monkeypatch)
    for key in theirs:
        mesh.do(1, mesh.write, key, b"", Verb.DELETE)
    mesh.stop_host("host-0")
    settle(mesh)

    assert read_all(mesh, 1) == [None if key in theirs else key for key in KEYS]


@pytest.mark.release
def test_a_stopping_host_drops_the_backups_that_their_owner_has_moved(
    world, monkeypatch
):
    mesh = start_long_ago(world, "---")
    drain_slowly(mesh, monkeypatch)
    mesh.simulator.advance(MAX_REGROUP_DELAY)
    assert 0 == mesh.states("host-2")[State.BACKUP]
    overwrite_some(mesh)
    mesh.stop_host("host-0")
    settle(mesh)

    assert read_all(mesh, 1)[::5] == [b"new"] * len(KEYS[::5])


def test_no_host_is_settled_before_a_restarted_one_has_its_backups_again(world):
    mesh = start(world, "---")
    mesh.stop_host("host-1")
    mesh.add_worker("host-1")
    mesh.simulator.advance_until(mesh.settled, within=30.0, every=0.01)

    assert sum(mesh.states(host)[State.BACKUP] for host in mesh.places) == PARTITIONS
