"""Backups in another zone or on another machine, and the loss of a whole one."""

from __future__ import annotations

import os

import pytest

from meshcache.hashing import PARTITIONS
from meshcache.store.partitions import State
from meshcache.wire.messages import Verb
from tests.engine.histories import History

KEYS = [b"c\0%d" % number for number in range(300)]

pytestmark = pytest.mark.slow


def start(world, zones, machines=""):
    """Start a host for each letter of *zones*, where "-" is none, and fill them."""
    mesh = world(replicas=1)
    hosts = [f"host-{number}" for number in range(len(zones))]
    mesh.zones = {h: zone for h, zone in zip(hosts, zones, strict=True) if zone != "-"}
    mesh.machines = dict(zip(hosts, machines, strict=False))
    mesh.start(len(hosts) + 1, hosts=len(hosts))
    for key in KEYS:
        mesh.do(0, mesh.write, key, key)
    mesh.simulator.advance(0.2)
    return mesh


def settle(mesh):
    mesh.simulator.advance_until(mesh.settled, within=60.0, every=0.1)


def find_pairs(mesh):
    """Return the numbers of the hosts that own, and back up, some same partition."""
    hosts = {seat.host for seat in mesh.simulator.running()}
    owners, backups = {}, []
    for host in hosts:
        number, shared = int(host[5:]), mesh.places[host].store.shared
        states = list(enumerate(map(shared.get_state, range(PARTITIONS))))
        owners |= {p: number for p, state in states if state is State.HELD}
        backups += [(p, number) for p, state in states if state is State.BACKUP]
    assert sorted(p for p, _ in backups) == list(range(PARTITIONS))
    return {(owners[partition], number) for partition, number in backups}


def list_pairs(labels):
    """Return the pairs of hosts that have different labels."""
    hosts = list(enumerate(labels))
    return {(one, other) for one, a in hosts for other, b in hosts if a != b}


def delete_some(mesh, node):
    """Delete a third of the keys, and return what all keys should hold."""
    for key in KEYS[::3]:
        mesh.do(node, mesh.write, key, b"", Verb.DELETE)
    return [key if number % 3 else None for number, key in enumerate(KEYS)]


def read_all(mesh, node):
    return [mesh.do(node, mesh.read, key) for key in KEYS]


@pytest.mark.release_unless(zones=["aabc"])
@pytest.mark.parametrize(
    ("zones", "machines", "domains"),
    [
        ("aabc", "", "aabc"),
        ("aaaa", "xxyy", "xxyy"),
        ("----", "xxyz", "xxyz"),
        ("aabb", "xxxx", "aabb"),
        ("aa--", "", "aabc"),
        ("aaaa", "xxxx", "abcd"),
    ],
)
def test_backups_leave_the_zone_or_else_the_machine(world, zones, machines, domains):
    assert find_pairs(start(world, zones, machines)) == list_pairs(domains)


@pytest.mark.parametrize(
    ("delay", "silent"),
    [
        (0, True),
        pytest.param(0, False, marks=pytest.mark.release),
        pytest.param(2.5, True, marks=pytest.mark.release),
    ],
)
def test_six_hosts_in_three_zones_lose_a_zone_and_no_entry(world, delay, silent):
    mesh = start(world, "aabbcc")
    expected = delete_some(mesh, 2)
    mesh.stop_host("host-0", silent=silent)
    mesh.simulator.advance(delay)
    mesh.stop_host("host-1", silent=silent)
    settle(mesh)

    assert read_all(mesh, 2) == expected
    assert find_pairs(mesh) == list_pairs("aabbcc") - {
        pair for pair in list_pairs("aabbcc") if min(pair) < 2
    }


def test_a_backup_is_passed_on_to_a_new_owner_in_the_zone_of_the_dead(world):
    mesh = start(world, "aab")
    expected = delete_some(mesh, 2)
    mesh.stop_host("host-0")
    mesh.simulator.advance_until(lambda: mesh.held("host-1") > 7000, within=30.0)

    assert read_all(mesh, 1) == expected
    settle(mesh)
    mesh.stop_host("host-1")
    settle(mesh)
    assert read_all(mesh, 2) == expected


@pytest.mark.release
def test_a_host_shuts_down_into_its_own_zone(world):
    mesh = start(world, "aab")
    mesh.drain_host("host-0")
    expected = delete_some(mesh, 2)
    settle(mesh)

    assert read_all(mesh, 2) == expected
    assert find_pairs(mesh) == {(1, 2), (2, 1)}


def test_a_backup_that_comes_late_revives_no_deleted_key(world):
    mesh = start(world, "aab")
    mesh.stop_host("host-0")
    mesh.simulator.pause(mesh.node_on("host-2"), 30.0)
    mesh.simulator.advance_until(lambda: mesh.held("host-1") == PARTITIONS, within=29.0)
    expected = delete_some(mesh, 1)
    mesh.simulator.advance(30.0)
    settle(mesh)

    assert read_all(mesh, 2)[::3] == expected[::3]


def test_backups_move_when_a_second_zone_appears(world):
    mesh = start(world, "aa")
    mesh.zones["host-3"] = "b"
    mesh.simulator.start(seeds=[0])
    mesh.find_each_other()
    mesh.simulator.advance(2.0)
    settle(mesh)
    mesh.simulator.advance(0.2)  # The old backups are dropped last.

    assert find_pairs(mesh) == {(0, 3), (1, 3), (3, 0), (3, 1)}


@pytest.mark.release
def test_a_reload_with_a_zone_moves_the_backups(world):
    mesh = start(world, "-ab")
    mesh.zones["host-0"] = "a"
    mesh.add_worker("host-0")
    mesh.simulator.advance(3.0)
    settle(mesh)

    assert find_pairs(mesh) == list_pairs("aab")


@pytest.mark.release
@pytest.mark.parametrize("seed", range(60 if os.environ.get("TESTS_LONG") else 1))
def test_no_history_with_zones_returns_a_stale_value_or_loses_a_key(world, seed):
    def make_world(*args, **settings):
        mesh = world(*args, **settings)
        mesh.zones = {f"host-{number}": "aab"[number % 3] for number in range(32)}
        return mesh

    History(make_world, seed, replicas=1).run()
