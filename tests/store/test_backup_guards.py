"""Rules that decide which hosts a write must reach, and when a backup has it."""

from __future__ import annotations

import pytest

from meshcache.hashing import key_hash, partition_of
from meshcache.host.recovery import map_recovery
from meshcache.host.stores import open_private_store
from meshcache.store.backups import SLOTS, BackupState, Lag
from meshcache.store.changes import Clock
from meshcache.store.recovery.purge import accept_changes
from meshcache.store.recovery.restart import prepare_restart
from meshcache.store.recovery.state import RecoveryState
from meshcache.wire.messages import Change
from meshcache.wire.requests import BUSY, HIT

HOSTS, KEY, CLOCK = (7, 8, 9), b"c\0key", Clock(1.0, 10**18)


@pytest.fixture
def store():
    store = open_private_store(2_000_000).store
    store.track_hosts({store.shared.host, *HOSTS}, 0.0)
    return store


@pytest.fixture
def recovery(store):
    return RecoveryState(store, map_recovery(store, None), CLOCK.now)


def accept(store, change):
    with pytest.raises(StopIteration) as end:
        next(accept_changes(store, HOSTS[0], [change], CLOCK, is_late=False))
    return end.value.value


def test_listing_a_host_ends_stability_for_all_processes(store):
    store.backups.stable_until_ms = 1500
    assert store.backups.is_stable(1.0)

    store.track_hosts({store.shared.host, *HOSTS, 10}, 1.0)

    assert not store.backups.is_stable(1.0)


@pytest.mark.parametrize("removed", HOSTS)
def test_removing_a_backup_leaves_those_of_other_partitions(store, removed):
    table = store.backups
    for partition in 4, 5, 6:
        for host in HOSTS[: SLOTS - 1]:
            assert table.set_backup(
                partition, table.find_row(host), BackupState.COMPLETE
            )

    table.remove_backups([5], table.find_row(removed))

    awaited = [{*table.list_awaited(partition)} for partition in (4, 5, 6)]
    assert [{*HOSTS}, {*HOSTS} - {removed}, {*HOSTS}] == awaited


@pytest.mark.parametrize("lag", Lag)
def test_a_backup_that_has_missed_writes_does_not_count_as_complete(store, lag):
    table = store.backups
    backup, other = map(table.find_row, HOSTS[:2])
    table.set_backup(5, backup, BackupState.COMPLETE)
    backup.lag = lag

    assert (lag is Lag.NONE) == table.has_complete_backup(5, but=other)


def test_a_host_that_serves_a_key_confirms_only_the_changes_that_it_has(store):
    hashed = key_hash(KEY)
    store.shared.floors[partition_of(hashed)] = 0  # It has taken the key over.
    version = store.new_version(CLOCK.wall_ns)
    assert BUSY == accept(store, Change(KEY, b"new", 1000, when=version))
    assert HIT == accept(store, Change(KEY, b"", 0, when=version))

    list(store.write(KEY, hashed, b"old", 2000.0, *CLOCK))
    stored = store.read_version(KEY, hashed)
    assert BUSY == accept(store, Change(KEY, b"new", 1000, when=stored + 1))
    assert BUSY == accept(store, Change(KEY, b"", 0, when=stored + 1))
    assert HIT == accept(store, Change(KEY, b"old", 1000, when=stored))


def test_only_the_latest_request_of_an_owner_may_change_its_backups(recovery):
    checks = [recovery.ledger.record_request(HOSTS[0], at) for at in (1, 3, 2)]

    assert [False, True, False] == [is_latest() for is_latest in checks]


def test_a_restart_takes_every_listed_host_for_absent(store, recovery):
    store.shared.write_hosts(dict.fromkeys((store.shared.host, *HOSTS), 1), None)

    prepare_restart(store.shared, recovery, CLOCK)

    cursors = recovery.outbox.cursors.read()
    assert {*HOSTS} == {host for host, cursor in cursors.items() if cursor.absent}
