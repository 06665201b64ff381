"""With backups, a write that has returned is on two hosts, and a read finds it."""

from __future__ import annotations

from contextlib import suppress

import pytest

from meshcache.codec.keys import full_key
from meshcache.engine.replication.backup_host import BackupHost
from meshcache.engine.requests import immediate
from meshcache.errors import PeerUnavailable
from meshcache.hashing import PARTITIONS
from meshcache.model import State
from meshcache.operations.remote import backups
from meshcache.runtime.runtime import Runtime
from meshcache.store.partitions import State as PartitionState
from meshcache.store.partitions import unpack
from meshcache.store.store import LockUnavailable, Store
from meshcache.store.stream import StreamReader
from meshcache.wire.replication import AssignBackups
from meshcache.wire.requests import BUSY, LATE
from tests.engine.calls import bind, call, settle, start
from tests.engine.histories import History
from tests.engine.stalls import stop_pushes
from tests.engine.sweep import Hold
from tests.writes import WRITES

pytestmark = pytest.mark.slow

HOSTS = "host-0", "host-1", "host-2"


@pytest.fixture
def mesh(world):
    return start(world, replicas=1)


def stop_stream(monkeypatch):
    """Leave it to the writers to reach the backups."""
    monkeypatch.setattr(StreamReader, "has_changes", lambda *_: False)


def read_stores(mesh, full):
    found = {}
    for seat in mesh.simulator.running():
        now = mesh.simulator.now + seat.clock
        if entry := mesh.places[seat.host].store.get_any_state(full, now):
            found[seat.host] = entry.value
    return found


def find_keys(mesh, owner, backup):
    """Store keys, and return those with this owner and this backup host."""
    call(mesh, owner, "aset_many", dict.fromkeys(range(60), "old"))
    fulls = {key: full_key(b"c\0", key)[0] for key in range(60)}
    return [
        key
        for key, full in fulls.items()
        if mesh.host_of(full) == owner and backup in read_stores(mesh, full)
    ]


def time_call(mesh, *arguments):
    began = mesh.simulator.now
    return call(mesh, *arguments), mesh.simulator.now - began


def read_stat(mesh, host, name):
    return mesh.simulator.seats[mesh.node_on(host)].machine.stats()["engine"][name]


def test_every_kind_of_write_is_in_the_backup_when_it_returns(world, monkeypatch):
    history = History(world, 0, hosts=3, replicas=1)
    mesh, tried = history.mesh, set()
    stop_stream(monkeypatch)
    keys = [key for key in history.changing if not key.inner and not key.ttl]

    for number, key in enumerate(keys):
        for action in key.actions:
            write = WRITES[action]
            if write.extent in {"key", "keys"} and (action, number % 3) not in tried:
                tried.add((action, number % 3))
                key.busy_until = 0.0
                mesh.do(number % 3, history.write, [key], key.actions[0])
                mesh.do(number % 3, history.write, [key], action)
                values = [*read_stores(mesh, key.full).values()]
                is_load = "load" in action and len(values) == 1
                assert is_load or values == values[:1] * 2, action

    assert len({action for action, _ in tried}) > 50


def test_a_cache_can_opt_out_except_for_its_deletes(mesh, monkeypatch):
    key, *_ = find_keys(mesh, "host-1", "host-2")
    full, cache = full_key(b"c\0", key)[0], mesh.cache
    stop_stream(monkeypatch)

    mesh.do(0, lambda seat: cache(seat, "c", wait_for_backup=False).aset(key, "new"))
    assert 2 == len({*read_stores(mesh, full).values()})

    mesh.do(0, lambda seat: cache(seat, "c", wait_for_backup=False).adelete(key))
    assert {} == read_stores(mesh, full)


def test_a_silent_backup_delays_writes_once(mesh):
    first, *rest = find_keys(mesh, "host-1", "host-2")
    mesh.simulator.pause(mesh.node_on("host-2"), 3.0)

    _, seconds = time_call(mesh, "host-0", "aset", first, "new")
    later = [time_call(mesh, host, "aset", rest[0], 1)[1] for host in HOSTS[:2]]

    assert 1.0 < seconds < 1.5
    assert max(later) < 0.05
    assert read_stat(mesh, "host-1", "partitions_unprotected") > 0


def test_a_backup_that_has_missed_a_write_does_not_answer(mesh):
    key, *_ = find_keys(mesh, "host-1", "host-2")
    owner, backup = mesh.node_on("host-1"), mesh.node_on("host-2")
    mesh.simulator.partition([backup], [owner, mesh.node_on("host-0")])
    call(mesh, "host-0", "aset", key, "new")
    mesh.simulator.pause(owner, 2.0)
    mesh.simulator.heal()

    assert "new" == call(mesh, "host-0", "aget", key)


def test_a_backup_that_was_skipped_unawares_gets_the_writes_of_its_own_host(mesh):
    key, *_ = find_keys(mesh, "host-1", "host-2")
    mesh.simulator.firewall([mesh.node_on("host-2")], [*map(mesh.node_on, HOSTS[:2])])
    call(mesh, "host-0", "aset", key, "new")

    call(mesh, "host-2", "adelete", key)

    assert {} == read_stores(mesh, full_key(b"c\0", key)[0])


def test_a_backup_that_has_missed_a_delete_is_not_promoted(mesh):
    key, *_ = find_keys(mesh, "host-1", "host-2")
    mesh.simulator.partition([mesh.node_on("host-2")], [*map(mesh.node_on, HOSTS[:2])])
    call(mesh, "host-0", "adelete", key)
    mesh.stop_host("host-1")
    mesh.simulator.heal()
    settle(mesh)

    assert [None, None] == [call(mesh, host, "aget", key) for host in HOSTS[::2]]
    assert read_stat(mesh, "host-2", "backups_discarded") > 0


@pytest.mark.parametrize("seconds", [0.03, 0.1, 0.4])
def test_a_backup_from_before_a_long_pause_is_not_promoted(mesh, seconds):
    key, *_ = find_keys(mesh, "host-0", "host-1")
    owner, paused = (mesh.places[host].store.shared for host in HOSTS[:2])
    mesh.simulator.pause(mesh.node_on("host-1"), 9)
    mesh.simulator.advance_until(
        lambda: paused.host not in owner.list_hosts(), within=9
    )
    mesh.simulator.advance(0.5)
    assert call(mesh, "host-2", "adelete", key)
    mesh.simulator.advance_until(
        lambda: paused.host in owner.list_hosts(), within=15, every=0.005
    )
    mesh.simulator.advance(seconds)

    mesh.stop_host("host-0", silent=True)
    mesh.simulator.advance(7)
    settle(mesh)

    assert [None, None] == [call(mesh, host, "aget", key) for host in HOSTS[1:]]


def refuse_changes(monkeypatch, status):
    """Let backup hosts answer every request, but store no change."""

    def refuse(*_, **__):
        return status
        yield

    monkeypatch.setattr(immediate, "accept_changes", refuse)
    stop_pushes(monkeypatch)


def read_after_crash(mesh, keys):
    """Kill host-1, and return the values once its backups have taken over."""
    mesh.stop_host("host-1")
    mesh.simulator.advance(10.0)
    return call(mesh, "host-2", "aget_many", keys)


@pytest.mark.parametrize(
    "zones",
    [{}, pytest.param(dict(zip(HOSTS, "aba", strict=True)), marks=pytest.mark.release)],
)
def test_a_skipped_backup_is_not_promoted_although_its_host_has_answered(
    world, monkeypatch, zones
):
    mesh = world(replicas=1)
    mesh.zones = zones
    mesh.start(3, hosts=3)
    key, *_ = find_keys(mesh, "host-1", "host-2")
    refuse_changes(monkeypatch, BUSY)

    assert call(mesh, "host-0", "adelete", key)

    assert {} == read_after_crash(mesh, [key])


def test_a_writer_that_keeps_failing_at_a_backup_gets_it_skipped(mesh, monkeypatch):
    key, *_ = find_keys(mesh, "host-1", "host-2")
    backup = mesh.places["host-2"].store.shared.host
    monkeypatch.setattr(Runtime, "is_silent", lambda _, host: host == backup)

    assert call(mesh, "host-0", "atouch", key, 500)
    assert 1 == read_stat(mesh, "host-1", "backups_skipped")


def test_a_backup_behind_a_broken_link_is_not_promoted(mesh):
    keys = find_keys(mesh, "host-1", "host-2")[:2]
    mesh.simulator.partition([mesh.node_on("host-1")], [mesh.node_on("host-2")])
    mesh.simulator.advance(25.0)

    assert call(mesh, "host-1", "adelete", keys[0])
    assert call(mesh, "host-0", "adelete", keys[1])

    assert {} == read_after_crash(mesh, keys)


def test_the_failures_of_an_owners_own_writer_do_not_cost_the_backups(
    mesh, monkeypatch
):
    own, other, *rest = find_keys(mesh, "host-1", "host-2")
    stop_pushes(monkeypatch)

    with monkeypatch.context() as patch:
        patch.setattr(Runtime, "is_silent", lambda r, host: host != r.store.shared.host)
        assert call(mesh, "host-1", "atouch", own, 500)
    assert call(mesh, "host-0", "adelete", other)

    assert dict.fromkeys(rest, "old") == read_after_crash(mesh, [other, *rest])


def test_a_write_that_comes_too_late_does_not_cost_the_backups(mesh, monkeypatch):
    key, *rest = find_keys(mesh, "host-1", "host-2")
    refuse_changes(monkeypatch, LATE)

    with pytest.raises(PeerUnavailable):
        call(mesh, "host-0", "atouch", key, 500)

    assert dict.fromkeys(rest, "old") == read_after_crash(mesh, rest)


def test_a_skipped_backup_is_repaired_and_then_takes_over(mesh):
    key, *_ = find_keys(mesh, "host-1", "host-2")
    mesh.simulator.pause(mesh.node_on("host-2"), 1.0)
    call(mesh, "host-0", "aset", key, "new")
    mesh.simulator.advance(2.0)
    assert [0, 0, 0] == [read_stat(mesh, h, "partitions_unprotected") for h in HOSTS]

    mesh.stop_host("host-1")
    settle(mesh)

    assert "new" == call(mesh, "host-0", "aget", key)


def test_a_shutdown_outlasts_the_wait_for_a_backup_that_stays_behind(mesh, monkeypatch):
    keys, simulator = find_keys(mesh, "host-1", "host-2"), mesh.simulator
    monkeypatch.setattr(BackupHost, "finish_repair", lambda *_: None)
    simulator.pause(mesh.node_on("host-2"), 1.0)
    call(mesh, "host-0", "aset_many", dict.fromkeys(keys, "new"))

    mesh.drain_host("host-1")
    simulator.advance(20.0)

    assert dict.fromkeys(keys, "new") == call(mesh, "host-0", "aget_many", keys)


@pytest.mark.parametrize("hosts", [2, pytest.param(3, marks=pytest.mark.release)])
def test_a_count_is_not_confirmed_after_its_backup_has_counted_without_it(
    world, monkeypatch, hosts
):
    mesh = world(replicas=1)
    mesh.start(hosts, hosts=hosts)
    key, *_ = find_keys(mesh, "host-1", "host-0")
    call(mesh, "host-1", "aset", key, 0)
    owner = mesh.node_on("host-1")

    async def count(seat):
        with suppress(PeerUnavailable):
            return await mesh.cache(seat, "c").aincr(key)

    with monkeypatch.context() as patch:
        stop_stream(patch)
        refuse_changes(patch, BUSY)
        counted = mesh.begin(owner, count)
        mesh.simulator.advance(0.1)
        mesh.simulator.pause(owner, 9.0)
        mesh.simulator.advance(8.0)
    assert 1 == call(mesh, "host-0", "aincr", key)
    mesh.simulator.advance(5.0)

    assert [None] == counted


def test_a_count_that_is_old_enough_to_be_replaced_skips_no_backup(mesh, monkeypatch):
    key, *_ = find_keys(mesh, "host-1", "host-2")
    call(mesh, "host-1", "aset", key, 0)

    def fail_late(_runtime, groups, *_):
        yield 3.1
        return dict.fromkeys(groups, BUSY)

    monkeypatch.setattr(backups, "_replicate", fail_late)

    with pytest.raises(PeerUnavailable):
        call(mesh, "host-1", "aincr", key)


def test_one_wait_for_a_silent_owner_spares_all_workers_theirs(mesh):
    first, second, *_ = find_keys(mesh, "host-1", "host-2")
    sibling = mesh.add_worker("host-0")
    settle(mesh)
    mesh.stop_host("host-1", silent=True)

    found, seconds = time_call(mesh, "host-0", "aget", first)
    began = mesh.simulator.now
    again = mesh.do(sibling.index, lambda seat: mesh.cache(seat, "c").aget(second))

    assert ("old", "old") == (found, again)
    assert 0.2 < seconds < 0.4
    assert mesh.simulator.now - began < 0.1


def test_a_host_that_has_just_taken_over_answers_as_the_backup(mesh):
    key, *_ = find_keys(mesh, "host-1", "host-2")
    mesh.stop_host("host-1")
    settle(mesh)
    seat, full = mesh.simulator.seats[2], full_key(b"c\0", key)[0]

    assert mesh.runtime(seat).read_current(full, {}, mesh.simulator.now + seat.clock)


def test_a_write_to_a_lost_owner_mostly_ends_after_an_early_verdict(world):
    times = []
    for phase in (0.0, 0.25, 0.5, 0.75):  # The verdict depends on that of the probes.
        mesh = start(world, replicas=1)
        mesh.simulator.advance(phase)
        key, *_ = find_keys(mesh, "host-1", "host-2")
        mesh.stop_host("host-1", silent=True)
        call(mesh, "host-0", "aget", key)

        times.append(time_call(mesh, "host-0", "aset", key, "new")[1])

        assert "new" == call(mesh, "host-2", "aget", key)
    assert sorted(times)[2] < 4.0, times
    assert max(times) < 5.5, times


def test_a_host_that_keeps_its_connections_gets_no_early_verdict(mesh):
    key, *_ = find_keys(mesh, "host-1", "host-2")
    mesh.simulator.pause(mesh.node_on("host-1"), 4.8)

    call(mesh, "host-0", "aget", key)
    mesh.simulator.advance(4.4)

    assert mesh.simulator.believed(0, 1) <= State.SUSPECT


def test_a_stuck_lock_fails_a_write_and_keeps_the_partition(mesh, monkeypatch):
    key, *_ = find_keys(mesh, "host-0", "host-1")
    floors = mesh.places["host-0"].store.shared.read_floors()

    def fail(*_):
        raise LockUnavailable
        yield

    with monkeypatch.context() as patch:
        patch.setattr("meshcache.operations.writes.write_here", lambda *_: None)
        patch.setattr(Store, "write", fail)
        cache = mesh.cache
        lenient = {"on_unreachable": "ignore"}
        assert not mesh.do(0, lambda seat: cache(seat, "c", **lenient).aset(key, "new"))

    assert floors == mesh.places["host-0"].store.shared.read_floors()


def test_a_write_waits_for_a_stuck_lock(mesh, monkeypatch):
    key, *_ = find_keys(mesh, "host-0", "host-1")
    write, until = Store.write, mesh.simulator.now + 3

    def write_later(*arguments):
        if mesh.simulator.now < until:
            raise LockUnavailable
        return (yield from write(*arguments))

    monkeypatch.setattr("meshcache.operations.writes.write_here", lambda *_: None)
    monkeypatch.setattr(Store, "write", write_later)

    assert call(mesh, "host-0", "aset", key, "new")
    assert until <= mesh.simulator.now
    assert "new" == call(mesh, "host-2", "aget", key)


def test_the_gauges_count_the_partitions_without_a_backup(mesh):
    assert PARTITIONS == sum(read_stat(mesh, h, "partitions_served") for h in HOSTS)

    mesh.stop_host("host-1")
    mesh.stop_host("host-2")
    settle(mesh)

    assert PARTITIONS == read_stat(mesh, "host-0", "partitions_unprotected")


@pytest.mark.release
@pytest.mark.parametrize("seconds", [0.01, 0.1])
def test_a_host_that_restarts_at_once_and_crashes_again_costs_no_entry(
    mesh, monkeypatch, seconds
):
    expected = dict.fromkeys(range(30, 90), "old")
    call(mesh, "host-0", "aset_many", dict.fromkeys(range(90), "old"))
    call(mesh, "host-0", "adelete_many", range(30))
    mesh.stop_host("host-1", silent=True)
    stop_pushes(monkeypatch)  # A long snapshot.
    mesh.add_worker("host-1")
    mesh.simulator.advance_until(lambda: mesh.held("host-1"), within=9.0, every=0.002)
    mesh.simulator.advance(seconds)

    mesh.stop_host("host-1", silent=True)

    assert expected == call(mesh, "host-0", "aget_many", range(90))


def test_a_restarted_host_does_not_take_deleted_keys_from_a_backup_that_is_behind(
    mesh, monkeypatch
):
    keys = find_keys(mesh, "host-1", "host-2")
    mesh.simulator.advance(1.0)
    stop_stream(monkeypatch)
    mesh.simulator.partition([2], [0, 1])
    call(mesh, "host-1", "adelete_many", keys)
    mesh.stop_host("host-1", silent=True)
    monkeypatch.undo()
    mesh.simulator.heal()
    assert "host-2" in read_stores(mesh, full_key(b"c\0", keys[0])[0])

    mesh.add_worker("host-1")
    settle(mesh)
    mesh.simulator.advance(1.0)

    assert not any(read_stores(mesh, full_key(b"c\0", key)[0]) for key in keys)


@pytest.mark.release
@pytest.mark.parametrize("arguments", [("aincr",), ("aadd", 7), ("atouch", 60)])
def test_a_write_that_waits_while_its_host_is_cut_off_does_not_undo_the_others(
    mesh, arguments
):
    key = find_keys(mesh, "host-0", "host-1")[0]
    call(mesh, "host-0", "aset", key, 100)
    mesh.simulator.partition([2], [0, 1])
    mesh.begin(2, bind(mesh, "aget", key))  # It finds the owner silent.
    mesh.simulator.advance(1.5)

    with pytest.raises(PeerUnavailable, match="the rest of the cluster"):
        call(mesh, "host-2", arguments[0], key, *arguments[1:])
    mesh.simulator.heal()
    mesh.find_each_other()
    settle(mesh)

    assert 101 == call(mesh, "host-2", "aincr", key)


def test_a_backup_that_became_unwanted_during_its_assignment_is_dropped(world):
    mesh = world(replicas=1)
    mesh.start(3, hosts=3)
    mesh.simulator.advance(1.0)
    sender = mesh.simulator.seats[0].machine.replication.backups
    backup, other = sender.plan.backups.values()
    wanted, assignments = backup.wanted, Hold(mesh, AssignBackups, by="host-0")

    backup.wanted = wanted | other.wanted
    backup.require_assignment()
    mesh.simulator.advance_until(lambda: assignments.held, within=3.0, every=0.005)
    assert len(wanted) < len(unpack(assignments.messages[0].partitions))
    backup.wanted = wanted
    assignments.release()
    mesh.simulator.advance(3.0)

    assert (
        sum(mesh.states(host)[PartitionState.BACKUP] for host in mesh.places)
        == PARTITIONS
    )
