"""A sample of the sweep. `python -m tests.engine.sweep` runs all of it."""

from __future__ import annotations

import subprocess
import sys
from itertools import islice
from pathlib import Path

import pytest

from meshcache.engine.replication.arrivals import Arrivals
from meshcache.operations import writes
from meshcache.store.partitions import State
from meshcache.testing.invariants import InvariantBroken
from tests.engine.sweep import CHANGES, Run, Scene, flap, perform

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.release
@pytest.mark.parametrize("change", CHANGES)
def test_no_key_is_lost_if_a_host_fails_during_a_change(change):
    arguments = f"-m tests.engine.sweep --change {change} --share 0.02".split()

    done = subprocess.run(  # It forks, which the threads of pytest would not survive.
        [sys.executable, *arguments],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        check=False,
    )

    assert 0 == done.returncode, done.stdout + done.stderr
    assert " 0 of 0 " not in done.stdout


@pytest.mark.release
def test_the_sweep_notices_writes_that_do_not_wait_for_backups(world, monkeypatch):
    monkeypatch.setattr(
        writes.WritePipeline,
        "_select_backed_up",
        lambda write: write.log.executed.clear(),
    )

    with pytest.raises(InvariantBroken, match=r"^(stale|undone|lost)"):
        [perform(world, Run("join", step, "host-1", "kill")) for step in (3, 4, 5)]


@pytest.mark.release
def test_a_returning_host_is_not_read_from_before_it_knows_that_it_was_replaced(world):
    perform(world, Run("return", 2, "host-0", "kill"))


@pytest.mark.release
@pytest.mark.parametrize("step", [7, 10])
def test_a_new_host_gets_both_sides_of_the_merge_that_it_interrupts(world, step):
    perform(world, Run("return", step, "host-2", "restart_empty"))


def test_a_returning_host_passes_on_nothing_that_a_dead_new_owner_deleted(world):
    perform(world, Run("return", 0, "host-2", "restart_empty"))


def test_a_returning_host_takes_the_backup_of_a_source_that_it_still_waits_for(
    world, monkeypatch
):
    finish = Arrivals._finish_backfill

    def give_up_late(arrivals, host_id):
        context = arrivals._context
        if arrivals._backfills[host_id].failed:
            context.timers.at(context.now + 2, lambda _now: finish(arrivals, host_id))
        else:
            finish(arrivals, host_id)

    monkeypatch.setattr(Arrivals, "_finish_backfill", give_up_late)
    scene = Scene(world, "return", 1)
    steps, states = scene.play(), scene.mesh.states
    while not (states("host-0")[State.LEAVING] and states("host-1")[State.ARRIVING]):
        next(steps)

    scene.suffer("host-0", "cut_off")


def test_an_unfinished_backup_does_not_overrule_what_a_new_host_has_claimed(world):
    perform(world, Run("shutdown", 5, "host-3", "restart_empty"))


def test_a_new_host_takes_the_entries_of_a_stopping_one_whose_receiver_died(world):
    perform(world, Run("shutdown", 8, "host-2", "restart_empty"))


@pytest.mark.release
def test_a_backup_keeps_what_its_owner_has_discarded_and_fetched_again(world):
    perform(world, Run("empty_restart", 7, "host-1", "pause"))


def test_a_new_host_accepts_the_backups_of_a_source_that_died_in_a_backfill(world):
    perform(world, Run("empty_restart", 16, "host-3", "kill"))


@pytest.mark.release
def test_a_host_that_was_cut_off_in_a_handover_does_not_refute_what_it_lacks(world):
    perform(world, Run("restart", 9, "host-1", "cut_off"))


@pytest.mark.release
def test_a_count_that_has_waited_through_a_pause_waits_for_the_merge(world):
    perform(world, Run("restart", 7, "host-1", "pause"))


@pytest.mark.release
def test_a_count_from_before_a_pause_fails_if_the_new_owner_lacked_it(world):
    perform(world, Run("restart", 7, "host-2", "pause"))


@pytest.mark.release
def test_a_dead_writers_delete_reaches_the_backup_of_a_restarted_host(world):
    perform(world, Run("quick_restart", 7, "host-0", "kill"))


@pytest.mark.release
def test_a_merged_write_is_in_the_backup_when_its_sender_drops_it(world):
    scene = Scene(world, "return", 1)
    steps = scene.play()
    while not scene.is_done():
        next(steps)

    scene.suffer("host-2", "kill")


@pytest.mark.release
def test_a_delete_removes_what_a_backup_has_kept_of_a_lost_key(world):
    scene = Scene(world, "empty_restart", 1)
    assert 15 == len([*islice(scene.play(), 15)])
    scene.suffer("host-2", "restart_empty")
    remnants = [key for key in scene.keys if len(scene.read_stores(key)) == 1]
    names = [key.name for key in remnants]
    scene.mesh.do(0, lambda seat: scene.cache(seat).adelete_many(names))

    assert remnants
    assert not any(map(scene.read_stores, remnants))


@pytest.mark.release
@pytest.mark.parametrize("seed", [1, 9, 15, 25, 31])
def test_a_flapping_host_never_has_the_only_copy_of_a_key(world, seed):
    flap(world, seed, is_busy=False)


@pytest.mark.release
@pytest.mark.parametrize("seed", [1, 2])
def test_a_busy_host_that_keeps_failing_never_has_the_only_copy_of_a_key(world, seed):
    flap(world, seed, is_busy=True)


@pytest.mark.release
def test_a_read_finds_the_holder_of_a_partition_that_is_yet_to_move_here(world):
    flap(world, 42, is_busy=True)
