"""The guarantees of one segment, in Python and compiled."""

from __future__ import annotations

import itertools as it
import os
import random
import sys
from array import array
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from meshcache.clock import NEVER, monotonic, version_at
from meshcache.codec.envelope import MARK, Envelope, Kind
from meshcache.hashing import (
    PARTITION_SHIFT,
    PARTITIONS,
    key_hash,
)
from meshcache.store import segment
from meshcache.store.blocks import LOG_LOST, Selection
from meshcache.store.counters import SegmentCounters
from meshcache.store.index import Index
from meshcache.store.layout import (
    CLOSED,
    LEAVING_BIT,
    MAIN,
    PAGE,
    ROWS,
    ROWS_AT,
    SEGMENTS,
    SMALL,
    Ring,
    SharedHeader,
    Words,
)
from meshcache.store.partitions import PartitionEvent, apply_event, pack
from meshcache.store.policy import RANK_SHIFT
from meshcache.store.record import hash_of, parcel_key
from meshcache.store.segment import (
    ANY,
    DONE,
    LEFT,
    LOCKED_WRITES,
    REMOVED,
    UNSHARED,
    Code,
)
from meshcache.wire.blocks import decode_block
from meshcache.wire.messages import LoadLease
from tests.store.conftest import DEAD, Bench, slow_in_python

RED = 5 | 6 << 32
RESETS = [metric.name for metric in SegmentCounters.metrics()].index("resets")


def partition(key):
    return key_hash(key) >> PARTITION_SHIFT


def tagged(*tags, body=b"value"):
    return Envelope(body, tags=tags).wrap()


# --- writing ----------------------------------------------------------------------


def test_a_read_returns_the_last_write_and_misses_after_a_delete(bench):
    version = bench.put(b"c\0k", b"one")
    assert (b"one", version) == bench.entry(b"c\0k")[:2]

    assert version < bench.put(b"c\0k", b"two")
    assert b"two" == bench.get(b"c\0k")

    bench.put(b"c\0k", None)
    assert None is bench.get(b"c\0k")


def test_an_entry_misses_from_its_expiry_time(bench):
    bench.put(b"c\0k", expires=bench.now + 5)
    bench.now += 4.9
    assert b"value" == bench.get(b"c\0k")
    bench.now += 0.1
    assert None is bench.get(b"c\0k")


def test_writing_an_expired_value_removes_the_key(bench):
    single, batched = keys_of(0, 2)
    bench.put(single)
    bench.put(batched)

    bench.put(single, b"late", expires=bench.now - 1)
    assert (1, [DONE]) == write_many(bench, [batched], [b"late"], expires=bench.now)

    assert [None, None] == [bench.get(single), bench.get(batched)]


def test_versions_increase_when_the_wall_clock_goes_back(bench):
    before = bench.put(b"c\0k", b"one")
    bench.wall -= 10**10

    assert before < bench.put(b"c\0k", b"two")
    assert b"two" == bench.get(b"c\0k")


def test_versions_within_a_millisecond_follow_the_wall_clock(bench):
    """Halves of a parted cluster have nothing else to tell which write was last."""
    before = bench.put(b"c\0k", b"one")
    bench.wall += 50
    after = bench.put(b"c\0other", b"two")

    assert before < after == version_at(bench.wall)


def test_a_write_sets_its_partitions_generation_to_its_version(bench):
    version = bench.put(b"c\0k")

    assert version == bench.shared.generations[partition(b"c\0k")]
    assert 1 == sum(map(bool, bench.shared.generations))


def test_a_write_that_expects_another_version_changes_nothing(bench):
    version = bench.put(b"c\0k", b"one")
    for expected in (0, version - 1, version + 1):
        assert Code.CHANGED == bench.put(b"c\0k", b"two", expected=expected)
    assert b"one" == bench.get(b"c\0k")

    assert version < bench.put(b"c\0k", b"two", expected=version)
    assert Code.CHANGED == bench.put(b"c\0other", expected=1)
    assert Code.VERSION < bench.put(b"c\0other", expected=0)


def test_a_closed_partition_misses_and_refuses_writes_and_leases(bench):
    bench.put(b"c\0k")
    bench.shared.floors[partition(b"c\0k")] = CLOSED

    assert None is bench.get(b"c\0k")
    assert Code.AWAY == bench.put(b"c\0k") == bench.take(b"c\0k")


def test_a_write_removes_other_variants_and_a_fill_keeps_them(bench):
    old, new = b"\x01--old---c|f\0k", b"\x01--new---c|f\0k"
    assert key_hash(old) == key_hash(new) == key_hash(b"c|f\0k")

    bench.put(old, b"old")
    bench.finish(bench.take(new), new, b"new")
    assert (b"old", b"new") == (bench.get(old), bench.get(new))
    bench.put(new, b"newer")
    assert (None, b"newer") == (bench.get(old), bench.get(new))
    bench.finish(bench.take(old), old, b"old")
    bench.put(new, None)
    assert (None, None) == (bench.get(old), bench.get(new))


def keys_of(wanted, count):
    """Return keys that lie in that segment of a store."""
    keys = (b"c\0%d" % number for number in it.count())
    return list(it.islice((k for k in keys if key_hash(k) >> 62 == wanted), count))


def write_many(bench, keys, values, first=0, expires=NEVER):
    """Return where the segment stopped, and what came of each write."""
    outcomes = bytearray(len(keys))
    columns = keys, values, [expires] * len(keys), outcomes
    reached = bench.segment.write_many(0, first, *columns, bench.now, bench.wall)
    return reached, list(outcomes)


def test_write_many_skips_keys_of_other_segments_and_hosts(bench):
    keys = [*keys_of(0, 4), *keys_of(1, 1)]
    bench.shared.floors[partition(keys[2])] = CLOSED

    came = write_many(bench, keys, [b"v"] * 5)
    assert (5, [DONE, DONE, LEFT, DONE, LEFT]) == came
    assert [b"v", b"v", None, b"v", None] == [bench.get(key) for key in keys]


def test_write_many_reports_which_deletes_removed_a_value(bench):
    keys = keys_of(0, 3)
    bench.put(keys[0], b"v")
    bench.put(keys[1], MARK + b"decode me")

    assert (3, [REMOVED, LEFT, DONE]) == write_many(bench, keys, [None] * 3)
    assert [None, MARK + b"decode me", None] == [bench.get(key) for key in keys]


def test_write_many_releases_the_lock_between_chunks(bench):
    keys = keys_of(0, LOCKED_WRITES + 2)
    values = [b"v"] * len(keys)

    reached, outcomes = write_many(bench, keys, values)
    assert (LOCKED_WRITES, [LEFT] * 2) == (reached, outcomes[reached:])
    reached, outcomes = write_many(bench, keys, values, first=reached)
    assert (len(keys), [DONE] * 2) == (reached, outcomes[-2:])


def test_write_many_needs_no_lock_for_a_segment_without_its_keys(bench):
    assert bench.segment.enter()

    assert (3, [LEFT] * 3) == write_many(bench, keys_of(1, 3), [b"v"] * 3)
    assert (1, [LEFT] * 3) == write_many(bench, keys_of(0, 3), [b"v"] * 3, first=1)


def test_writes_return_busy_while_the_lock_is_held(bench):
    assert bench.segment.enter()
    assert not bench.segment.enter()
    assert Code.BUSY == bench.put(b"c\0k") == bench.take(b"c\0k")
    bench.segment.leave()

    assert Code.VERSION < bench.put(b"c\0k")


def test_an_abandoned_segment_refuses_writes(bench):
    bench.segment.abandon()

    assert Code.BUSY == bench.put(b"c\0k")


# --- clears and tags --------------------------------------------------------------


def test_clearing_a_cache_invalidates_its_entries_functions_and_variants(bench):
    keys = [b"c\0k", b"c|f\0k", b"\x01--old---c|g\0k", b"d\0k"]
    for key in keys:
        bench.put(key)
    bench.shared.clear(b"c", bench.shared.mark_version((), bench.wall + 10**9))

    assert [None, None, None, b"value"] == [bench.get(key) for key in keys]
    bench.put(b"c\0k", b"new")
    assert b"new" == bench.get(b"c\0k")


def test_invalidating_a_tag_removes_its_entries(bench):
    bench.put(b"c\0red", tagged(RED))
    bench.put(b"c\0plain")
    bench.shared.mark_tags([RED], bench.shared.mark_version((), bench.wall + 10**9))

    assert None is bench.get(b"c\0red")
    assert b"value" == bench.get(b"c\0plain")
    bench.put(b"c\0red", tagged(RED, body=b"new"))
    assert tagged(RED, body=b"new") == bench.get(b"c\0red")


# --- loads ------------------------------------------------------------------------


def test_the_first_miss_gets_the_lease_and_later_ones_wait(bench):
    lease = bench.take(b"c\0k")
    other = bench.take(b"c\0k")

    assert lease.version
    assert (lease.row, lease.token, 0) == other
    assert lease.version == bench.finish(lease, b"c\0k")
    assert b"loaded" == bench.take(b"c\0k").value
    assert [(lease.row, True, ())] == bench.woken


def test_event_loops_that_wait_are_woken_by_their_ports(bench):
    lease = bench.take(b"c\0k")
    for port in (700, 701, 700):
        bench.take(b"c\0k", port=port)
    bench.finish(lease, b"c\0k")

    assert [(lease.row, False, (700, 701))] == bench.woken


def test_a_write_during_a_load_wins(bench):
    lease = bench.take(b"c\0k")
    bench.take(b"c\0k")
    bench.put(b"c\0k", b"written")

    assert [(lease.row, True, ())] == bench.woken
    assert Code.NOTHING == bench.finish(lease, b"c\0k")
    assert b"written" == bench.get(b"c\0k")


def test_a_load_overtaken_by_a_delete_reaches_its_waiters_but_is_not_stored(bench):
    """Those who asked before it get the value all the same: it is left for them."""
    lease = bench.take(b"c\0k")
    bench.take(b"c\0k")
    bench.put(b"c\0k", None)
    newer = bench.take(b"c\0k")
    bench.finish(lease, b"c\0k", parcel=b"=loaded")

    assert newer.version > lease.version
    assert None is bench.get(b"c\0k")
    name = parcel_key(lease.token, key_hash(b"c\0k"))
    left = bench.segment.get(name, hash_of(name), bench.now)
    assert b"=loaded" == left.value
    assert newer.version == bench.finish(newer, b"c\0k", b"newer")


@pytest.mark.parametrize("tags", [(), (RED,)])
def test_a_load_whose_tag_was_invalidated_is_neither_stored_nor_joined(bench, tags):
    lease = bench.take(b"c\0k", tags=(RED,))
    bench.shared.mark_tags([RED], bench.shared.mark_version((), bench.wall + 10**9))
    newer = bench.take(b"c\0k", tags=tags)

    assert newer.version
    assert Code.NOTHING == bench.finish(lease, b"c\0k", tagged(RED))
    assert None is bench.get(b"c\0k")


def test_loads_without_tags_are_joined_whatever_tag_is_invalidated(bench):
    bench.take(b"c\0k")
    bench.shared.mark_tags([RED], bench.shared.mark_version((), bench.wall + 10**9))

    assert not bench.take(b"c\0k").version


def test_a_clear_during_a_load_wins(bench):
    lease = bench.take(b"c\0k")
    bench.shared.clear(b"c", bench.shared.mark_version((), bench.wall + 10**9))

    assert bench.take(b"c\0k").version
    assert Code.NOTHING == bench.finish(lease, b"c\0k")


def test_the_lease_of_a_dead_process_is_granted_again(bench):
    dead = bench.take(b"c\0k", holder=DEAD)
    lease = bench.take(b"c\0k")

    assert lease.version > dead.version
    assert Code.NOTHING == bench.finish(dead, b"c\0k", b"late")
    assert lease.version == bench.finish(lease, b"c\0k")


def test_an_expired_lease_is_granted_again(bench):
    bench.take(b"c\0k", until=bench.now + 1)
    bench.now += 2

    assert bench.take(b"c\0k").version


def test_a_refresh_gets_a_lease_unless_a_newer_value_is_stored(bench):
    version = bench.put(b"c\0k", b"old")
    lease = bench.take(b"c\0k", newer_than=version)

    assert lease.version > version
    assert version == bench.take(b"c\0k").version
    before = bench.shared.generations[partition(b"c\0k")]
    assert lease.version == bench.finish(lease, b"c\0k", b"new")
    assert before != bench.shared.generations[partition(b"c\0k")]


def test_a_cached_error_never_replaces_a_value(bench):
    error = Envelope(b"error", kind=Kind.ERROR).wrap()
    version = bench.put(b"c\0k", b"old")
    lease = bench.take(b"c\0k", newer_than=version)

    assert Code.NOTHING == bench.finish(lease, b"c\0k", error)
    assert b"old" == bench.get(b"c\0k")
    lease = bench.take(b"c\0other")
    assert lease.version == bench.finish(lease, b"c\0other", error)


def test_an_oversized_error_tells_waiters_to_load_for_themselves(bench):
    lease = bench.take(b"c\0k")
    bench.take(b"c\0k")
    bench.finish(lease, b"c\0k", None, parcel=b"!" + bytes(2_000_000))

    name = parcel_key(lease.token, key_hash(b"c\0k"))
    assert UNSHARED == bench.segment.get(name, hash_of(name), bench.now).value


def test_a_lease_stays_open_until_memory_is_reserved_for_its_outcome(make):
    """Else the first error of a new store would be nobody's but its loader's."""
    bench = make(reserved=False)
    lease = bench.take(b"c\0k")
    bench.take(b"c\0k")

    assert Code.RESERVE + SMALL == bench.finish(lease, b"c\0k", None, parcel=b"!why")
    words = memoryview(bench.memory)[:PAGE].cast("Q")
    words[SMALL + Ring.ROOM] = words[SMALL + Ring.SIZE]
    assert Code.NOTHING == bench.finish(lease, b"c\0k", None, parcel=b"!why")
    name = parcel_key(lease.token, key_hash(b"c\0k"))
    assert b"!why" == bench.segment.get(name, hash_of(name), bench.now).value


def test_nearly_every_row_of_the_lease_table_is_usable(bench):
    wanted = [b"c\0%d" % number for number in range(bench.layout.lease_rows * 3 // 4)]
    leases = [bench.take(key) for key in wanted]

    assert [lease._replace(version=0) for lease in leases] == [*map(bench.take, wanted)]
    assert len(wanted) == len({lease.row for lease in leases} - {-1})


@pytest.mark.parametrize("abandoned", [{"holder": DEAD}, {"until": 1.0}])
def test_a_table_full_of_abandoned_leases_is_reused(bench, abandoned):
    for number in range(2 * bench.layout.lease_rows):
        bench.take(b"old\0%d" % number, **abandoned)

    assert all(bench.take(b"c\0%d" % number).row >= 0 for number in range(300))


def test_a_lease_with_a_row_beyond_the_table_stores_nothing(bench):
    """A peer may return a lease of a larger store."""
    for row in range(bench.layout.lease_rows, ROWS):
        assert Code.NOTHING == bench.finish(LoadLease(row, 0, 1 << 60), b"c\0k")

    assert bench.layout.lease_rows < ROWS
    assert None is bench.get(b"c\0k")


def test_a_load_without_a_lease_row_is_stored_unless_its_partition_was_written(bench):
    number, alone = 0, None
    while alone is None or alone.row >= 0:
        key = b"c\0%d" % number
        alone, number = bench.take(key), number + 1

    assert alone.version == bench.finish(alone, key)
    assert b"loaded" == bench.get(key)
    alone = bench.take(key, newer_than=alone.version)
    bench.put(key, b"written")
    assert Code.NOTHING == bench.finish(alone, key)


# --- replicas ------------------------------------------------------------------------

ALL = pack(range(PARTITIONS))


class Follower:
    """Reads what is written, as who keeps a copy of it."""

    def __init__(self, bench: Bench) -> None:
        self.bench = bench
        bench.shared.words[SharedHeader.COPIER] = 1
        self.words = memoryview(bench.memory)[:PAGE].cast("Q")
        self.read = {ring: self.words[ring + Ring.HEAD] for ring in (SMALL, MAIN)}

    def news(self, most: int = 10**9) -> list[Any]:
        found = []
        for ring, start in self.read.items():
            asked = Selection(ALL, 0.0, most), ring, start, self.words[ring + Ring.HEAD]
            self.read[ring], block, _, _ = self.bench.segment.read_log(*asked)
            found += [record[:4] for record in decode_block(block)]
        return found


def test_the_log_has_the_last_write_or_delete_of_each_key(bench):
    bench.put(b"c\0before")
    follower = Follower(bench)
    for value in (b"old", b"new"):
        bench.put(b"c\0k", value)
    bench.put(b"c\0gone")
    removed = bench.put(b"c\0gone", None)

    (key, value, _, _), gone = follower.news()
    assert (b"c\0k", b"new") == (key, value)
    assert (b"c\0gone", b"", removed, 0.0) == gone
    assert [] == follower.news()
    assert None is bench.get(b"c\0gone")


@pytest.mark.slow
@pytest.mark.release_unless(make=["compiled"])
@slow_in_python
def test_reading_an_overwritten_log_reports_the_loss(bench):
    follower = Follower(bench)
    for number in range(20_000):
        bench.put(b"c\0%d" % number, bytes(100))

    assert [] == follower.news()
    assert LOG_LOST == follower.read[SMALL]


def test_a_replica_follows_its_owner(make):
    origin, copy = make(), make()
    follower = Follower(origin)
    copy.shared.floors[:] = (
        array("Q", [apply_event(CLOSED, PartitionEvent.COPY, 0)]) * PARTITIONS
    )
    rng = random.Random(1)
    for _ in range(30):
        for _ in range(rng.randrange(20)):
            key, value = b"c\0%d" % rng.randrange(50), b"%d" % rng.randrange(1000)
            origin.put(key, rng.choice([None, value]))
        for key, value, version, expires in follower.news(rng.choice([100, 10**6])):
            carried = key, key_hash(key), value, version, expires
            copy.segment.merge(*carried, copy.now, origin.wall)
    while left := follower.news():
        for key, value, version, expires in left:
            carried = key, key_hash(key), value, version, expires
            copy.segment.merge(*carried, copy.now, origin.wall)

    keys = [b"c\0%d" % number for number in range(50)]
    assert [None] * 50 == [copy.get(key) for key in keys]
    found = [copy.segment.get_left(key, key_hash(key), copy.now) for key in keys]
    assert [origin.entry(key) for key in keys] == found
    assert 10 < len(found) - found.count(None) < 40


def test_a_replica_gets_a_write_that_was_evicted_before_the_log_was_read(bench):
    """Else the copy would go on with the value before."""
    find_set = partial(Index(bench.memory).find_set, used=bench.layout.sets)
    alike = (k for n in it.count() if find_set(key_hash(k := b"c\0%d" % n)) == 1)
    key, *others = it.islice(alike, 40)
    bench.put(key, b"old")
    follower = Follower(bench)
    bench.put(key, b"new")
    for other in others:
        bench.put(other)

    assert None is bench.get(key)
    assert [b"new"] == [value for k, value, _, _ in follower.news() if k == key]


def test_a_replica_drops_a_value_whose_replacement_was_invalidated(make):
    origin, copy = make(), make()
    follower = Follower(origin)
    copy.shared.floors[:] = (
        array("Q", [apply_event(CLOSED, PartitionEvent.COPY, 0)]) * PARTITIONS
    )

    def follow() -> None:
        for key, *rest in follower.news():
            copy.segment.merge(key, key_hash(key), *rest, copy.now, origin.wall)

    origin.put(b"c\0k", b"old")
    follow()
    origin.put(b"c\0k", tagged(RED))
    for bench in (origin, copy):
        bench.shared.mark_tags(
            [RED], bench.shared.mark_version((), origin.wall + 10**9)
        )
    follow()

    assert None is copy.segment.get_left(b"c\0k", key_hash(b"c\0k"), copy.now)


def test_an_eviction_in_a_replica_does_not_block_older_entries(bench):
    """A store is mostly full, and what comes drives out what has come before."""
    bench.shared.floors[:] = (
        array("Q", [apply_event(CLOSED, PartitionEvent.PRECOPY, 0)]) * PARTITIONS
    )
    version = bench.wall // 10**6 << 16
    bench.shared.removed[partition(b"c\0k")] = version
    at = b"c\0k", key_hash(b"c\0k"), b"value", version - 9, NEVER

    assert version - 9 == bench.segment.merge(*at, bench.now, bench.wall)


def test_a_replica_keeps_the_newest_version_in_any_order(bench):
    bench.shared.floors[:] = (
        array("Q", [apply_event(CLOSED, PartitionEvent.COPY, 0)]) * PARTITIONS
    )
    now = bench.wall // 10**6 << 16

    def merge(value: bytes, age: int, expires: float) -> None:
        at = b"c\0k", key_hash(b"c\0k"), value, now - age, expires
        bench.segment.merge(*at, bench.now, bench.wall)

    merge(b"", 5, 0.0)
    merge(b"older", 6, NEVER)
    assert None is bench.segment.get_left(b"c\0k", key_hash(b"c\0k"), bench.now)
    merge(b"newer", 4, NEVER)
    merge(b"older", 5, NEVER)
    found = bench.segment.get_left(b"c\0k", key_hash(b"c\0k"), bench.now)
    assert b"newer" == found.value


# --- memory --------------------------------------------------------------------------


@pytest.mark.slow
@slow_in_python
def test_entries_that_are_read_outlast_unread_ones(make):
    bench = make()
    for number in range(5000):
        bench.put(b"c\0%d" % number, bytes(100))
        bench.get(b"c\0%d" % (number % 20))

    assert 20 == sum(bench.get(b"c\0%d" % hot) is not None for hot in range(20))
    assert None is bench.get(b"c\0%d" % 3000)
    assert bytes(100) == bench.get(b"c\0%d" % 4999)


def test_an_oversized_write_changes_nothing(bench):
    bench.put(b"c\0k", b"old")

    assert Code.TOO_LARGE == bench.put(b"c\0k", bytes(bench.layout.total))
    assert b"old" == bench.get(b"c\0k")


def test_memory_is_reserved_before_it_is_written(make):
    bench = make(reserved=False)

    assert Code.RESERVE + SMALL == bench.put(b"c\0k")
    words = memoryview(bench.memory)[:PAGE].cast("Q")
    for ring in (SMALL, MAIN):
        words[ring + Ring.ROOM] = words[ring + Ring.SIZE]
    assert Code.VERSION < bench.put(b"c\0k")


# --- killed writers and corruption ---------------------------------------------------


class Killed(BaseException):
    """The process ends here."""


@contextmanager
def killed_at(step: int) -> Iterator[list[int]]:
    """Stop whatever runs in the segment's own code at its line number *step*."""
    names = "accounts entries eviction history index policy rings scans segment"
    names += " sizing tags"
    files = {str(Path(segment.__file__).with_stem(name)) for name in names.split()}
    seen = [0]

    def trace(frame, event, _argument):
        if frame.f_code.co_filename not in files or frame.f_code.co_name == "leave":
            return None
        if event == "line":
            seen[0] += 1
            if seen[0] == step:
                raise Killed
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        yield seen
    finally:
        sys.settrace(before)


def do_much(bench: Bench, values: dict[bytes, list[bytes | None]]) -> None:
    """Overwrite, remove, load and evict; note in *values* what each key may have."""
    for number in (1, 2, 3):
        key, value = b"c\0%d" % number, b"new" * 200
        values[key] = [*values.get(key, [None]), value]
        bench.put(key, value)
        values[key] = [value]
    values[b"c\0%d" % 2].append(None)
    bench.put(b"c\0%d" % 2, None)
    values[b"c\0%d" % 2] = [None]
    lease = bench.take(b"c\0l")
    values[b"c\0l"] = [None, b"loaded"]
    bench.finish(lease, b"c\0l")
    values[b"c\0l"] = [b"loaded"]


@pytest.mark.parametrize("others", [0, pytest.param(3000, marks=pytest.mark.release)])
@pytest.mark.slow
@pytest.mark.timeout(1800)  # Minutes of CPU, which other long tests share.
def test_a_writer_killed_at_any_line_leaves_a_consistent_segment(others):
    """With as many others the segment is full, so each write evicts."""
    bench = Bench("pure")
    for number in range(others):
        bench.put(b"c\0%d" % (100 + number), bytes(100))
    for number in (1, 2, 3):
        bench.put(b"c\0%d" % number, b"old" * 100)
    whole, shared = bench.memory[:], bench.shared_memory[:]
    with killed_at(0) as lines:
        do_much(bench, {})
    for step in range(1, lines[0] + 1):
        bench.memory[:], bench.shared_memory[:] = whole, shared
        bench.segment = bench.enter("pure")
        values = {b"c\0%d" % number: [b"old" * 100] for number in (1, 2, 3)}
        with suppress(Killed), killed_at(step):
            do_much(bench, values)

        bench.segment = bench.enter("pure")
        for key, expected in values.items():
            assert bench.get(key) in {None, *expected}, (step, key)
        for number in range(20):
            assert Code.VERSION < bench.put(b"c\0n%d" % number, b"after")
            assert b"after" == bench.get(b"c\0n%d" % number)
        words = memoryview(bench.memory)[:PAGE].cast("Q")
        assert 0 == words[Words.COUNTERS + RESETS], (step, "emptied")
    assert lines[0] > 200


@pytest.mark.slow
@pytest.mark.release_unless(seed=[0])
@pytest.mark.parametrize("seed", range(1000 if os.environ.get("TESTS_LONG") else 10))
@slow_in_python
def test_corrupt_words_cause_no_error_and_no_wrong_value(make, seed):
    rng = random.Random(seed)
    bench = make()
    wanted = {}
    for number in range(2000):
        key = b"c\0%d" % number
        wanted[key] = b"%d" % number * 20
        bench.put(key, wanted[key])
    words = memoryview(bench.memory).cast("B")
    for _ in range(60):
        top = rng.choice([8 * 20, ROWS_AT + 80 * 256, bench.layout.total])
        at = rng.randrange(8 * Words.TURNS, top - 8)
        words[at : at + 8] = rng.choice([rng.randbytes(8), bytes(8), b"\xff" * 8])
        for _ in range(30):
            key = b"c\0%d" % rng.randrange(2000)
            assert bench.get(key) in {None, wanted[key]}
            lease = bench.take(key)
            if isinstance(lease, LoadLease) and lease.version:
                bench.finish(lease, key, wanted[key])
            bench.put(key, wanted[key])


# --- between hosts ----------------------------------------------------------------


def merged(bench, key, value, version, expires=float("inf")):
    at = key_hash(key), value, version, expires, bench.now, bench.wall
    return bench.segment.merge(key, *at)


def test_a_merge_keeps_the_greater_version_in_either_order(bench):
    version = bench.put(b"c\0k", b"here")
    assert Code.NOTHING == merged(bench, b"c\0k", b"older", version - 1)
    assert b"here" == bench.get(b"c\0k")
    assert version == merged(bench, b"c\0k", b"same", version)

    assert version + 5 == merged(bench, b"c\0k", b"newer", version + 5)
    assert (b"newer", version + 5) == bench.entry(b"c\0k")[:2]
    assert version + 5 < bench.put(b"c\0k", b"later")


@pytest.mark.slow
@pytest.mark.release_unless(how=["deleted", "expired"])
@pytest.mark.release_unless(make=["compiled"])
@pytest.mark.parametrize("how", ["deleted", "expired", "evicted"])
@slow_in_python
def test_a_merge_does_not_restore_a_deleted_key(bench, how):
    bench.put(b"c\0k", b"old")
    old = bench.entry(b"c\0k").version
    if how == "deleted":
        bench.put(b"c\0k", None)
    else:
        bench.put(b"c\0k", b"new", expires=bench.now + 1)
        bench.now += 2.0 if how == "expired" else 0.0
        for number in range(30_000 if how == "evicted" else 0):
            bench.put(b"c\0%d" % number, bytes(100))
    assert None is bench.get(b"c\0k")

    assert Code.NOTHING == merged(bench, b"c\0k", b"old", old)
    assert None is bench.get(b"c\0k")


def test_a_merge_does_not_restore_a_cleared_entry(bench):
    version = bench.put(b"c\0other")
    bench.shared.clear(b"c", version + 100)

    assert Code.NOTHING == merged(bench, b"c\0k", b"cleared", version)
    assert Code.VERSION < merged(bench, b"c\0k", b"new", version + 101)


def test_a_leaving_partition_is_readable_only_for_the_handover(bench):
    bench.put(b"c\0k")
    bench.shared.floors[partition(b"c\0k")] |= LEAVING_BIT
    assert None is bench.get(b"c\0k")
    assert Code.AWAY == bench.put(b"c\0k")
    assert b"value" == bench.segment.get_left(b"c\0k", key_hash(b"c\0k"), 100.0).value

    bench.shared.floors[partition(b"c\0k")] = CLOSED
    assert None is bench.segment.get_left(b"c\0k", key_hash(b"c\0k"), 100.0)
    slots = bench.layout.slots
    assert slots == bench.segment.sweep(0)
    bench.shared.floors[partition(b"c\0k")] = 0
    assert None is bench.get(b"c\0k")


def test_a_snapshot_has_each_live_entry_of_its_partitions_once(bench):
    keys = [b"c\0%d" % number for number in range(200)]
    for key in keys:
        bench.put(key, key)
    for key in keys[:50]:
        bench.get(key)
    bench.put(keys[0], None)
    wanted = {partition(key) for key in keys[:150]}
    found = []
    ranks = bytes(use >> RANK_SHIFT for use in Index(bench.memory).uses)
    for rank in (3, 2, 1, 0):
        slot = 0
        while slot < bench.layout.slots:
            selection = Selection(pack(wanted), bench.now, 500)
            slot, block, _, _ = bench.segment.read_snapshot(
                selection, slot, ranks, rank
            )
            assert len(block) <= 500
            found += [record[:4] for record in decode_block(block)]

    assert sorted(keys[1:150]) == sorted(key for key, *_ in found)
    assert set(keys[1:50]) == {key for key, *_ in found[:49]}
    assert all(bench.entry(key)[:2] == (value, v) for key, value, v, _ in found)


@pytest.mark.parametrize(("seconds", "value"), [(60.0, b"new"), (-0.001, b"old")])
def test_a_write_is_refused_after_its_deadline(bench, seconds, value):
    keys, outcomes = [b"c\0one", b"c\0two"], bytearray(1)
    for key in keys:
        bench.put(key, b"old")
    one, two = map(key_hash, keys)
    clock, deadline = (bench.now, bench.wall), monotonic() + seconds
    batch = keys[1:], [b"new"], [NEVER], outcomes

    code = bench.segment.write(keys[0], one, b"new", NEVER, *clock, ANY, deadline)
    bench.segment.write_many(two * SEGMENTS >> 64, 0, *batch, *clock, deadline)

    assert [value, value] == [*map(bench.get, keys)]
    assert (seconds < 0) == (code == Code.LATE) == (not outcomes[0])
