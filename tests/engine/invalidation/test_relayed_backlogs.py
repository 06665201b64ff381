"""A host returns, and gets invalidations that are older than another host."""

from __future__ import annotations

import pytest

from meshcache.engine.invalidation.backlog import Backlogs
from tests.engine.sweep import FAULT_SECONDS, Scene
from tests.engine.test_returns import NEW, VICTIM

pytestmark = pytest.mark.slow

KEYS = [f"page:{n}" for n in range(60)]


def write(scene, value, *, first=None):
    """Store *value* under all keys, after an invalidation of the kind *first*."""

    async def run(seat):
        cache = scene.mesh.cache(seat, "pages", ttl=None, near_ttl=0)
        if first:
            await (cache.aclear() if first == "clear" else cache.ainvalidate_tags("t"))
        await cache.aset_many(
            dict.fromkeys(KEYS[: 30 if first else 60], value), tags=["t"]
        )

    scene.mesh.do(0, run)


def read(scene):
    async def run(seat):
        cache = scene.mesh.cache(seat, "pages", ttl=None, near_ttl=0)
        return await cache.aget_many(KEYS)

    scene.await_settled()
    scene.simulator.advance(3.0)
    return scene.mesh.do(0, run)


def cut_off(scene, *hosts):
    others = {*scene.hosts()} - {*hosts}
    scene.simulator.partition(scene.nodes(hosts), scene.nodes(others))


def delay_backlogs(scene, monkeypatch, senders, seconds):
    send_all, until = Backlogs.send_all, scene.simulator.now + seconds

    def send_late(backlogs, cursors):
        late = (s.machine for s in scene.simulator.running() if s.host in senders)
        is_late = any(backlogs is each.invalidations.replayer.backlogs for each in late)
        if not is_late or scene.simulator.now > until:
            send_all(backlogs, cursors)

    monkeypatch.setattr(Backlogs, "send_all", send_late)


@pytest.mark.release
@pytest.mark.parametrize(
    "late", [[VICTIM], ["host-0", "host-1"]], ids=["own", "theirs"]
)
@pytest.mark.parametrize(
    ("fault", "kind"), [("cut_off", "clear"), ("pause", "tag"), ("crash", "tag")]
)
def test_a_host_that_joined_the_others_keeps_its_newer_entries(
    world, monkeypatch, fault, kind, late
):
    scene, absence = Scene(world, None, 1), 5.0
    write(scene, "old")
    if fault == "pause":
        scene.simulator.pause(*scene.nodes([VICTIM]), FAULT_SECONDS + absence + 0.2)
    elif fault == "crash":
        scene.mesh.stop_host(VICTIM)
    else:
        cut_off(scene, VICTIM)
    scene.simulator.advance(FAULT_SECONDS)
    write(scene, "new", first=kind)
    scene.mesh.add_worker(NEW)
    if fault == "cut_off":
        cut_off(scene, VICTIM)
    elif fault == "crash":
        scene.mesh.drain_host("host-1")
    scene.simulator.advance(absence)

    delay_backlogs(scene, monkeypatch, late, 1.5)
    if fault == "crash":
        scene.mesh.add_worker(VICTIM)
    scene.simulator.heal()
    scene.mesh.find_each_other()

    assert read(scene) == dict.fromkeys(KEYS[:30], "new")


@pytest.mark.release
def test_a_host_that_joined_the_absent_one_drops_what_it_was_handed(world):
    scene = Scene(world, None, 1)
    scene.mesh.add_worker("host-4")
    scene.await_settled()
    write(scene, "old")
    cut_off(scene, VICTIM)
    scene.simulator.advance(FAULT_SECONDS)
    write(scene, "new", first="tag")
    scene.simulator.advance(1.0)
    scene.mesh.add_worker(NEW)
    cut_off(scene, VICTIM, NEW)
    scene.mesh.find_each_other()
    scene.simulator.advance(2 * FAULT_SECONDS)
    assert 0 < scene.mesh.held(NEW) < 2 * scene.mesh.held(VICTIM)

    scene.simulator.heal()
    scene.mesh.find_each_other()

    assert "old" not in read(scene).values()


@pytest.mark.release
@pytest.mark.parametrize("fault", ["cut_off", "firewall"])
def test_a_host_that_returns_only_to_stop_gives_a_new_one_no_cleared_entry(
    world, fault
):
    scene = Scene(world, None, 1)
    write(scene, "old")

    def isolate():
        block = (
            scene.simulator.firewall
            if fault == "firewall"
            else scene.simulator.partition
        )
        block(scene.nodes([VICTIM]), scene.nodes({*scene.hosts()} - {VICTIM}))
        scene.simulator.advance(FAULT_SECONDS)

    isolate()
    write(scene, "new", first="clear")
    scene.mesh.add_worker(NEW)
    isolate()

    scene.simulator.heal()
    scene.mesh.drain_host(VICTIM)
    scene.mesh.find_each_other()
    scene.simulator.advance(FAULT_SECONDS)

    assert read(scene) == dict.fromkeys(KEYS[:30], "new")
