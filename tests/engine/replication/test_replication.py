"""Promotion of backups, shutdown deadlines, and progress."""

from __future__ import annotations

import pytest

from meshcache.engine.replication import follower
from meshcache.hashing import partition_of
from meshcache.store.accounts import hash_cache
from meshcache.wire.messages import Verb
from tests.engine.replication.test_handover import KEYS, join, some_copied, values

pytestmark = pytest.mark.slow

VALUE = bytes(200)


def start(mesh, nodes, hosts):
    """Start and fill a cluster; return the keys of its first host."""
    mesh.start(nodes, hosts=hosts)
    for key in KEYS:
        mesh.do(mesh.node_on(mesh.host_of(key)), mesh.write, key, VALUE)
    mesh.simulator.advance(1.5)
    return [key for key in KEYS if mesh.host_of(key) == "host-0"]


def retire(mesh, index):
    seat = mesh.simulator.seats[index]
    mesh._apply(seat, seat.machine.retire(mesh._now(seat)))
    return lambda: not seat.machine.remaining


def stat(mesh, index, name):
    return mesh.simulator.seats[index].machine.stats()["engine"][name]


def test_a_backup_is_promoted_with_the_last_writes_and_without_a_copy(world):
    mesh = world(replicas=1)
    changed, deleted, *_ = start(mesh, 3, hosts=2)
    mesh.simulator.advance(21.0)  # The owner checks its backup.
    owned, received = mesh.held("host-0"), stat(mesh, 1, "replication_bytes_received")
    mesh.simulator.leave(0)  # The worker that has sent the backups exits first.
    is_drained, store = retire(mesh, 2), mesh.places["host-0"].store
    clock = mesh.simulator.seats[2].machine.context.clock
    for key, value in (changed, b"new"), (deleted, None):
        list(store.write(key, mesh.hash(key), value, float("inf"), *clock))
    mesh.simulator.advance_until(is_drained, within=10.0)

    assert owned == stat(mesh, 1, "backups_promoted")
    assert stat(mesh, 1, "replication_bytes_received") - received < 1000
    expected = dict.fromkeys(KEYS, VALUE) | {changed: b"new", deleted: None}
    assert list(expected.values()) == values(mesh, 1)


def test_a_shutdown_that_runs_out_of_time_saves_the_hot_entries(
    world, monkeypatch, caplog
):
    monkeypatch.setattr(follower, "MAX_BATCH_BYTES", 300)
    mesh = world()
    keys = start(mesh, 2, hosts=2)
    deleted, *hot = keys[-20:]
    for key in deleted, *hot:
        mesh.do(0, mesh.read, key)
    manager = mesh.simulator.seats[0].machine.manager
    left = mesh.stop_worker(mesh.simulator.seats[0])
    mesh.simulator.advance_until(
        lambda: stat(mesh, 1, "entries_arrived") > 30, within=10.0, every=0.001
    )
    mesh.do(0, mesh.write, deleted, b"", Verb.DELETE)
    manager.recovery.ledger.cutoff = 1
    mesh.simulator.advance_until(lambda: left, within=10.0)

    assert {VALUE} == {mesh.do(1, mesh.read, key) for key in hot}
    assert mesh.do(1, mesh.read, deleted) is None
    assert left[0] > 0
    (warning,) = caplog.records
    assert values(mesh, 1).count(None) == pytest.approx(warning.args[0], abs=2)


def store_reserved(mesh):
    """Store sessions and locks, beside pages that are read more; return their keys."""
    for place in mesh.places.values():
        place.store.shared.reservations[0] = hash_cache(b"sessions")
        place.store.shared.reservations[1] = 200_000
    kept = [b"sessions\0%d" % n for n in range(60)]
    kept += [b"meshcache.locks\0%d" % n for n in range(10)]
    for key in kept:
        mesh.do(mesh.node_on(mesh.host_of(key)), mesh.write, key, VALUE)
    for key in KEYS:
        mesh.do(mesh.node_on(mesh.host_of(key)), mesh.read, key)
    return kept


@pytest.mark.parametrize("is_joining", [False, True])
def test_a_shutdown_that_runs_out_of_time_saves_locks_and_reserved_entries_first(
    world, monkeypatch, caplog, is_joining
):
    monkeypatch.setattr(follower, "MAX_BATCH_BYTES", 300)
    mesh = world()
    start(mesh, 2 - is_joining, hosts=2 - is_joining)
    kept = store_reserved(mesh)

    def await_entries(count):
        count += stat(mesh, 1, "entries_arrived")
        mesh.simulator.advance_until(
            lambda: stat(mesh, 1, "entries_arrived") >= count, within=10.0, every=0.001
        )

    if is_joining:  # The new host has begun to fetch its share in any order.
        mesh.add_worker("host-1")
        await_entries(5)
    ledger = mesh.runtime(mesh.simulator.seats[0]).recovery.ledger
    left = mesh.stop_worker(mesh.simulator.seats[0])
    await_entries(150 if is_joining else 60)
    ledger.cutoff = 1
    mesh.simulator.advance_until(lambda: left, within=10.0)

    assert {VALUE} == {mesh.do(1, mesh.read, key) for key in kept}
    (warning,) = caplog.records
    assert 20 < values(mesh, 1).count(None) == pytest.approx(warning.args[0], abs=5)


def test_a_new_backup_gets_locks_and_reserved_entries_first(world, monkeypatch):
    monkeypatch.setattr(follower, "MAX_BATCH_BYTES", 300)
    mesh = world(replicas=1)
    start(mesh, 3, hosts=3)
    kept = store_reserved(mesh)
    mesh.simulator.advance(1.5)
    stores = [mesh.places[f"host-{n}"].store for n in range(2)]

    def count_single(keys):
        return sum(not all(s.get_any_state(key, 0) for s in stores) for key in keys)

    mesh.stop_host("host-2")
    assert count_single(kept) > 20
    mesh.simulator.advance_until(
        lambda: not count_single(kept), within=30.0, every=0.001
    )

    assert count_single(KEYS) > len(KEYS) // 3


@pytest.mark.release
@pytest.mark.parametrize("seconds_left", [0.05, 0.3])
def test_a_shutdown_that_runs_out_of_time_in_a_join_keeps_what_has_a_backup(
    world, monkeypatch, seconds_left
):
    mesh = world(replicas=1)
    start(mesh, 3, hosts=3)
    monkeypatch.setattr(follower, "MAX_BATCH_BYTES", 300)
    mesh.runtime(mesh.simulator.seats[0]).recovery.ledger.cutoff = 1
    mesh.add_worker("host-3")
    mesh.simulator.advance_until(
        lambda: stat(mesh, 3, "entries_arrived"), within=10.0, every=0.001
    )
    retire(mesh, 0)
    mesh.simulator.advance(seconds_left)
    mesh.simulator.leave(0)

    assert 0 == values(mesh, 1).count(None)
    mesh.simulator.advance_until(mesh.settled, within=30.0, every=0.25)
    assert [VALUE] * len(KEYS) == values(mesh, 3)


@pytest.mark.release
def test_hosts_that_run_out_of_time_together_hand_over_what_they_can(
    world, monkeypatch
):
    mesh = world(replicas=1)
    start(mesh, 2, hosts=2)
    monkeypatch.setattr(follower, "MAX_BATCH_BYTES", 300)
    mesh.add_worker("host-2")
    mesh.simulator.advance_until(
        lambda: stat(mesh, 2, "entries_arrived"), within=10.0, every=0.001
    )
    ledger = mesh.runtime(mesh.simulator.seats[0]).recovery.ledger
    ledger.cutoff = 1
    retire(mesh, 1)
    mesh.simulator.advance_until(retire(mesh, 0), within=10.0)

    assert ledger.cut_partitions > 0


def test_a_partition_invalidated_during_its_copy_stays_invalid(world):
    mesh = world(replication_bandwidth=20_000)
    start(mesh, 1, hosts=1)
    join(mesh, hosts=2)
    key = some_copied(mesh)[0]
    engine = mesh.simulator.seats[0].machine
    engine.manager.store.invalidate_partitions(
        [partition_of(mesh.hash(key))], engine.context.wall_ns
    )
    mesh.simulator.advance_until(mesh.settled, within=20.0)

    assert mesh.do(1, mesh.read, key) is None


def test_the_bandwidth_is_limited_and_the_rest_is_reported(world):
    mesh = world(replication_bandwidth=20_000)
    start(mesh, 1, hosts=1)
    join(mesh, hosts=2)
    some_copied(mesh)
    mesh.simulator.advance(0.3)
    moved = stat(mesh, 1, "replication_bytes_received")
    remaining = stat(mesh, 1, "handover_bytes_remaining")
    mesh.simulator.advance_until(mesh.settled, within=20.0)

    assert moved < 15_000
    total = stat(mesh, 0, "replication_bytes_sent")
    assert total - moved == pytest.approx(remaining, rel=0.4)
    assert 0 == stat(mesh, 1, "handover_bytes_remaining")


def test_every_worker_reports_the_lag_of_the_backups(world):
    mesh = world(replicas=1)
    keys = start(mesh, 3, hosts=2)
    mesh.simulator.partition([0, 2], [1])
    for key in keys[:10]:
        mesh.do(0, mesh.write, key, VALUE)
    mesh.simulator.advance(1.5)

    for index in (0, 2):
        assert stat(mesh, index, "backup_lag_bytes") > 2000
        assert stat(mesh, index, "backup_lag_ms") > 400
    mesh.simulator.heal()
    mesh.simulator.advance(8.0)
    assert 0 == stat(mesh, 2, "backup_lag_bytes") == stat(mesh, 2, "backup_lag_ms")
