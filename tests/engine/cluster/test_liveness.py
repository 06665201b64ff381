"""A host whose Python is late is alive, as long as its data port answers."""

from __future__ import annotations

from collections import Counter

import pytest

from meshcache.engine.cluster.liveness import MAX_BUSY_SECONDS
from meshcache.engine.cluster.upstreams import VERIFY_INTERVAL
from meshcache.operations.steps import SendRequests
from meshcache.store.stream import StreamReader
from tests.engine.calls import KEYS, OLD, bind, call, settle, start
from tests.engine.world import Loader

pytestmark = pytest.mark.slow


def count(mesh, section, name):
    return sum(s.machine.stats()[section][name] for s in mesh.simulator.running())


def test_a_busy_host_keeps_its_keys_its_callers_and_its_backups(world):
    mesh = start(world, replicas=1)
    for turn in range(2):  # A host that fails twice would withdraw.
        mesh.hold_gil("host-1", 10.0)
        end = mesh.simulator.now + 10.0
        for second in range(8):
            values = dict.fromkeys(KEYS, second)
            call(mesh, "host-0", "aset_many", values)
            call(mesh, "host-0", "ainvalidate_tags", "unused")
            assert values == call(mesh, "host-2", "aget_many", KEYS)
            assert turn + 1 == call(mesh, "host-2", "aincr", f"hits {second}")
            mesh.simulator.advance(1.0)
        assert mesh.simulator.now < end
        mesh.simulator.advance(6.0)

    assert 0 == count(mesh, "membership", "deaths")
    assert 0 == count(mesh, "engine", "backups_skipped")
    assert 0 == count(mesh, "engine", "withdrawals")


def test_a_host_whose_python_has_stopped_for_good_is_replaced(world):
    mesh = start(world, replicas=1)
    call(mesh, "host-0", "aset_many", OLD)
    mesh.hold_gil("host-1", 600.0)
    mesh.simulator.advance(MAX_BUSY_SECONDS + 5.0)

    assert 16_384 == mesh.held("host-0") + mesh.held("host-2")
    assert OLD == call(mesh, "host-0", "aget_many", KEYS)


def test_a_busy_host_that_vanishes_is_declared_dead_at_once(world):
    mesh = start(world)
    mesh.hold_gil("host-1", 600.0)
    mesh.simulator.advance(8.0)
    mesh.stop_host("host-1", silent=True)
    mesh.simulator.advance(2.5)

    assert 2 == count(mesh, "membership", "deaths")


def test_the_first_read_after_a_quiet_spell_needs_no_engine_at_the_owner(world):
    mesh = start(world, outage_timeout=0)
    call(mesh, "host-0", "aset_many", OLD)
    mesh.simulator.advance(2.5 * VERIFY_INTERVAL)
    mesh.hold_gil("host-1", 5.0)

    assert OLD == call(mesh, "host-2", "aget_many", KEYS)


def test_a_late_backup_slows_a_write_and_is_not_skipped(world):
    mesh = start(world, replicas=1)
    keys = {mesh.key_on("host-0", first) for first in range(0, 60, 5)}
    mesh.simulator.pause(1, 0.9)
    for key in keys:
        mesh.do(0, mesh.write, key, b"new")
    assert 0 == count(mesh, "engine", "backups_skipped")
    mesh.stop_host("host-0")

    assert {b"new"} == {mesh.do(2, mesh.read, key) for key in keys}


def test_callers_wait_for_a_busy_owner_instead_of_loading_again(world):
    mesh, loads, results = start(world), Counter(), []
    mesh.hold_gil("host-1", 2.9)
    for key in KEYS:
        loader = Loader(lambda key=key: loads.update([key]) or "new", 0.5)
        load = bind(mesh, "aget_or_load", key, loader)
        results += (mesh.begin(node, load) for node in (0, 2))
    mesh.simulator.advance(5.0)

    assert [["new"]] * len(results) == results
    assert Counter(KEYS) == loads


def test_a_task_of_a_clogged_event_loop_still_counts(world, monkeypatch):
    """Each of its steps outlasts a witness, and one outlasts a backup's deadline."""
    mesh = start(world, replicas=1)
    start_step, delays = mesh._start_step, []

    def resume_late(seat, step, resume, context):
        delay = delays.pop() if delays and isinstance(step, SendRequests) else 1.1

        def later(answer):
            mesh.simulator.after(delay, lambda: resume(answer))

        start_step(seat, step, later, context)

    call(mesh, "host-0", "aset_many", dict.fromkeys(KEYS, 0))
    monkeypatch.setattr(mesh, "_start_step", resume_late)
    # The stream would bring the late values too, unless it is as slow.
    monkeypatch.setattr(StreamReader, "has_changes", lambda *_: False)
    for key in KEYS[:8]:
        delays[:] = [2.5]
        assert 1 == call(mesh, "host-0", "aincr", key)


@pytest.mark.parametrize(
    "busy", ["host-0", pytest.param("host-2", marks=pytest.mark.release)]
)
@pytest.mark.parametrize("delay", [0.05, pytest.param(1.02, marks=pytest.mark.release)])
def test_a_handover_outlasts_a_host_that_is_busy(world, busy, delay):
    mesh = world()
    mesh.start(4, hosts=2)
    call(mesh, "host-1", "aset_many", OLD)
    mesh.add_worker("host-2")
    mesh.simulator.advance(delay)
    mesh.hold_gil(busy, 14.5)
    mesh.simulator.advance(14.4)

    assert sum(map(mesh.held, mesh.places)) <= 16_384
    settle(mesh)
    assert OLD == call(mesh, "host-1", "aget_many", KEYS)
