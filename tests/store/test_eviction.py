"""Eviction and accounting in a full segment, in Python and compiled."""

from __future__ import annotations

import itertools as it
import random

import pytest

from meshcache.clock import NEVER, version_at
from meshcache.codec.envelope import Envelope
from meshcache.hashing import PARTITIONS, key_hash
from meshcache.store.accounts import OTHER_NAME, sum_usage
from meshcache.store.blocks import Selection
from meshcache.store.counters import Counted
from meshcache.store.layout import CLOSED, MAIN, PAGE, Ring, Words
from meshcache.store.partitions import pack
from meshcache.store.scans import SCAN_ENTRIES
from meshcache.store.segment import ANY, Code
from tests.store.conftest import slow_in_python

TAG = 5 | 6 << 32
VALUE = bytes(400)
CAPACITY = 395
"""Entries with `VALUE` that fill the default segment."""


def keys(cache, count):
    return [b"%s\0%05d" % (cache, number) for number in range(count)]


def fill(bench, cache, count, value=VALUE, **options):
    written = keys(cache, count)
    for key in written:
        assert Code.VERSION < bench.put(key, value, **options)
    return written


def count_stored(bench, wanted):
    return sum(bench.get(key) is not None for key in wanted)


def header(bench):
    return memoryview(bench.memory)[:PAGE].cast("Q")


def counter(bench, which):
    return header(bench)[Words.COUNTERS + which]


def usage(bench):
    return sum_usage([header(bench)])


@pytest.mark.parametrize("how", ["expired", "cleared", "deleted", "overwritten", "tag"])
def test_dead_entries_are_reclaimed_before_older_live_ones(bench, how):
    oldest = fill(bench, b"oldest", 85)
    tagged = Envelope(VALUE, tags=(TAG,)).wrap()
    doomed = fill(bench, b"doomed", 270, tagged, expires=bench.now + 5)
    assert 270 == count_stored(bench, doomed)
    if how == "expired":
        bench.now += 6
    elif how == "cleared":
        bench.shared.clear(b"doomed", version_at(bench.wall))
    elif how == "tag":
        bench.shared.mark_tags([TAG], version_at(bench.wall))
    else:
        fill(bench, b"doomed", 270, None if how == "deleted" else b"")

    new = fill(bench, b"new", 210)

    assert 295 == count_stored(bench, oldest + new)
    assert 0 == counter(bench, Counted.UNEXPIRED)


@pytest.mark.parametrize("reads", [0, 3])
def test_unread_new_entries_displace_entries_that_are_no_longer_read(bench, reads):
    old = fill(bench, b"old", 2 * CAPACITY)
    count_stored(bench, old * reads)

    sessions = fill(bench, b"sessions", CAPACITY // 2)

    assert len(sessions) == count_stored(bench, sessions)


def run_skewed_traffic(bench, misses, seed=1):
    """Read popular keys and one-off keys; return the loads of popular ones."""
    rng, reloads = random.Random(seed), 0
    while misses:
        hot = rng.random() < 0.6
        key = b"c\0%d" % rng.randrange(CAPACITY * 3 // 4 if hot else 10**9)
        if bench.get(key) is None:
            bench.put(key, VALUE)
            misses -= 1
            reloads += hot
    return reloads


@slow_in_python
def test_keys_that_are_loaded_and_never_read_do_not_displace_popular_ones(bench):
    run_skewed_traffic(bench, 4 * CAPACITY)

    assert run_skewed_traffic(bench, 500, seed=2) < 75


@pytest.mark.parametrize("expected", [0, ANY], ids=["add", "set"])
@slow_in_python
def test_a_key_written_for_later_lasts_as_long_as_under_lru(bench, expected):
    run_skewed_traffic(bench, 4 * CAPACITY)
    if not expected:  # `add` and `incr` read the key first.
        assert 0 == count_stored(bench, keys(b"added", 10))
    added = fill(bench, b"added", 10, b"1", expected=expected)

    # With the popular keys, this touches more keys than the segment holds.
    run_skewed_traffic(bench, CAPACITY * 3 // 4, seed=2)

    assert 10 == count_stored(bench, added)


def test_one_write_relocates_a_bounded_number_of_entries(make):
    bench = make(4_000_000)
    live = fill(bench, b"live", 1200, bytes(200))
    fill(bench, b"cold", 60, bytes(4000))
    count_stored(bench, live * 3)
    moved = [0]
    for key in keys(b"new", 500):
        bench.put(key, VALUE)
        moved.append(counter(bench, Counted.REINSERTED))

    assert 100 < max(after - before for before, after in it.pairwise(moved)) <= 512
    assert 0.97 * len(live) < count_stored(bench, live)


@pytest.mark.parametrize("size", [2000, 120_000, 200_000])
@slow_in_python
def test_a_bulk_load_outlasts_large_entries_that_expire_at_once(make, size):
    """No maintenance runs, so the writes alone must find the dead entries."""
    bench = make(16_000_000)
    loaded = fill(bench, b"loaded", 7000, bytes(200))
    moved = [0]
    for key in keys(b"pages", 4_000_000 // size):
        bench.put(key, bytes(size), expires=bench.now + 1)
        bench.now += 1
        moved.append(counter(bench, Counted.REINSERTED))

    assert len(loaded) == count_stored(bench, loaded)
    assert 240 * max(b - a for a, b in it.pairwise(moved)) < 17 * size


def test_overwrites_need_no_survey_to_find_their_garbage(make):
    bench = make(4_000_000)
    for _ in range(100):
        fill(bench, b"large", 2, bytes(50_000))

    words = header(bench)
    assert words[MAIN + Ring.TAIL] > 2 * words[MAIN + Ring.SIZE]
    assert words[Words.SURVEY_CREDIT] >= 100 * 2 * 50_000


def test_one_sweep_step_removes_a_bounded_number_of_entries(bench):
    fill(bench, b"c", 600, b"")
    for partition in range(PARTITIONS):
        bench.shared.floors[partition] = CLOSED

    assert bench.segment.sweep(0) < bench.layout.slots
    assert 600 - SCAN_ENTRIES == counter(bench, Counted.ENTRIES)


def test_relocated_entries_are_not_sent_to_backups_again(bench):
    fill(bench, b"c", 100)
    head = header(bench)[MAIN + Ring.HEAD]

    assert head
    selection = Selection(pack(range(PARTITIONS)), bench.now, 999)
    assert (head, b"", 0, 0) == bench.segment.read_log(selection, MAIN, 0, head)


@pytest.mark.parametrize(("size", "count"), [(0, 2500), (400, 900), (60_000, 10)])
@slow_in_python
def test_locks_are_never_evicted(bench, size, count):
    """Tiny values fill the index first, and large ones bypass the small ring."""
    *held, handed_over = keys(b"meshcache.locks", 30)
    for key in held:
        bench.put(key, b"token")
    entry = b"token", version_at(bench.wall), NEVER
    bench.segment.merge(
        handed_over, key_hash(handed_over), *entry, bench.now, bench.wall
    )

    fill(bench, b"c", count, bytes(size))

    assert counter(bench, Counted.UNEXPIRED)
    assert 30 == count_stored(bench, [*held, handed_over])


def test_locks_beyond_the_limit_are_refused_until_some_expire(bench):
    wanted = keys(b"meshcache.locks", 300)
    codes = [bench.put(key, b"token", expires=bench.now + 5) for key in wanted]
    granted = codes.index(Code.TOO_LARGE)

    assert 100 < granted == count_stored(bench, wanted)
    assert Code.VERSION < bench.put(wanted[0], b"token", expires=bench.now + 50)
    bench.now += 6
    assert Code.VERSION < bench.put(wanted[-1], b"token")


@slow_in_python
@pytest.mark.release_unless(make=["compiled"])
def test_expired_locks_among_many_entries_never_keep_a_new_one_out(make):
    bench = make(16_000_000)
    fill(bench, b"rows", 20_000, b"")
    for number in range(1000):
        bench.now += 1
        key = b"meshcache.locks\0%4000d" % number
        assert Code.VERSION < bench.put(key, b"token", expires=bench.now + 40)


def test_overwriting_a_large_value_counts_no_eviction(bench):
    for value in (b"a", b"b", b"c"):
        (key,) = fill(bench, b"large", 1, value * 100_000)

    assert b"c" * 100_000 == bench.get(key)
    assert 0 == counter(bench, Counted.UNEXPIRED) == usage(bench)["large"].evictions


def test_accounts_match_what_can_be_read(bench):
    first = fill(bench, b"first", CAPACITY)
    calls = fill(bench, b"\x01variant-c|f", 100)
    fill(bench, b"\x01variant-c|f", 20)
    fill(bench, b"\x01variant-c|f", 10, None)
    fill(bench, b"expiring", 10, expires=bench.now + 1)
    bench.now += 2
    for _ in range(6):
        bench.segment.survey(bench.now)

    left = count_stored(bench, first)
    assert 90 == count_stored(bench, calls)
    assert {
        "first": (left, left * 440, CAPACITY - left, 0),
        "c|f": (90, 90 * 448, 0, 0),
        "expiring": (0, 0, 0, 10),
    } == usage(bench)


def test_names_beyond_the_table_share_a_row_until_one_is_free(bench):
    names = [b"cache%d" % number for number in range(100)]
    for name in names:
        fill(bench, name, 1)

    assert len(usage(bench)) < bench.layout.account_rows
    assert 100 == sum(each.entries for each in usage(bench).values())
    assert 50 < usage(bench)[OTHER_NAME].entries
    for name in names:
        fill(bench, name, 1, None)
    fill(bench, b"later", 1)
    assert ["later"] == list(usage(bench))
