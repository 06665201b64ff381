"""All workers stop and start again, while an observer keeps a store open."""

from __future__ import annotations

import pytest

from meshcache.config.timers import BOOTSTRAP_TIMEOUT
from meshcache.engine.cluster.router import MEETING_SECONDS
from meshcache.engine.recovery import holders
from meshcache.errors import PeerUnavailable
from meshcache.hashing import PARTITIONS
from meshcache.model import ProcessKind
from tests.engine.calls import bind, call
from tests.engine.replication.test_default_backups import VALUES, add, start

pytestmark = pytest.mark.slow


def stop_workers(world, gap):
    """Leave only an observer on host-0. With a *gap*, host-1 has all entries."""
    mesh = start(world, 0, 0)
    workers = list(mesh.simulator.running())
    add(mesh, "host-0", observer=True)
    mesh.simulator.advance(2.0)
    for worker in workers:
        mesh.stop_worker(worker)
        mesh.simulator.advance(gap)
    mesh.simulator.advance(20.0)
    mesh.stop_host("host-1")
    return mesh


@pytest.mark.parametrize("gap", [0.0, 1.5])
def test_the_first_worker_back_waits_for_the_host_that_has_the_entries(world, gap):
    mesh, found = stop_workers(world, gap), {}

    async def read(seat):
        found.update(await bind(mesh, "aget_many", VALUES)(seat))

    mesh.begin(add(mesh, "host-0", 0).index, read)
    mesh.simulator.advance(BOOTSTRAP_TIMEOUT - 3)
    add(mesh, "host-1", 0)
    mesh.simulator.advance(5.0)

    assert found == VALUES


@pytest.mark.parametrize("order", ["120", "102", "012"])
@pytest.mark.parametrize("gap", [0.0, 1.5])
@pytest.mark.release_unless(order=["120"])
@pytest.mark.parametrize("replicas", [0, 1])
def test_an_observer_that_was_suspected_does_not_end_the_wait_for_a_third_host(
    world, replicas, gap, order
):
    mesh, found = start(world, *[replicas] * 3), {}
    workers = list(mesh.simulator.running())
    observer = add(mesh, "host-0", observer=True)
    mesh.simulator.advance(2.0)
    mesh.simulator.pause(observer.index, 2.5)
    mesh.simulator.advance(8.0)
    assert observer.machine.me.incarnation, "it has refuted no suspicion"
    for worker in workers:
        mesh.stop_worker(worker)
        mesh.simulator.advance(gap)
    mesh.simulator.advance(20.0)
    mesh.stop_host("host-1")
    mesh.stop_host("host-2")

    async def read(seat):
        found[seat.host] = await bind(mesh, "aget_many", VALUES)(seat)

    for number in order:
        mesh.begin(add(mesh, f"host-{number}", replicas).index, read)
        mesh.simulator.advance(4.0)

    assert [VALUES] * 3 == [*found.values()]


@pytest.mark.parametrize("gap", [0.0, 1.5])
@pytest.mark.parametrize("delay", [1.0, BOOTSTRAP_TIMEOUT - 3])
def test_a_job_meanwhile_costs_no_entry_and_its_deletes_arrive(world, gap, delay):
    mesh, found = stop_workers(world, gap), {}
    deleted = [*VALUES][::2]
    mesh.lazy_hosts.add("host-0")
    job = add(mesh, "host-0", 0)
    mesh.simulator.advance(BOOTSTRAP_TIMEOUT + 1)
    with pytest.raises(PeerUnavailable):
        mesh.do(job.index, bind(mesh, "adelete_many", deleted))
    mesh.stop_worker(job)
    mesh.simulator.advance(10.0)
    mesh.lazy_hosts.clear()

    async def read(seat):
        found.update(await bind(mesh, "aget_many", VALUES)(seat))

    mesh.begin(add(mesh, "host-0", 0).index, read)
    mesh.simulator.advance(delay)
    add(mesh, "host-1", 0)
    mesh.simulator.advance(5.0)

    assert found == call(mesh, "host-1", "aget_many", VALUES)
    assert found == {key: VALUES[key] for key in VALUES if key not in deleted}


def test_an_observer_that_has_yet_to_meet_the_holder_opens_nothing(world):
    mesh = stop_workers(world, 1.5)
    (observer,) = mesh.simulator.running()
    shared = mesh.places["host-0"].store.shared
    worker = add(mesh, "host-0", 0)
    mesh.simulator.advance(1.0)
    holder = add(mesh, "host-1", 0)
    mesh.simulator.partition([observer.index], [worker.index, holder.index])
    # The worker is slow to claim what its host lacks.
    worker.machine.replication.arrivals._is_claiming = True
    mesh.simulator.advance_until(lambda: shared.host_count == 2, within=5)

    observer.machine.replication.arrivals.reconcile()
    mesh.simulator.advance(0.2)

    assert 0 == mesh.held("host-0")


def test_nodes_that_know_only_their_own_host_s_new_owner_list_nobody(world):
    mesh = stop_workers(world, 1.5)
    (observer,) = mesh.simulator.running()
    worker, waiting = add(mesh, "host-0", 0), add(mesh, "host-0", 0)
    mesh.simulator.advance(1.0)
    worker.machine.cluster.hosts._changing = True  # It is slow to write the list.

    worker.machine.standby.is_held = False
    worker.machine.standby.end()
    mesh.simulator.advance(3.0)

    assert all(seat.machine.cluster.hosts.weights() for seat in (observer, waiting))
    assert 0 == mesh.held("host-0")


def stop_beside_new_observer(world):
    """Stop host-0's worker before a slow observer there has met it."""
    mesh = start(world, 0, 0)
    worker, other = mesh.simulator.running()
    observer = add(mesh, "host-0", 0, observer=True)
    mesh.simulator.slow(observer.index, 0.02)
    mesh.stop_worker(worker)
    return mesh, other


def test_an_observer_that_has_never_met_the_last_worker_hands_over_soon(world):
    mesh, _ = stop_beside_new_observer(world)

    mesh.simulator.advance(MEETING_SECONDS + 2)

    assert mesh.held("host-1") == PARTITIONS


def test_it_opens_nothing_if_the_other_host_stops_meanwhile(world):
    (mesh, other), found = stop_beside_new_observer(world), {}
    mesh.simulator.advance(1.5)
    mesh.stop_worker(other)
    mesh.simulator.advance(20.0)
    mesh.stop_host("host-1")

    async def read(seat):
        found.update(await bind(mesh, "aget_many", VALUES)(seat))

    mesh.begin(add(mesh, "host-0", 0).index, read)
    mesh.simulator.advance(3.0)
    add(mesh, "host-1", 0)
    mesh.simulator.advance(5.0)

    assert found == VALUES


@pytest.mark.parametrize("age", [4.0, 12.0])
def test_an_observer_that_hears_late_of_a_new_worker_keeps_its_host_listed(world, age):
    mesh, listed = start(world, 0, 0), []
    observer = add(mesh, "host-2", 0, observer=True)
    mesh.simulator.advance(age)
    mesh.simulator.block(observer.index, 1.2)
    add(mesh, "host-2", 0)
    shared = mesh.places["host-2"].store.shared

    for _ in range(80):
        mesh.simulator.advance(0.05)
        listed.append(shared.host in shared.list_hosts())

    assert all(listed[listed.index(True) :])


def test_a_lasting_job_uses_the_cache_once_the_application_serves(world):
    mesh = stop_workers(world, 1.5)
    mesh.lazy_hosts.add("host-0")
    job = add(mesh, "host-0", 0)
    mesh.simulator.advance(BOOTSTRAP_TIMEOUT + 1)
    mesh.lazy_hosts.clear()

    add(mesh, "host-0", 0)
    mesh.simulator.advance(BOOTSTRAP_TIMEOUT + 2)

    assert mesh.do(job.index, bind(mesh, "aadd", "new", 1))
    assert not job.machine.standby.is_held


@pytest.mark.parametrize("calls_start", [False, True])
def test_a_script_that_is_the_new_application_stops_waiting(
    world, monkeypatch, calls_start
):
    monkeypatch.setattr(holders, "MAX_JOB_WAIT", 2 * BOOTSTRAP_TIMEOUT)
    mesh = stop_workers(world, 1.5)
    mesh.lazy_hosts.add("host-0")
    script = add(mesh, "host-0", 0)
    if calls_start:
        script.machine.standby.kind = ProcessKind.SERVING

    mesh.simulator.advance(BOOTSTRAP_TIMEOUT + 2)
    assert mesh.held("host-0") == (PARTITIONS if calls_start else 0)
    mesh.simulator.advance(BOOTSTRAP_TIMEOUT)
    assert mesh.held("host-0") == PARTITIONS


def test_a_worker_does_not_wait_once_new_hosts_have_replaced_the_holder(world):
    mesh = stop_workers(world, 1.5)
    add(mesh, "host-2", 0)
    mesh.simulator.advance(BOOTSTRAP_TIMEOUT + 5)

    add(mesh, "host-0", 0)
    mesh.simulator.advance(3.0)

    assert mesh.held("host-0")


def test_it_serves_alone_if_that_host_stays_away(world):
    mesh = stop_workers(world, 1.5)

    add(mesh, "host-0", 0)
    mesh.simulator.advance(BOOTSTRAP_TIMEOUT + 2)

    assert mesh.held("host-0") == PARTITIONS
