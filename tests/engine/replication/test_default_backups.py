"""Without `replicas`, a new cluster has backups, and an old one stays as it is."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshcache.engine.cluster.replicas import NO_BACKUPS
from meshcache.hashing import PARTITIONS
from meshcache.store.partitions import State
from meshcache.store.shared import Role
from tests.engine.calls import call, settle

pytestmark = pytest.mark.slow

VALUES = {f"key{number}": number for number in range(60)}
LONG_SECONDS = 120.0


def add(mesh, host, replicas=None, *, observer=False):
    mesh.config = replace(mesh.config, replicas=replicas, observer=observer)
    mesh.runtime(seat := mesh.add_worker(host))
    return seat


def start(world, *settings):
    """Start one host for each value of `replicas`, and store the values."""
    mesh = world(replicas=None)
    for number, replicas in enumerate(settings):
        add(mesh, f"host-{number}", replicas)
    settle(mesh)
    call(mesh, "host-0", "aset_many", VALUES)
    return mesh


def reload(mesh, host, replicas=None, *, kill=False):
    old = [seat for seat in mesh.simulator.running() if seat.host == host]
    add(mesh, host, replicas)
    mesh.simulator.advance(1.0)
    for seat in old:
        if kill:
            mesh.simulator.crash(seat.index)
        else:
            mesh.stop_worker(seat)
    mesh.simulator.advance(8.0)


def count_backups(mesh):
    hosts = {seat.host for seat in mesh.simulator.running()}
    return sum(mesh.states(host)[State.BACKUP] for host in hosts)


def count_warnings(mesh):
    logged = (each for incidents in mesh.incidents.values() for each in incidents)
    return sum(each.text == NO_BACKUPS for each in logged)


def test_a_new_cluster_survives_the_death_of_a_host(world):
    mesh = start(world, None, None, None)

    mesh.stop_host("host-2")
    settle(mesh)

    assert call(mesh, "host-0", "aget_many", VALUES) == VALUES
    assert not count_warnings(mesh)


def test_a_lone_host_does_nothing_for_backups_until_another_joins(world):
    mesh = start(world, None)
    mesh.simulator.advance(LONG_SECONDS)
    reload(mesh, "host-0")
    shared = mesh.places["host-0"].store.shared
    assert not shared.is_logging
    assert not shared.read_role(Role.BACKUP)[0]

    add(mesh, "host-1")
    settle(mesh)
    mesh.stop_host("host-0")
    settle(mesh)

    assert call(mesh, "host-1", "aget_many", VALUES) == VALUES


@pytest.mark.parametrize("end", ["drain_host", "stop_host"])
def test_a_host_that_is_left_alone_writes_directly_until_another_joins(world, end):
    mesh = start(world, None, None)
    runtime = mesh.runtime(next(s for s in mesh.simulator.running()))
    getattr(mesh, end)("host-1")
    mesh.simulator.advance(10.0)
    settle(mesh)
    call(mesh, "host-0", "aset_many", VALUES)
    mesh.simulator.advance(10.0)
    assert not runtime.has_backups

    add(mesh, "host-2")
    mesh.simulator.advance_until(lambda: runtime.store.shared.host_count > 1, within=9)
    assert runtime.has_backups
    settle(mesh)
    call(mesh, "host-0", "adelete", "key0")
    mesh.stop_host("host-0")
    settle(mesh)

    assert call(mesh, "host-2", "aget_many", VALUES).keys() == VALUES.keys() - {"key0"}


@pytest.mark.parametrize(
    ("others", "joins_with_backups"),
    [((0,), False), ((0, 0, 1), False), ((0, 1), False), ((1, 1, 0), True)],
)
def test_a_new_host_does_as_most_hosts_do(world, others, joins_with_backups):
    mesh = start(world, *others)

    seat = add(mesh, "new")
    settle(mesh)

    protected = mesh.places["new"].store.backups.protected
    assert protected == (mesh.held("new") if joins_with_backups else 0)
    assert seat.machine.context.replicas == joins_with_backups


def test_hosts_that_join_together_do_not_outvote_the_old_ones(world):
    mesh = start(world, 0, 0)

    for number in range(3):
        add(mesh, f"green-{number}")
    settle(mesh)

    assert not count_backups(mesh)


def test_a_cluster_stays_without_backups_after_all_its_hosts_are_replaced(world):
    mesh = start(world, 0, 0)

    for old, new in ("host-0", "a"), ("host-1", "b"), ("a", "c"), ("b", "d"):
        add(mesh, new)
        settle(mesh)
        mesh.drain_host(old)
        mesh.simulator.advance(5.0)
        settle(mesh)
        assert not count_backups(mesh)

    assert call(mesh, "d", "aget_many", VALUES) == VALUES
    assert not any(s.machine.ownership.awaits_backups for s in mesh.simulator.running())


def test_each_host_without_backups_says_so_once(world):
    mesh = start(world, 0, 0)
    assert not count_warnings(mesh)

    for host in "host-0", "host-1", "host-0":
        reload(mesh, host)

    assert (count_backups(mesh), count_warnings(mesh)) == (0, 2)


@pytest.mark.parametrize("replicas", [0, 1])
def test_a_restart_of_all_hosts_keeps_their_choice(world, replicas):
    mesh = start(world, replicas, replicas)
    mesh.stop_host("host-0")
    mesh.stop_host("host-1")
    mesh.simulator.advance(LONG_SECONDS)

    add(mesh, "host-0")
    add(mesh, "host-1")
    settle(mesh)

    assert count_backups(mesh) == replicas * PARTITIONS


@pytest.mark.parametrize("kill", [False, True])
@pytest.mark.parametrize("replicas", [None, 0])
def test_observers_that_outlast_a_long_stop_leave_the_backups_on(world, replicas, kill):
    mesh = start(world, None, None)
    workers = list(mesh.simulator.running())
    for worker in workers:
        add(mesh, worker.host, replicas, observer=True)
    mesh.simulator.advance(5.0)
    for worker in workers:
        if kill:
            mesh.simulator.crash(worker.index)
        else:
            mesh.stop_worker(worker)
    mesh.simulator.advance(LONG_SECONDS)

    add(mesh, "host-0")
    add(mesh, "host-1")
    settle(mesh)

    assert (count_backups(mesh), count_warnings(mesh)) == (PARTITIONS, 0)


@pytest.mark.parametrize("has_worker", [True, False])
def test_an_observer_of_a_lone_host_does_not_choose_for_it(world, has_worker):
    mesh = start(world, None)
    (worker,) = mesh.simulator.running()
    add(mesh, "host-0", observer=True)
    mesh.simulator.advance(5.0)
    if has_worker:
        mesh.simulator.pause(worker.index, 0.3)  # The observer meets the host first.
    else:
        mesh.stop_worker(worker)
        mesh.simulator.advance(10.0)

    add(mesh, "host-1")
    mesh.simulator.advance(10.0)
    add(mesh, "host-0")
    settle(mesh)

    assert (count_backups(mesh), count_warnings(mesh)) == (PARTITIONS, 0)


def test_a_host_whose_workers_have_switched_backups_off_does_not_resume_them(world):
    mesh = start(world, None, None)
    for host in "host-0", "host-1":
        reload(mesh, host, 0)
    mesh.simulator.advance(30.0)

    for host in "host-0", "host-1":
        reload(mesh, host)

    assert not count_backups(mesh)


def test_backups_can_be_switched_on_and_stay_without_the_setting(world):
    mesh = start(world, 0, 0, 0)

    for replicas in 1, None:
        for number in range(3):
            reload(mesh, f"host-{number}", replicas)
    settle(mesh)
    mesh.stop_host("host-2")
    settle(mesh)

    assert call(mesh, "host-0", "aget_many", VALUES) == VALUES


@pytest.mark.parametrize("kill", [False, True])
def test_backups_that_were_switched_off_bring_no_value_back(world, kill):
    mesh = start(world, None, None, None)
    for number in range(3):
        reload(mesh, f"host-{number}", 0, kill=kill)
    assert call(mesh, "host-0", "aget_many", VALUES) == VALUES

    call(mesh, "host-0", "adelete_many", VALUES)
    mesh.stop_host("host-2")
    settle(mesh)

    assert call(mesh, "host-0", "aget_many", VALUES) == {}


def test_a_job_that_is_declared_dead_after_its_workers_costs_no_backup(world):
    mesh = start(world, None, None, None)
    job = add(mesh, "host-2", 0)
    mesh.simulator.advance(5.0)

    mesh.simulator.pause(job.index, 60.0)
    mesh.simulator.crash(mesh.node_on("host-2"))
    mesh.simulator.advance(30.0)

    assert call(mesh, "host-0", "aget_many", VALUES) == VALUES


def test_the_last_host_to_survive_counts_as_it_would_without_backups(world):
    mesh = start(world, None, None, None)

    mesh.stop_host("host-1")
    mesh.stop_host("host-2")
    mesh.simulator.advance_until(lambda: mesh.held("host-0") == PARTITIONS, within=30.0)
    began = mesh.simulator.now

    assert call(mesh, "host-0", "aincr", "logins") == 1
    assert mesh.simulator.now < began + 1
