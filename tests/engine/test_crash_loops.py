"""A host, or one of its workers, crashes again before its restart is complete."""

from __future__ import annotations

import random

import pytest

from meshcache.engine.replication.backfill import Backfill
from meshcache.engine.replication.source import StreamSource
from meshcache.hashing import PARTITIONS
from meshcache.store.partitions import State
from tests.engine.stalls import stop_backups, stop_takeovers
from tests.engine.sweep import LOW_RATE, Scene
from tests.engine.test_returns import IS_LONG, NEW, VICTIM, drain, slow_down

pytestmark = pytest.mark.slow

SEEDS = range(150) if IS_LONG else (1, 18)
DEAD_SECONDS = 6.0


def crash(scene, seconds=0.1):
    scene.idle.add(VICTIM)
    scene.mesh.stop_host(VICTIM)
    scene.work(seconds, LOW_RATE)


def start(scene, host=VICTIM, workers=1, jitter=0.02):
    for _ in range(workers):
        scene.mesh.add_worker(host)
    slow_down(scene, jitter)


def age_histories(scene):
    """Make some histories say that any key was written, as after many writes."""
    for seat in scene.simulator.running():
        manager = seat.machine.manager
        version = manager.store.new_version(seat.machine.context.wall_ns)
        for partition in range(0, PARTITIONS, 4):
            if manager.store.shared.get_state(partition) is State.HELD:
                manager.recovery.lineage.reset(partition, version)


def await_arrival(scene):
    """Return whether the victim begins to merge within a few seconds."""
    get_state = scene.mesh.places[VICTIM].store.shared.get_state
    for _ in range(1000):
        if State.ARRIVING in map(get_state, range(0, PARTITIONS, 500)):
            return True
        scene.work(0.004, LOW_RATE)
    return False


def kill_mover(scene):
    seats = (seat for seat in scene.simulator.running() if seat.host == VICTIM)
    mover = max(seats, key=lambda s: s.machine.replication.mover_role.is_held)
    scene.simulator.crash(mover.index)


@pytest.mark.release
@pytest.mark.parametrize("end", ["worker", "host", "host and join"])
def test_a_crash_in_a_merge_loses_none_of_the_discarded_entries(world, end):
    scene = Scene(world, None, 1)
    crash(scene, DEAD_SECONDS)
    age_histories(scene)
    start(scene, workers=2)
    assert await_arrival(scene)

    kill_mover(scene) if end == "worker" else crash(scene)
    if end == "host and join":
        start(scene, NEW)
    start(scene)

    scene.recover()


@pytest.mark.release
@pytest.mark.parametrize("is_merging", [False, True])
def test_a_new_host_gets_the_keys_that_a_restarted_one_lacks(
    world, monkeypatch, is_merging
):
    scene = Scene(world, None, 1)
    with monkeypatch.context() as patch:
        patch.setattr(Backfill, "add", lambda *_: None)
        for can_merge in [False] + [True] * is_merging:
            name = "meshcache.engine.replication.arrivals.can_merge"
            patch.setattr(name, lambda *_, answer=can_merge: answer)
            crash(scene)
            start(scene)
            scene.work(1.0, LOW_RATE)
        states = scene.mesh.states(VICTIM)
        assert states[State.ARRIVING if is_merging else State.LEAVING]
        crash(scene)

    start(scene, NEW)
    start(scene)
    scene.work(4.0, LOW_RATE)

    scene.recover()


@pytest.mark.release
def test_a_host_that_began_to_stop_before_a_restart_backs_up_its_handover(
    world, monkeypatch
):
    scene = Scene(world, None, 1)
    crash(scene)
    drain(scene, "host-1")
    scene.work(1.0, LOW_RATE)
    stopping = scene.simulator.seats[scene.mesh.node_on("host-1")].machine
    stop_backups(monkeypatch, stopping)
    start(scene)

    for _ in range(400):
        scene.work(0.01, LOW_RATE)
        for key in scene.untouched[:40]:
            assert scene.read_stores(key).keys() - {VICTIM}
    scene.recover()


@pytest.mark.release
def test_a_host_that_restarts_only_to_stop_can_crash_in_its_handover(
    world, monkeypatch
):
    scene = Scene(world, None, 1)
    crash(scene)
    with monkeypatch.context() as patch:
        patch.setattr(StreamSource, "_read", lambda *_: (yield 60.0))
        stop_takeovers(monkeypatch, scene.mesh.add_worker(VICTIM).machine)
        scene.work(1.0, LOW_RATE)
        drain(scene, VICTIM)
        scene.simulator.advance_until(
            lambda: scene.mesh.states("host-0")[State.ARRIVING], within=5.0, every=0.05
        )
        scene.mesh.stop_host(VICTIM)

    scene.recover()


def test_a_restart_does_not_make_a_backup_current_that_has_missed_writes(world):
    scene = Scene(world, None, 1)
    victim = scene.mesh.places[VICTIM].store.shared.host
    row = scene.mesh.places["host-0"].store.backups.find_row(victim)
    crash(scene)
    row.term = row.current_term = row.failed_term = row.term + 1  # It skipped host-1.

    start(scene)
    scene.recover()

    discarded = {
        seat.host
        for seat in scene.simulator.running()
        if seat.machine.context.counters.backups_discarded
    }
    assert discarded == {"host-1"}


@pytest.mark.release
@pytest.mark.parametrize("seed", SEEDS)
def test_a_crash_loop_during_a_deploy_loses_no_key(world, seed):
    rng, scene = random.Random(seed), Scene(world, None, seed + 1)
    jitter, change = (
        rng.choice([0.003, 0.02, 0.06]),
        rng.choice(["join", "leave", "both"]),
    )
    rounds, workers, is_old = rng.randint(2, 3), rng.randint(1, 2), seed % 2
    moment = rng.randrange(2 * rounds)

    def deploy(step):
        if is_old:
            age_histories(scene)
        if step == moment:
            if change != "leave":
                start(scene, NEW, jitter=jitter)
            if change != "join":
                drain(scene, "host-1")
            scene.work(0.01 + 2 * rng.random() ** 2, LOW_RATE)

    for number in range(rounds):
        deploy(2 * number)
        crash(scene, rng.choice([0.1, 0.1, 1.0, DEAD_SECONDS]))
        deploy(2 * number + 1)
        start(scene, workers=workers, jitter=jitter)
        is_merging = rng.random() < 0.7 and await_arrival(scene)
        longest = 10 * jitter if is_merging else 3.0
        scene.work(0.001 + longest * rng.random() ** 2, LOW_RATE)
    if change != "leave" and rng.random() < 0.3:
        crash(scene)
    elif workers > 1:
        kill_mover(scene)
    scene.work(1.0, LOW_RATE)

    scene.recover()
