"""What is stored after an invalidation has returned survives it, on every host."""

from __future__ import annotations

from itertools import product

import pytest

from meshcache.codec.keys import full_key
from meshcache.engine.invalidation.backlog import Backlogs
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.hashing import PARTITIONS
from meshcache.operations import invalidations, steps
from meshcache.operations.remote import broadcasts
from meshcache.store.recovery.outbox import Outbox
from tests.engine.calls import call, settle
from tests.engine.stalls import fail_on_lock, returning

pytestmark = pytest.mark.slow

KEYS = [f"key:{number}" for number in range(90)]
RENEWED, DROPPED = KEYS[:60], KEYS[60:]


async def delete_pattern(cache):
    region, runtime = cache.region, cache.region.attached()
    prefix = region.prefix + b"s"
    await steps.arun(
        runtime,
        invalidations.delete_matching(region, runtime, prefix, [prefix + b"key:*"]),
    )


INVALIDATIONS = {
    "tag": lambda cache: cache.ainvalidate_tags("red"),
    "clear": lambda cache: cache.aclear(),
    "pattern": delete_pattern,
}
every_kind = pytest.mark.parametrize("kind", INVALIDATIONS)


def start(world, **settings):
    mesh = world(**settings)
    mesh.start(3, hosts=3)
    store(mesh, "host-0", KEYS, "old")
    mesh.simulator.advance(2.5)
    return mesh


def store(mesh, host, keys, value):
    call(mesh, host, "aset_many", dict.fromkeys(keys, value), tags=["red"])


def invalidate(mesh, host, kind):
    mesh.do(mesh.node_on(host), lambda seat: INVALIDATIONS[kind](mesh.cache(seat, "c")))


def recover(mesh):
    mesh.simulator.heal()
    mesh.find_each_other()
    mesh.simulator.advance_until(
        lambda: all(map(mesh.held, mesh.places)), within=200.0, every=0.5
    )
    settle(mesh)
    mesh.simulator.advance(1.0)


def count_holders(mesh, name):
    key = full_key(b"c\0", name)[0]
    return sum(
        mesh.places[seat.host].store.get_any_state(key, mesh._now(seat)) is not None
        for seat in mesh.simulator.running()
    )


def check_renewed(mesh):
    for host in mesh.places:
        assert dict.fromkeys(RENEWED, "new") == call(mesh, host, "aget_many", KEYS)
    assert {1 + mesh.config.replicas} == {count_holders(mesh, key) for key in RENEWED}


def await_takeover(mesh):
    mesh.simulator.advance_until(
        lambda: mesh.held("host-0") + mesh.held("host-1") == PARTITIONS,
        within=60.0,
        every=0.25,
    )


def pause(mesh):
    mesh.simulator.pause(2, 15.0)
    return lambda: mesh.simulator.advance(15.0)


def restart(mesh):
    mesh.stop_host("host-2")
    return lambda: mesh.add_worker("host-2")


def withdraw(mesh):
    mesh.simulator.firewall([2], {0, 1})
    mesh.simulator.advance(15.0)
    return lambda: None


def cut_off(mesh):
    mesh.simulator.partition([2], [0, 1])
    mesh.simulator.advance_until(lambda: mesh.held("host-2") == PARTITIONS, within=60.0)
    return lambda: call(mesh, "host-2", "aset", "alone", "value")


@pytest.mark.release_unless(absence=[pause], replicas=[0], kind=["tag"])
@every_kind
@pytest.mark.parametrize(
    ("absence", "replicas"),
    [*product([pause, restart, withdraw], [0, 1]), (cut_off, 1)],
)
def test_a_returning_host_keeps_what_was_stored_after_an_invalidation_that_it_missed(
    world, kind, absence, replicas
):
    mesh = start(world, replicas=replicas)
    come_back = absence(mesh)
    await_takeover(mesh)
    invalidate(mesh, "host-0", kind)
    store(mesh, "host-1", RENEWED, "new")
    come_back()
    recover(mesh)

    check_renewed(mesh)


@pytest.mark.release
@pytest.mark.parametrize(
    ("kind", "absence"), [("clear", pause), ("pattern", withdraw), ("tag", cut_off)]
)
@pytest.mark.parametrize(
    "step",
    [
        (Backlogs, "send_all", returning(None)),
        (PartitionManager, "discard", fail_on_lock),
    ],
    ids=["sent", "purged"],
)
def test_no_partition_moves_before_a_slow_backlog_has_been_applied(
    world, monkeypatch, kind, absence, step
):
    mesh = start(world, replicas=1)
    come_back = absence(mesh)
    await_takeover(mesh)
    invalidate(mesh, "host-0", kind)
    store(mesh, "host-1", RENEWED, "new")
    shared = mesh.places["host-0"].store.shared
    with monkeypatch.context() as patch:
        patch.setattr(*step)
        mesh.simulator.heal()
        if absence is not pause:
            mesh.find_each_other()
        mesh.simulator.advance_until(lambda: shared.host_count == 3, within=200.0)
        mesh.simulator.advance(4.0)
    come_back()
    recover(mesh)

    check_renewed(mesh)


@pytest.mark.release_unless(kind=["tag"])
@every_kind
def test_a_new_host_keeps_what_was_stored_after_an_invalidation_during_its_start(
    world, kind
):
    mesh = start(world, replicas=1)
    (seat,) = mesh.simulator.start(seeds=())
    mesh.simulator.partition([seat.index], [0, 1, 2])
    mesh.simulator.advance(1.0)
    invalidate(mesh, "host-0", kind)
    store(mesh, "host-1", RENEWED, "new")
    recover(mesh)

    check_renewed(mesh)


@pytest.mark.release_unless(kind=["tag"])
@every_kind
def test_what_a_host_stored_while_it_missed_an_invalidation_is_gone_when_it_returns(
    world, kind
):
    mesh = start(world, replicas=1)
    cut_off(mesh)
    await_takeover(mesh)
    invalidate(mesh, "host-0", kind)
    store(mesh, "host-1", RENEWED, "new")
    store(mesh, "host-2", DROPPED, "made from an old value")
    other = mesh.cache(mesh.simulator.seats[2], "other")
    mesh.do(2, lambda _: other.aset_many(dict.fromkeys(KEYS, "alone"), tags=["blue"]))
    recover(mesh)

    check_renewed(mesh)
    assert len(KEYS) == len(mesh.do(2, lambda _: other.aget_many(KEYS)))


def test_a_host_that_is_serving_does_not_leave_a_missed_invalidation_to_a_purge(
    world, monkeypatch
):
    mesh = start(world)
    cut_off(mesh)
    await_takeover(mesh)
    invalidate(mesh, "host-0", "tag")
    store(mesh, "host-2", KEYS, "made from an old value")
    monkeypatch.setattr(Outbox, "queue_purge", lambda *_: iter(()))
    log = mesh.simulator.seats[2].machine.recovery.outbox.broadcasts
    head = log.head
    mesh.simulator.heal()
    mesh.find_each_other()
    mesh.simulator.advance_until(lambda: log.head > head, within=60.0)

    assert not any(count_holders(mesh, key) for key in KEYS)


@pytest.mark.parametrize(
    ("kind", "absence"),
    [("tag", pause), pytest.param("clear", restart, marks=pytest.mark.release)],
)
def test_a_returning_host_drops_old_entries_although_its_clock_is_ahead(
    world, kind, absence
):
    mesh = start(world, skew={"host-2": 50.0})
    come_back = absence(mesh)
    await_takeover(mesh)
    invalidate(mesh, "host-0", kind)
    store(mesh, "host-1", RENEWED, "new")
    come_back()
    recover(mesh)

    assert {} == call(mesh, "host-2", "aget_many", DROPPED)


@pytest.mark.parametrize(
    ("kind", "skew"),
    [
        ("tag", {"host-0": 2.0}),
        ("tag", {"host-0": 0.005}),  # Two rounds are enough.
        pytest.param("clear", {"host-1": 2.0}, marks=pytest.mark.release),
    ],
)
@pytest.mark.parametrize(
    "is_direct", [True, pytest.param(False, marks=pytest.mark.release)]
)
def test_a_backup_whose_clock_is_ahead_keeps_the_writes_after_an_invalidation(
    world, monkeypatch, kind, skew, is_direct
):
    mesh = start(world, replicas=1, skew=skew)
    if not is_direct:
        monkeypatch.setattr(broadcasts, "_send_directly", lambda *_: iter(()))
    invalidate(mesh, "host-1", kind)
    store(mesh, "host-2", RENEWED, "new")

    check_renewed(mesh)
