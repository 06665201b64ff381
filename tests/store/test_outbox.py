"""The outbox in shared memory: wrapping, corruption, a paused sibling, its file."""

from __future__ import annotations

import random

from meshcache.host.recovery import map_recovery
from meshcache.host.stores import open_private_store
from meshcache.store import store as store_module
from meshcache.store.changes import Clock
from meshcache.store.recovery.cursors import Cursor
from meshcache.store.recovery.lineage import NO_WRITES
from meshcache.store.recovery.log import Log, Progress
from meshcache.store.recovery.outbox import Word
from meshcache.store.recovery.state import RecoveryState
from meshcache.wire.recovery import Extent, Invalidation

CLOCK = Clock(1.0, 10**18)


def open_state(store=None, directory=None):
    store = store or open_private_store(2_000_000).store
    return RecoveryState(store, map_recovery(store, directory), CLOCK.now)


def test_a_log_returns_its_latest_records_as_it_wraps():
    rng, log, expected = random.Random(1), Log(memoryview(bytearray(512))), []
    for number in range(1, 300):
        name, tags = rng.randbytes(rng.randrange(90)), (number,) * rng.randrange(4)
        record = Invalidation(rng.getrandbits(64), Extent.TAGS, name, tags)
        while not log.has_room(record):
            oldest = log.get(log.tail)
            log.truncate(oldest.end)
            assert log.get(oldest.position) is None
            del expected[0]
        log.update(log.append(record, 0.0, Progress.SENDING), Progress.PENDING)
        expected.append((record, Progress.PENDING))

        assert [(e.record, e.progress) for e in log.read()] == expected
        assert log.find_ids([record.id, record.id ^ 1]) == {record.id}


def test_a_corrupt_log_counts_as_overwritten():
    outbox = open_state().outbox
    outbox.broadcasts._ring[:] = b"\xff" * outbox.broadcasts.capacity
    outbox.broadcasts._words[0] = 1 << 40
    list(outbox.log([Invalidation(7, Extent.CACHE, b"c")], 5.0, Progress.RECEIVED))

    assert [e.record.id for e in outbox.broadcasts.read()] == [7]
    assert outbox.times[Word.OTHERS_LOST_AT] == 5.0


def test_a_full_cursor_table_evicts_the_longest_absent_host():
    cursors = open_state().outbox.cursors
    cursors.write(Cursor(1, absent=False))
    for store in range(2, 650):
        cursors.write(Cursor(store, lost_at=store))

    assert cursors.read().keys() == {1, *range(11, 650)}


def test_a_key_is_queued_later_if_a_paused_process_holds_the_lock(monkeypatch):
    def refuse(*_):
        raise store_module.LockUnavailable

    state = open_state()
    with monkeypatch.context() as patch:
        patch.setattr(store_module.Store, "with_shared_lock", refuse)
        list(state.outbox.queue_keys([b"c\0key"], CLOCK))
    list(state.outbox.flush())

    assert state.pending.covers(b"c\0key", b"", b"")
    assert not state.pending.covers(b"c\0other", b"", b"")


def test_processes_of_one_store_share_its_file_and_the_next_store_does_not(tmp_path):
    store = open_private_store(2_000_000).store
    list(open_state(store, tmp_path).outbox.queue_keys([b"c\0key"], CLOCK))

    assert open_state(store, tmp_path).pending.count() == 1
    assert open_state(None, tmp_path).pending.count() == 0
    assert len(list(tmp_path.iterdir())) == 1


def test_without_a_file_the_outbox_is_private_and_a_warning_says_so(tmp_path, caplog):
    state = open_state(None, tmp_path / "missing")
    list(state.outbox.queue_keys([b"c\0key"], CLOCK))

    assert state.pending.count() == 1
    assert "Cannot share the invalidation outbox" in caplog.text


def test_a_partition_that_a_sibling_has_just_dropped_reports_no_writes():
    """Its floor is above every version, and would empty the owner's copy."""
    assert open_state().lineage.get(5) == NO_WRITES
