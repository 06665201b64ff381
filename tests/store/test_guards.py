"""Rules of the copies and the outbox that few simulated histories depend on."""

from __future__ import annotations

import pytest

from meshcache.hashing import key_hash, partition_of
from meshcache.host.recovery import map_recovery
from meshcache.host.stores import open_private_store
from meshcache.store.changes import Clock
from meshcache.store.coherence.tables import Row
from meshcache.store.recovery.log import Progress
from meshcache.store.recovery.purge import purge
from meshcache.store.recovery.state import RecoveryState
from meshcache.wire.recovery import Extent, Invalidation

OTHER_HOST, CLOCK = 7, Clock(1.0, 10**18)


def test_resetting_all_stamps_ends_every_copy():
    store = open_private_store(2_000_000).store
    store.track_hosts({store.shared.host, OTHER_HOST}, 0.0)
    stamps = [store.copies.make_stamp(key_hash(b"c\0%d" % n)) for n in range(20)]
    assert all(stamp.is_current for stamp in stamps)
    store.stamps.reset_all()

    assert not any(stamp.is_current for stamp in stamps)


def test_a_clear_stays_pending_when_the_queued_keys_have_been_delivered():
    store = open_private_store(2_000_000).store
    state = RecoveryState(store, map_recovery(store, None), CLOCK.now)
    outbox = state.outbox
    list(outbox.log([Invalidation(1, Extent.CACHE, b"c")], CLOCK.now, Progress.PENDING))
    list(outbox.queue_keys([b"other\0key"], CLOCK))
    list(outbox.confirm_keys([*state.pending.find_key(b"other\0key")]))

    assert (True, 1) == (bool(state.pending), state.pending.count())


def test_a_host_that_stays_present_is_not_taken_for_lost():
    store = open_private_store(2_000_000).store
    outbox = RecoveryState(store, map_recovery(store, None), CLOCK.now).outbox
    outbox.track_hosts([OTHER_HOST, 8], lambda _: 1.0, 1.0)
    outbox.track_hosts([OTHER_HOST], lambda _: 2.0, 2.0)

    absent = {host: cursor.absent for host, cursor in outbox.cursors.read().items()}
    assert {OTHER_HOST: False, 8: True} == absent


def test_a_reader_that_looked_at_the_clock_before_a_purge_gets_no_empty_value():
    store, key = open_private_store(2_000_000).store, b"c\0key"
    hashed, clock = key_hash(key), Clock(1000.0, 10**18)
    store.shared.floors[partition_of(hashed)] = 0  # It holds the key.
    list(store.write(key, hashed, b"old", 2000.0, *clock))
    assert b"old" == store.get(key, hashed, clock.now).value

    list(purge(store, [partition_of(hashed)], bool, lambda: clock))

    assert store.get(key, hashed, clock.now - 30) is None


def test_resetting_a_partition_ends_its_copies_and_no_others():
    store = open_private_store(2_000_000).store
    store.track_hosts({store.shared.host, OTHER_HOST}, 0.0)
    hashes = [key_hash(b"c\0%d" % n) for n in range(2)]
    stamps = [*map(store.copies.make_stamp, hashes)]
    store.stamps.reset([partition_of(hashes[0])])

    assert [False, True] == [stamp.is_current for stamp in stamps]


@pytest.mark.parametrize("granted_until_ms", [0, 9000])
def test_a_host_that_has_left_keeps_its_row_while_it_may_have_copies(granted_until_ms):
    store = open_private_store(2_000_000).store
    tables, me = store.coherence, store.shared.host
    store.track_hosts({me, OTHER_HOST}, 0.0)
    row = tables.find_row(OTHER_HOST)
    tables.rows[row + Row.GRANTED_UNTIL] = granted_until_ms
    store.track_hosts({me, 8}, 5.0)

    assert bool(granted_until_ms) == (row != tables.find_row(8))
