"""A change travels to its backup once, and in time if its writer does not send it."""

from __future__ import annotations

import pytest

from meshcache.clock import NEVER
from meshcache.codec.keys import full_key
from meshcache.engine.replication.pushes import (
    MIN_CHECK_INTERVAL,
    choose_checks,
    is_worth_checking,
)
from meshcache.operations import writes
from meshcache.store.layout import MAX_UNSENT
from meshcache.wire.blocks import BlockRecord, decode_block, select_values, strip_values
from tests.engine.calls import call, count_messages, start

KEYS = range(12)
PAGE = bytes(range(250)) * 4


@pytest.fixture
def mesh(world):
    """Return hosts that have just checked their backups."""
    mesh = start(world, replicas=1)
    call(mesh, "host-0", "aset_many", dict.fromkeys(KEYS, "old"))
    before = count_messages(mesh)
    mesh.simulator.advance_until(
        lambda: (count_messages(mesh) - before)["BackupApplied"] >= 6, within=20
    )
    mesh.simulator.advance(0.2)
    return mesh


def list_unprotected(mesh, keys=KEYS):
    """Return the keys that are neither absent nor in two stores in one version."""
    clocks = {seat.host: seat.clock for seat in mesh.simulator.running()}

    def read_versions(key):
        for host, clock in clocks.items():
            store, now = mesh.places[host].store, mesh.simulator.now + clock
            if entry := store.get_any_state(full_key(b"c\0", key)[0], now):
                yield entry.version

    return [key for key in keys if (found := [*read_versions(key)]) != found[:1] * 2]


def sum_stat(mesh, name):
    return sum(s.machine.stats()["engine"][name] for s in mesh.simulator.running())


def write_to_owners_only(mesh, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(writes, "update_backups", lambda *_, **__: (_ for _ in ()))
        call(mesh, "host-0", "aset_many", dict.fromkeys(KEYS[:8], PAGE))
        call(mesh, "host-0", "adelete_many", KEYS[8:])


@pytest.mark.slow
def test_the_owner_does_not_repeat_the_values_that_writers_have_sent(mesh):
    before = sum_stat(mesh, "replication_bytes_sent")

    for key in range(600):  # More than a log holds.
        call(mesh, "host-0", "aset", key, PAGE)
    mesh.simulator.advance(MIN_CHECK_INTERVAL + 1)

    assert [] == list_unprotected(mesh, range(600))
    assert sum_stat(mesh, "replication_bytes_sent") - before < 60 * len(PAGE)
    assert 0 == sum_stat(mesh, "backups_restarted")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "change"),
    [
        (range(20, 32), lambda cache, key: cache.aget_or_load(key, lambda: PAGE)),
        (range(20, 32), lambda cache, key: cache.aincr(key)),
        (KEYS, lambda cache, key: cache.aset(key, PAGE)),
        (KEYS, lambda cache, key: cache.aset_many({key: PAGE, -key: PAGE})),
        (KEYS, lambda cache, key: cache.atouch(key, ttl=999)),
    ],
    ids=["load", "incr", "set", "set_many", "touch"],
)
def test_a_change_that_no_writer_sends_is_pushed_at_once(mesh, keys, change):
    def operate(seat, key):
        return change(mesh.cache(seat, "c", wait_for_backup=False), key)

    for key in keys:
        mesh.do(0, operate, key)
        mesh.simulator.advance(0.2)

        assert [] == list_unprotected(mesh, [key])


@pytest.mark.slow
def test_the_next_check_brings_the_changes_of_a_stalled_writer(mesh, monkeypatch):
    write_to_owners_only(mesh, monkeypatch)
    assert [*KEYS] == list_unprotected(mesh)

    mesh.simulator.advance(MIN_CHECK_INTERVAL + 0.2)

    assert [] == list_unprotected(mesh)


@pytest.mark.slow
def test_the_changes_of_a_killed_writer_follow_the_news_of_its_death(mesh, monkeypatch):
    writer, sibling = mesh.add_worker("host-0"), mesh.simulator.seats[0]
    mesh.simulator.advance(1.0)
    write_to_owners_only(mesh, monkeypatch)
    assert [*KEYS] == list_unprotected(mesh)

    me = writer.machine.me
    mesh.simulator.crash(writer.index)
    now = mesh.simulator.now + sibling.clock
    mesh._apply(sibling, sibling.machine.proof_of_death(me.node_id, me.epoch, now))
    mesh.simulator.advance(1.0)

    assert [] == list_unprotected(mesh)


def test_a_check_has_the_tombstones_and_is_followed_by_the_missing_values():
    first, second = BlockRecord(b"a", PAGE, 9, 5.0), BlockRecord(b"b", b"", 10, 5.0)
    dead = BlockRecord(b"c", b"", 11, 0.0)
    blocks = first.encode() + dead.encode(), second.encode()

    tombstones, outline = strip_values(blocks)

    assert (dead.encode(), b"") == tombstones
    assert [first._replace(value=b""), second] == [*decode_block(outline)]
    assert (first.encode(), b"") == select_values(blocks, b"\1\0")
    assert (b"", second.encode()) == select_values(blocks, b"\0")


@pytest.mark.parametrize(
    ("size", "records", "unsent", "is_checked"),
    [
        (0, 0, 0, False),
        (1000, 1, 0, True),
        (500, 10, 0, False),
        (3000, 3, 1, False),
        (100_000, 100, 1, True),
        (10**6, 1000, MAX_UNSENT, False),
    ],
)
def test_a_batch_is_checked_only_if_that_saves_work(size, records, unsent, is_checked):
    assert is_checked == is_worth_checking(size, records, unsent)


@pytest.mark.parametrize(("hosts", "seconds"), [(1, 10), (5, 10), (12, 12), (60, 20)])
def test_the_backup_hosts_are_checked_in_turn(hosts, seconds):
    checked_at, intervals = {bytes([n]): -99.0 for n in range(hosts)}, []

    for now in range(100):
        for host_id in choose_checks(checked_at, now):
            intervals.append(now - checked_at[host_id])
            checked_at[host_id] = now

    assert {seconds} == {*intervals[hosts:]}


@pytest.mark.parametrize("hosts", [21, 30, 49])
def test_a_large_cluster_makes_no_more_checks_than_it_must(hosts):
    checked_at = {bytes([number]): -NEVER for number in range(hosts)}
    intervals = []

    for now in range(400):
        for host_id in choose_checks(checked_at, now):
            intervals.append(now - checked_at[host_id])
            checked_at[host_id] = now

    assert 20 == max(intervals[hosts:]) == min(intervals[-hosts:])
