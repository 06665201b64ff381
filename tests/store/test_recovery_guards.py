"""Rules of an owner's readers and of the outbox that only rare events depend on."""

from __future__ import annotations

import pytest

from meshcache.clock import version_at
from meshcache.hashing import key_hash, partition_of
from meshcache.host.recovery import map_recovery
from meshcache.host.stores import open_private_store
from meshcache.store.changes import Clock
from meshcache.store.layout import CLOSED
from meshcache.store.partitions import pack
from meshcache.store.recovery.cursors import Cursor
from meshcache.store.recovery.lineage import NO_WRITES, widen_by_gaps
from meshcache.store.recovery.log import Progress, record_size
from meshcache.store.recovery.outbox import Word
from meshcache.store.recovery.restart import record_unknown_writes
from meshcache.store.recovery.state import RecoveryState
from meshcache.wire.recovery import Extent, HistoryGap, Invalidation

OTHER_HOST, NOW, HASHED = 7, 100.0, key_hash(b"c\0key")
PARTITION = partition_of(HASHED)

CHANGES = {
    "invalidated": lambda store: store.invalidate_partitions([PARTITION], 10**18),
    "moved": lambda store: [*store.change_partitions([PARTITION], lambda *_: CLOSED)],
}


@pytest.fixture
def store():
    store = open_private_store(2_000_000).store
    store.shared.floors[PARTITION] = 0  # It holds the key.
    store.track_hosts({store.shared.host, OTHER_HOST}, 0.0)
    return store


@pytest.fixture
def recovery(store):
    return RecoveryState(store, map_recovery(store, None), 0.0)


def renew(store, cursor):
    row = store.coherence.find_row(OTHER_HOST)
    return store.readers.renew(row, cursor, NOW, store._guard)


@pytest.mark.parametrize("change", CHANGES)
def test_a_change_of_a_partition_ends_the_copies_of_its_readers(store, change):
    cursor = renew(store, b"").cursor
    assert b"" == renew(store, cursor).records

    CHANGES[change](store)

    assert renew(store, cursor).records is None


@pytest.mark.parametrize("change", CHANGES)
def test_a_write_after_a_change_of_a_partition_is_owed_to_every_host(store, change):
    store.readers.settle(0.0)
    assert store.readers.find_holders(HASHED, NOW) is None

    CHANGES[change](store)

    assert (OTHER_HOST,) == store.readers.find_holders(HASHED, NOW).stores


def test_a_full_outbox_overwrites_only_its_oldest_records(recovery):
    outbox, log = recovery.outbox, recovery.outbox.broadcasts
    records = []
    while log.head < 2 * log.capacity:
        number = len(records) + 1
        name, tags = bytes(500 + number % 9), (number,) * (number % 4)
        records.append(Invalidation(number, Extent.TAGS, name, tags))
        list(outbox.log(records[-1:], float(number), Progress.RECEIVED))

    kept = [logged.record for logged in log.read()]
    lost = records[: -len(kept)]

    assert records == lost + kept
    assert sum(map(record_size, [lost[-1], *kept])) > log.capacity
    assert lost[-1].id == outbox.times[Word.TAGS_LOST_AT]
    assert not outbox.times[Word.OTHERS_LOST_AT]


def test_each_logged_broadcast_gets_an_id_of_its_own(recovery):
    """A host skips the records of a backlog whose ids it knows."""
    clears = [Invalidation(0, Extent.CACHE, name) for name in (b"a", b"b")]

    list(recovery.outbox.log(clears, NOW, Progress.PENDING))

    assert 2 == len({each.record.id for each in recovery.outbox.broadcasts.read()})


def test_the_unknown_writes_of_a_restart_reach_up_to_its_stop(store, recovery):
    store.shared.running_at_ms = int(NOW - 10) * 1000

    record_unknown_writes(store.shared, recovery, [PARTITION], Clock(NOW, 10**18))

    (gap,) = recovery.lineage.list_gaps([PARTITION], lambda *_: True)
    assert version_at(10**18 - 10**10) == gap.version


def test_a_new_worker_does_not_make_its_store_look_younger(store):
    """A backlog leaves out what is older than the store."""
    memory = map_recovery(store, None)
    RecoveryState(store, memory, 1.0)

    assert 1.0 == RecoveryState(store, memory, NOW).outbox.created_at


def test_a_backlog_dates_a_clear_by_its_mark(store, recovery):
    clear, invalidator = Invalidation(1, Extent.CACHE, b"c"), recovery.invalidator
    assert 1 == invalidator.find_mark(clear)  # 0 would cover everything up to now.
    before = store.new_version(10**18)

    list(invalidator.mark(clear, 0, 10**18 + 10**6))

    assert before < invalidator.find_mark(clear) < store.new_version(10**18 + 10**9)


def test_a_delivered_clear_stops_hiding_values_during_a_later_backlog(recovery):
    outbox = recovery.outbox
    list(outbox.log([Invalidation(1, Extent.CACHE, b"c")], NOW, Progress.PENDING))
    outbox.cursors.write(Cursor(OTHER_HOST, outbox.broadcasts.head, absent=False))

    list(outbox.release_broadcasts())

    assert not recovery.pending


def test_a_reader_that_has_lost_its_row_keeps_no_copies(store):
    cursor, me = renew(store, b"").cursor, store.shared.host
    store.track_hosts({me, 8}, NOW + 60)  # The next host gets the row.
    store.track_hosts({me, OTHER_HOST}, NOW + 60)

    assert renew(store, cursor).records is None


def test_a_gap_widens_only_the_histories_that_were_asked_for():
    gap = HistoryGap(99, OTHER_HOST, True, pack([5, 6]))

    widened = widen_by_gaps({5: NO_WRITES}, [gap])

    assert [5] == [*widened]
    assert widened[5].may_supersede(HASHED, 99)


def test_only_a_full_filter_of_written_keys_starts_again(store, recovery):
    """A new one refutes all older entries of the other side of a split."""
    list(store.write(b"c\0key", HASHED, b"value", 200.0, NOW, 10**18))
    store.shared.written[5] = 2**64 - 1

    assert [5] == recovery.lineage.find_saturated([PARTITION, 5], 1)
