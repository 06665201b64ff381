"""The replication stream between two stores."""

from __future__ import annotations

import random
from array import array

import pytest

from meshcache.clock import NEVER
from meshcache.hashing import (
    PARTITION_SHIFT,
    PARTITIONS,
    VARIANT,
    VARIANT_BYTES,
    key_hash,
)
from meshcache.host.stores import open_private_store
from meshcache.store.changes import Clock
from meshcache.store.layout import MAIN, SMALL, Ring, SharedHeader, Words
from meshcache.store.partitions import STATE_BITS, State, pack
from meshcache.store.recovery.purge import _view_entries, accept_changes, expire
from meshcache.store.stream import (
    OutdatedBatch,
    StreamBatch,
    StreamReader,
    apply_blocks,
)
from meshcache.wire.blocks import LOGGED, BlockRecord, decode_block
from meshcache.wire.messages import Change
from meshcache.wire.replication import SNAPSHOT_DONE, StreamCursor
from meshcache.wire.requests import HIT, LATE
from tests.fuzz import stream_target

ALL = pack(range(PARTITIONS))
CLOCK = Clock(100.0, 1_800_000_000 * 10**9)
VERSION = CLOCK.wall_ns // 10**6 << 16
EVERY_KEY = [b"c\0%d" % number for number in range(400)]
KEYS = [key for key in EVERY_KEY if not key_hash(key) >> 62]  # Those of segment 0.


def finish(steps):
    with pytest.raises(StopIteration) as end:
        next(steps)
    return end.value.value


def make_store(state, max_bytes=2_000_000):
    store = open_private_store(max_bytes).store
    store.shared.floors[:] = array("Q", [STATE_BITS[state]]) * PARTITIONS
    store.shared.words[SharedHeader.COPIER] = 1
    return store


def write(store, key, value, expires=NEVER):
    finish(store.write(key, key_hash(key), value, expires, *CLOCK))


def apply(store, *records):
    block = b"".join(record.encode() for record in records)
    return finish(apply_blocks(store, [block], State.PRECOPY, CLOCK))


@pytest.fixture
def source():
    store = make_store(State.HELD)
    for key in KEYS:
        write(store, key, b"old")
    return store


@pytest.fixture
def replica():
    return make_store(State.PRECOPY)


@pytest.fixture
def reader(source):
    return StreamReader(source, always_logged=False)


def test_a_replica_is_never_stale_and_ends_equal(source, replica, reader):
    rng, cursor = random.Random(1), StreamCursor()
    while cursor.scan != SNAPSHOT_DONE:
        for key in rng.sample(KEYS, 4):
            value = rng.choice([None, rng.randbytes(9)])
            write(source, key, value, rng.choice([NEVER, 200.0, 50.0]))
        batch = StreamBatch(400, 1000, CLOCK.now)
        cursor = finish(reader.read_log(batch, 0, cursor, ALL))
        cursor = reader.read_snapshot(batch, 0, cursor, ALL)
        finish(apply_blocks(replica, batch.blocks, State.PRECOPY, CLOCK))
        pairs = [
            (source.get_any_state(k, 100), replica.get_any_state(k, 100)) for k in KEYS
        ]
        assert all(copy in {None, entry} for entry, copy in pairs)

    assert all(copy == entry for entry, copy in pairs)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_replica_follows_a_store_whose_index_shrinks_and_grows(seed):
    source = make_store(State.HELD, 8_000_000)
    replica = make_store(State.PRECOPY, 64_000_000)
    rng, reader = random.Random(seed), StreamReader(source, always_logged=False)
    keys = [k for n in range(16_000) if not key_hash(k := b"c\0%d" % n) >> 62]
    cursor, now, sizes, newest = StreamCursor(), CLOCK.now, set(), {}
    for size, rounds in [(9000, 200), (10, 600), (4000, 400), (10, 600)]:
        for _ in range(rounds):
            now += 1
            for key in rng.sample(keys, 5):
                newest[key] = value = (
                    rng.randbytes(size) if rng.random() < 0.9 else None
                )
                times = NEVER, now, CLOCK.wall_ns
                finish(source.write(key, key_hash(key), value, *times))
            batch = StreamBatch(10**7, 10**6, now)
            if (cursor := finish(reader.read_log(batch, 0, cursor, ALL))) is None:
                replica = make_store(State.PRECOPY, 64_000_000)
                cursor = finish(reader.read_log(batch, 0, StreamCursor(), ALL))
            cursor = reader.read_snapshot(batch, 0, cursor, ALL)
            finish(apply_blocks(replica, batch.blocks, State.PRECOPY, CLOCK))
            sizes.add(source.headers[0][Words.USED_SETS])
        for key, value in newest.items():
            entry, copy = (store.get_any_state(key, now) for store in (source, replica))
            assert copy is None or copy.value == value
            assert entry in {None, copy}

    assert min(sizes) * 8 <= max(sizes)


def test_hot_entries_come_first_and_reads_meanwhile_lose_none(source, reader):
    for key in KEYS[:10]:
        source.get_any_state(key, 100)
    ranking, cursor, sent = reader.copy_ranks(0, 7, CLOCK.now), StreamCursor(), []
    while cursor.scan != SNAPSHOT_DONE:
        batch = StreamBatch(200, 1000, CLOCK.now)
        cursor = reader.read_snapshot(batch, 0, cursor, ALL, ranking)
        sent += [record.key for record in decode_block(b"".join(batch.blocks))]
        for key in KEYS:
            source.get_any_state(key, 100)

    assert set(KEYS[:10]) == set(sent[:10])
    assert sorted(KEYS) == sorted(sent)


@pytest.mark.parametrize("loss", ["overwritten", "not logged"])
def test_a_gap_in_the_log_is_reported(source, reader, loss):
    batch = StreamBatch(10**6, 10**6, CLOCK.now)
    cursor = finish(reader.read_log(batch, 0, StreamCursor(), ALL))
    if loss == "overwritten":
        for key in KEYS:
            write(source, key, bytes(1000))
    else:
        source.shared.words[SharedHeader.COPIER] = 2

    assert finish(reader.read_log(batch, 0, cursor, ALL)) is None


def test_the_log_does_not_remove_an_entry_that_was_purged_and_handed_back(
    source, replica, reader
):
    key, cursor, entries = KEYS[0], reader.read_head(0), _view_entries(source, 0)
    entry = b"new", VERSION + 1000, NEVER
    # The first record is in the main ring, which is read after the small one.
    finish(apply_blocks(source, [BlockRecord(key, *entry).encode()], State.HELD, CLOCK))
    entries.retire(entries.find(key, key_hash(key))[1])
    finish(source.merge((key, *entry), *CLOCK))
    batch = StreamBatch(4000, 1000, CLOCK.now)

    finish(reader.read_log(batch, 0, cursor, ALL))
    finish(apply_blocks(replica, batch.blocks, State.PRECOPY, CLOCK))

    assert entry == source.get_any_state(key, CLOCK.now)
    assert entry == replica.get_any_state(key, CLOCK.now)


def test_one_read_of_the_log_takes_many_restored_entries(source, reader):
    cursor = reader.read_head(0)
    for key in KEYS[:20]:
        block = BlockRecord(key, bytes(2000), VERSION + 1000, NEVER).encode()
        finish(expire(source, key, VERSION + 1000, CLOCK))
        finish(apply_blocks(source, [block], State.HELD, CLOCK))
    batch = StreamBatch(1_000_000, 10_000, CLOCK.now)

    finish(reader.read_log(batch, 0, cursor, ALL))

    assert batch.caught_up


def test_a_block_may_span_segments(replica):
    records = [BlockRecord(key, b"v", VERSION, 5.0) for key in EVERY_KEY]

    assert (len(EVERY_KEY), 0) == apply(replica, *records)
    assert {(b"v", VERSION, 105.0)} == {
        replica.get_any_state(k, 100) for k in EVERY_KEY
    }


def test_a_value_that_does_not_fit_is_skipped_and_removes_the_old_one(replica):
    apply(replica, BlockRecord(KEYS[0], b"old", VERSION, NEVER))
    huge = BlockRecord(KEYS[0], bytes(10**6), VERSION + 1, NEVER, LOGGED)

    assert (1, 1) == apply(replica, huge, BlockRecord(KEYS[1], b"v", VERSION, NEVER))
    assert replica.get_any_state(KEYS[0], 100) is None


def test_a_logged_write_removes_other_variants_even_after_the_snapshot_had_it(replica):
    keys = [VARIANT + bytes([code]) * (VARIANT_BYTES - 1) + b"c\0k" for code in (1, 2)]
    old, new = (BlockRecord(key, b"value", VERSION, NEVER) for key in keys)
    apply(replica, old, new)
    assert all(replica.get_any_state(key, 100) for key in keys)
    apply(replica, new._replace(flags=LOGGED))

    assert [False, True] == [bool(replica.get_any_state(key, 100)) for key in keys]


def test_mutated_blocks_and_cursors_are_handled_alike_in_c_and_python():
    rng = random.Random(1)
    for seed in stream_target.seeds():
        stream_target.run(seed)
        for _ in range(25):
            data = bytearray(seed)
            data[rng.randrange(len(data))] = rng.choice([0, 8, 255, rng.randrange(256)])
            stream_target.run(bytes(data[: rng.choice([-1, len(data)])]))


@pytest.mark.parametrize("flags", [0, LOGGED])
def test_another_hosts_entries_do_not_overwrite_the_log(source, reader, flags):
    floors, keys = source.shared.floors, (b"c\0other %d" % n for n in range(2000))
    own = {key_hash(key) >> PARTITION_SHIFT for key in KEYS}
    for partition in {*range(PARTITIONS // 4)} - own:
        floors[partition] = STATE_BITS[State.PRECOPY]
    cursor = finish(
        reader.read_log(StreamBatch(0, 0, CLOCK.now), 0, StreamCursor(), ALL)
    )
    write(source, KEYS[0], b"new")
    apply(source, *(BlockRecord(k, bytes(1000), VERSION, 9.0, flags) for k in keys))

    assert source.headers[0][MAIN + Ring.TAIL] > cursor.main
    assert not reader.is_lost(0, cursor)
    batch = StreamBatch(10**6, 10**6, CLOCK.now)
    assert finish(reader.read_log(batch, 0, cursor, pack(own)))
    assert [(KEYS[0], b"new")] == [r[:2] for r in decode_block(b"".join(batch.blocks))]


def test_a_large_write_that_was_overwritten_is_a_gap(source, reader):
    cursor = finish(
        reader.read_log(StreamBatch(0, 0, CLOCK.now), 0, StreamCursor(), ALL)
    )
    for key in KEYS[:5]:
        write(source, key, bytes(100_000))

    assert reader.is_lost(0, cursor)
    assert None is finish(
        reader.read_log(StreamBatch(10**6, 10**6, 100.0), 0, cursor, ALL)
    )


def test_a_snapshot_that_does_not_fit_displaces_old_and_unread_entries(replica):
    keys = [k for n in range(2400) if not key_hash(k := b"c\0%d" % n) >> 62]
    read, recent, old = keys[:60], keys[60:120], keys[120:]
    for group, rank in [(read, 200 + 2), (recent, 1), (old, 100 + 1)]:
        apply(
            replica, *(BlockRecord(k, bytes(1000), VERSION, 9, 0, rank) for k in group)
        )

    kept = {key for key in keys if replica.get_any_state(key, CLOCK.now)}
    assert kept >= {*read, *recent}
    assert len(kept) < len(keys) / 2


@pytest.fixture
def backup():
    """A backup whose ring has overwritten the tombstone of `KEYS[0]`, at `VERSION`."""
    store = make_store(State.BACKUP)
    finish(store.merge((KEYS[0], b"", VERSION, 0.0), *CLOCK))
    for version in range(VERSION, VERSION + 300):
        finish(store.merge((KEYS[1], bytes(1000), version, NEVER), *CLOCK))
    assert not store.read_version(KEYS[0], key_hash(KEYS[0]))
    return store


def push(backup, keys, read_at, size=1):
    records = (BlockRecord(key, bytes(size), VERSION - 9, NEVER) for key in keys)
    block = b"".join(record.encode() for record in records)
    return finish(apply_blocks(backup, [block], State.BACKUP, CLOCK, [read_at]))


@pytest.mark.parametrize(("step", "status"), [(-1, LATE), (1, HIT)])
def test_a_backup_refuses_a_write_from_before_a_forgotten_delete(backup, step, status):
    change = Change(KEYS[0], b"value", 9000, when=VERSION + step)

    assert status == finish(accept_changes(backup, 7, [change], CLOCK, is_late=False))
    assert (status == HIT) == bool(backup.get_any_state(KEYS[0], CLOCK.now))


def test_a_backup_skips_a_record_that_was_read_before_a_forgotten_delete(backup):
    with pytest.raises(OutdatedBatch):
        push(backup, [KEYS[0], KEYS[2]], VERSION - 1)

    assert not backup.get_any_state(KEYS[0], CLOCK.now)
    assert backup.get_any_state(KEYS[2], CLOCK.now)


def test_a_backup_stores_an_old_record_that_was_read_after_the_last_delete(backup):
    assert (1, 0) == push(backup, KEYS[:1], VERSION)


def test_a_full_backup_does_not_ask_for_skipped_records_again(backup):
    _, skipped = push(backup, EVERY_KEY, VERSION - 1, size=8000)

    assert skipped == 1


@pytest.mark.parametrize("value_bytes", [20_000, 100_000])
def test_large_writes_share_a_push_that_is_due_long_before_the_log_is_lost(value_bytes):
    store = make_store(State.HELD, 128 << 20)
    reader, value = StreamReader(store, always_logged=True), bytes(value_bytes)
    words = store.headers[0]
    while words[SMALL + Ring.HEAD] < 2 * words[Words.SMALL_BYTES]:  # A lap has begun.
        write(store, KEYS[0], value)
    reader.schedule_push(is_urgent=False)
    cursor, due = reader.read_head(0), []

    while not reader.is_lost(0, cursor):
        write(store, KEYS[0], value)
        due.append(reader.is_push_due())

    assert 0.2 < due.count(False) / len(due) < 0.3
