"""Handovers and backups between stores that are full."""

from __future__ import annotations

import logging
from itertools import count

import pytest

from meshcache.engine.replication.backup_plan import BackupPlan
from meshcache.hashing import PARTITIONS, partition_of
from meshcache.host.pressure import warn_if_displaced, warn_if_too_small
from meshcache.store.backups import Lag
from meshcache.store.displaced import count_evictions
from meshcache.store.partitions import pack
from meshcache.wire.replication import (
    AssignBackups,
    DescribeBackups,
    SkipBackup,
    Writer,
)
from tests.engine.stalls import stall_calls

VALUE = bytes(1000)

pytestmark = pytest.mark.slow


def write(mesh, keys):
    """Write keys at their owners, slowly enough for their backups."""
    for number, key in enumerate(keys):
        mesh.begin(mesh.node_on(mesh.host_of(key)), mesh.write, key, VALUE)
        if not number % 20:
            mesh.simulator.advance(0.03)
    mesh.simulator.advance(0.2)


def find_stored(mesh, keys):
    """Return the keys that their owners have. This counts as a read."""
    nodes = ((key, mesh.node_on(mesh.host_of(key))) for key in keys)
    return [key for key, node in nodes if mesh.begin(node, mesh.read, key) == [VALUE]]


def fill(mesh, total):
    """Fill three hosts. The hot keys are read once, before many others are written."""
    mesh.start(3, hosts=3)
    keys = [b"c\0%d" % number for number in range(total)]
    hot = keys[: total // 10]
    write(mesh, keys[: 3 * len(hot)])
    assert find_stored(mesh, hot) == hot
    write(mesh, keys[3 * len(hot) :])
    return keys, hot


def scale_in(mesh, *groups):
    for hosts in groups:
        for host in hosts:
            mesh.drain_host(host)
        mesh.simulator.advance(0.1)
        mesh.simulator.advance_until(mesh.settled, within=30.0, every=0.1)


@pytest.mark.parametrize(
    ("replicas", "total", "groups"),
    [
        (0, 2400, [["host-1"], ["host-2"]]),
        pytest.param(0, 2400, [["host-1", "host-2"]], marks=pytest.mark.release),
        pytest.param(1, 1400, [["host-1"], ["host-2"]], marks=pytest.mark.release),
        pytest.param(1, 1400, [["host-1", "host-2"]], marks=pytest.mark.release),
    ],
)
def test_scaling_in_keeps_the_entries_that_were_read(world, replicas, total, groups):
    mesh = world(replicas=replicas)
    keys, hot = fill(mesh, total)
    scale_in(mesh, *groups)

    assert len(find_stored(mesh, hot)) >= 0.98 * len(hot)
    assert len(find_stored(mesh, keys)) < 0.8 * total


@pytest.mark.parametrize("total", [500, pytest.param(2400, marks=pytest.mark.release)])
def test_one_warning_counts_the_entries_that_did_not_fit(world, caplog, total):
    mesh = world()
    keys, _ = fill(mesh, total)
    store, seat = mesh.places["host-0"].store, mesh.simulator.seats[0]
    assert not count_evictions(store)
    for host in ("host-1", "host-2"):
        mesh.drain_host(host)
    with caplog.at_level(logging.WARNING):
        for _ in range(500):
            mesh.simulator.advance(0.01)
            warn_if_displaced(store, mesh._now(seat))
            warn_if_too_small(store, mesh._now(seat))

    lost = total - len(find_stored(mesh, keys))
    assert bool(lost) == (total > 1000)
    assert [record.args[0] for record in caplog.records] == [lost] * bool(lost)


@pytest.mark.release
def test_full_stores_settle_under_steady_writes_after_a_pause(world):
    mesh, names = world(replicas=1), (b"c\0%d" % number for number in count())
    mesh.start(3, hosts=3)

    def work(seconds):
        for _ in range(int(5 * seconds)):
            for node in (0, 2) * 3:
                for _ in range(15):
                    mesh.begin(node, mesh.write, next(names), bytes(2000))
                mesh.simulator.advance(0.033)

    work(2.0)
    mesh.simulator.pause(1, 1.0)
    work(5.0)
    for _ in range(5):
        work(0.2)
        assert mesh.settled()

    for key in (last := [next(names) for _ in range(30)]):
        mesh.do(0, mesh.write, key, VALUE)
    mesh.simulator.advance(0.1)
    mesh.stop_host("host-1")
    mesh.simulator.advance_until(mesh.settled, within=30.0, every=0.1)
    assert find_stored(mesh, last) == last


def test_a_backup_that_replies_slowly_does_not_start_over(world):
    mesh = world(replicas=1)
    mesh.start(2, hosts=2)
    mesh.simulator.advance(0.2)
    keys = [k for n in range(800) if mesh.host_of(k := b"c\0%d" % n) == "host-0"]
    mesh.simulator.pause(1, 0.6)
    write(mesh, keys)
    mesh.simulator.advance(0.2)

    assert not mesh.simulator.seats[0].machine.stats()["engine"]["backups_restarted"]
    mesh.stop_host("host-0")
    mesh.simulator.advance_until(mesh.settled, within=30.0, every=0.1)
    assert find_stored(mesh, keys) == keys


def overwrite_log(mesh):
    """Write past the backup of host-0 until its log is lost, and return the keys."""
    keys = [k for n in range(1000) if mesh.host_of(k := b"c\0%d" % n) == "host-0"]
    store = mesh.places["host-0"].store
    context = mesh.simulator.seats[0].machine.context
    for key in keys:
        list(store.write(key, mesh.hash(key), VALUE, context.now + 99, *context.clock))
    return keys


def count_lag(engine):
    return engine.stats()["engine"]["backup_lag_bytes"]


def test_a_backup_that_has_lost_the_log_needs_no_assignment(world, monkeypatch):
    mesh = world(replicas=1)
    mesh.start(2, hosts=2)
    mesh.simulator.advance(0.2)
    engine = mesh.simulator.seats[0].machine
    stall_calls(monkeypatch, AssignBackups)

    keys = overwrite_log(mesh)
    mesh.simulator.advance_until(lambda: not count_lag(engine), within=5.0, every=0.01)

    assert engine.stats()["engine"]["backups_restarted"]
    assert all(mesh.places["host-1"].store.get_any_state(key, 0.0) for key in keys)


def test_a_lost_log_costs_a_complete_backup_nothing_but_a_snapshot(world, monkeypatch):
    mesh = world(replicas=1)
    mesh.start(2, hosts=2)
    mesh.simulator.advance(2.0)
    engine, store = mesh.simulator.seats[0].machine, mesh.places["host-0"].store
    ledger, other = engine.recovery.ledger, mesh.places["host-1"].store.shared.host
    owned = filter(store.shared.is_served, range(PARTITIONS))
    tokens = {partition: ledger.read_token(partition) for partition in owned}
    stall_calls(monkeypatch, DescribeBackups)
    monkeypatch.delattr(BackupPlan, "_choose_hosts")

    overwrite_log(mesh)
    mesh.simulator.advance_until(
        lambda: engine.context.counters.backups_restarted, within=5.0, every=0.0002
    )

    engine.replication.backups.plan._count_protected()  # As after any other change.
    assert engine.complete
    assert count_lag(engine)
    assert ledger.find_resumable(other, tokens)[0] < tokens.keys()
    mesh.simulator.advance_until(lambda: not count_lag(engine), within=5.0)
    assert ledger.find_resumable(other, tokens)[0] == tokens.keys()


@pytest.mark.release
def test_a_host_that_keeps_losing_its_log_is_settled_and_can_die(world):
    mesh = world(replicas=1)
    mesh.start(2, hosts=2)
    mesh.simulator.advance(0.2)
    engine, filler = mesh.simulator.seats[0].machine, mesh.key_on("host-0", 1000)
    keys = [k for n in range(20) if mesh.host_of(k := b"c\0%d" % n) == "host-0"]

    for key in keys:
        mesh.simulator.advance(0.05)
        mesh.do(0, mesh.write, key, VALUE)
        for _ in range(200):
            mesh.begin(0, mesh.write, filler, VALUE)
        assert engine.complete

    assert engine.stats()["engine"]["backups_restarted"]
    mesh.stop_host("host-0")
    mesh.simulator.advance_until(mesh.settled, within=30.0, every=0.1)
    assert find_stored(mesh, keys) == keys


@pytest.mark.parametrize(
    "moment",
    [
        "before",
        pytest.param("during", marks=pytest.mark.release),
        pytest.param("after", marks=pytest.mark.release),
    ],
)
def test_a_skipped_delete_reaches_a_backup_that_has_lost_the_log(world, moment):
    mesh = world(replicas=1)
    mesh.start(3, hosts=3)
    key, engine = mesh.key_on("host-0", 1000), mesh.simulator.seats[0].machine
    mesh.do(0, mesh.write, key, VALUE)
    mesh.simulator.advance(0.5)
    owner, *others = (place.store for place in mesh.places.values())
    (backup,) = (store for store in others if store.get_any_state(key, 0.0))
    sender = engine.replication.backups
    version = owner.new_version(engine.context.wall_ns)
    list(owner.write(key, mesh.hash(key), None, 0.0, *engine.context.clock))
    overwrite_log(mesh)

    if moment == "after":
        sender.poll()
    row = owner.backups.find_row(backup.shared.host)
    if moment == "before":  # The skip has ended already.
        row.lag = Lag.SKIPPED
    partitions = pack([partition_of(mesh.hash(key))])
    mesh.deliver(
        0,
        SkipBackup(
            1,
            0,
            silent=row.store,
            version=version,
            partitions=partitions,
            writer=int(Writer.LOCAL),
        ),
    )
    if moment == "before":
        row.lag = Lag.REPAIRING
    if moment == "during":
        sender.poll()
    mesh.simulator.advance(3.0)

    assert mesh.settled()
    assert engine.stats()["engine"]["backups_restarted"]
    assert backup.get_any_state(key, 0.0) is None
