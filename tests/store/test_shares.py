"""One cache cannot flush another, in Python and compiled."""

from __future__ import annotations

import logging
from itertools import islice

import pytest

from meshcache import Cache, ConfigError, ValueTooLarge
from meshcache.clock import monotonic
from meshcache.hashing import key_hash
from meshcache.host.pressure import warn_if_reserved_evicted, warn_if_too_small
from meshcache.host.stores import open_private_store
from meshcache.store import reserves
from meshcache.store.accounts import hash_cache
from meshcache.store.counters import Counted
from meshcache.store.index import Index
from meshcache.store.layout import MAIN, RESERVATIONS, Ring, SharedHeader
from meshcache.store.reserves import declare_reservation, renew_reservations
from meshcache.store.segment import Code
from meshcache.testing import isolated
from tests.host.test_stores import opened, write
from tests.store.conftest import slow_in_python
from tests.store.test_eviction import (
    CAPACITY,
    count_stored,
    counter,
    fill,
    header,
    usage,
)

PAGE = bytes(4000)
SIXTEENTH = CAPACITY // 16
SEGMENT_BYTES = 190_000


@pytest.fixture(autouse=True)
def no_reservations(monkeypatch):
    monkeypatch.setattr(reserves, "_declared", {})


def reserve(bench, cache, share, row=0):
    at = SharedHeader.RESERVATIONS + 3 * row
    bench.shared.words[at] = hash_cache(cache)
    bench.shared.words[at + 1] = int(4 * SEGMENT_BYTES * share)


def crawl(bench, pages=200, cache=b"pages"):
    """Write several times the segment's size, and return the newest keys."""
    return fill(bench, cache, pages, PAGE)[-5:]


def test_a_small_cache_keeps_its_entries_while_a_large_one_turns_over(bench):
    sessions = fill(bench, b"sessions", 20)
    bench.now += 86_400

    newest = crawl(bench)

    assert 25 == count_stored(bench, sessions + newest)
    assert 0 == usage(bench)["sessions"].evictions


def test_a_cache_over_its_share_shrinks_to_that_share(bench):
    sessions = fill(bench, b"sessions", 100)

    crawl(bench)

    assert SIXTEENTH <= count_stored(bench, sessions) <= SIXTEENTH + 5


def test_the_functions_of_a_cache_have_one_share_together(bench):
    results = [key for name in b"abcd" for key in fill(bench, b"c|%c" % name, 20)]

    crawl(bench)

    assert SIXTEENTH - 4 <= count_stored(bench, results) <= SIXTEENTH + 5


@pytest.mark.parametrize("is_reserved", [False, True])
def test_a_large_cache_that_is_no_longer_written_loses_its_share(bench, is_reserved):
    reserve(bench, b"old", 0.01 * is_reserved)
    old = fill(bench, b"old", 100)
    bench.now += 1801

    crawl(bench)

    assert is_reserved == bool(count_stored(bench, old))


def test_a_reservation_covers_a_cache_and_its_functions(bench):
    reserve(bench, b"sessions", 0.4)
    sessions = fill(bench, b"sessions", 80) + fill(bench, b"sessions|load", 80)

    newest = crawl(bench)

    assert 165 == count_stored(bench, sessions + newest)


def test_other_caches_use_what_a_reservation_does_not(bench):
    reserve(bench, b"sessions", 0.5)
    fill(bench, b"sessions", 1)

    assert CAPACITY - 20 < count_stored(bench, fill(bench, b"pages", 600))


def test_reservations_together_get_about_half_of_the_memory(bench):
    reserve(bench, b"a", 0.9)
    reserve(bench, b"b", 1000, row=1)
    kept = fill(bench, b"a", 200) + fill(bench, b"b", 200)

    newest = crawl(bench)

    assert 0.4 * CAPACITY < count_stored(bench, kept) < 0.65 * CAPACITY
    assert 5 == count_stored(bench, newest)


@slow_in_python
def test_many_small_caches_leave_most_of_the_memory_to_a_busy_one(make):
    bench = make(4_000_000)
    sessions = fill(bench, b"sessions", 10)
    small = [key for name in range(16) for key in fill(bench, b"c%d" % name, 70)]

    crawl(bench, 400)

    assert 10 == count_stored(bench, sessions)
    assert 100 < count_stored(bench, small) < len(small) // 3


def test_a_long_run_of_kept_entries_outlasts_the_budget_of_a_write(make):
    bench = make(4_000_000)
    reserve(bench, b"counters", 1)
    counters = fill(bench, b"counters", 1500, b"1")

    crawl(bench, 300)

    assert 1500 == count_stored(bench, counters)


@pytest.mark.parametrize(("cache", "is_stored"), [(b"pages", 0), (b"sessions", 1)])
def test_a_value_that_needs_the_whole_ring_displaces_only_its_own_reservation(
    bench, cache, is_stored
):
    reserve(bench, b"sessions", 0.5)
    others = fill(bench, b"sessions", 180) + fill(bench, b"others", 50)

    code = bench.put(cache + b"\0large", bytes(120_000))

    assert (
        is_stored == (code > Code.VERSION) == count_stored(bench, [cache + b"\0large"])
    )
    assert is_stored == (count_stored(bench, others) < 230)
    assert is_stored == bool(counter(bench, Counted.RESERVED))


def test_a_value_that_needs_the_whole_ring_displaces_expired_reserved_entries(bench):
    reserve(bench, b"sessions", 0.5)
    fill(bench, b"sessions", 180, expires=bench.now + 1)
    fill(bench, b"others", 20)
    bench.now += 2

    assert 1 == count_stored(bench, fill(bench, b"pages", 1, bytes(120_000)))


@slow_in_python
@pytest.mark.release_unless(make=["compiled"])
def test_expired_entries_do_not_count_against_a_reservation(make):
    bench = make(16_000_000)
    reserve(bench, b"sessions", 2.4)
    sessions = fill(bench, b"sessions", 1120)
    for turn in range(600):
        bench.now += 1
        bench.put(b"pages\0%d" % turn, bytes(20_000))
        for number in range(20):
            key = b"sessions\0%d.%d" % (turn, number)
            bench.put(key, bytes(400), expires=bench.now + 1)

    assert (1120, 0) == (
        count_stored(bench, sessions),
        counter(bench, Counted.RESERVED),
    )


def test_a_cache_over_its_reservation_shrinks_to_it_and_counts_its_losses(bench):
    reserve(bench, b"sessions", 0.2)
    sessions = fill(bench, b"sessions", 200)

    crawl(bench)

    assert 0.2 * CAPACITY < (left := count_stored(bench, sessions)) < 0.3 * CAPACITY
    assert 200 - left == counter(bench, Counted.RESERVED)


def test_a_reservation_comes_first_if_the_rings_cannot_grow(make):
    bench = make(4_000_000)
    reserve(bench, b"sessions", 2)
    header(bench)[MAIN + Ring.SIZE] = header(bench)[MAIN + Ring.ROOM] = 400_000
    sessions = fill(bench, b"sessions", 650)

    newest = crawl(bench, 400)

    assert 655 == count_stored(bench, sessions + newest)


@pytest.mark.parametrize("is_declared_late", [False, True])
def test_a_reservation_holds_when_other_names_have_taken_all_accounts(
    bench, is_declared_late
):
    for tenant in range(100):
        fill(bench, b"tenant%d" % tenant, 1, b"")
    sessions = fill(bench, b"sessions", 100 * is_declared_late)
    reserve(bench, b"sessions", 0.4)
    sessions += fill(bench, b"sessions", 1 if is_declared_late else 100)

    crawl(bench)

    assert len(sessions) == count_stored(bench, sessions)
    assert 100 == usage(bench)["sessions"].entries


def list_keys_of_one_set(bench, cache, count):
    index = Index(bench.memory)
    named = (b"%s\0%d" % (cache, number) for number in range(10**6))
    found = (key for key in named if not index.find_set(key_hash(key), index.most))
    return [*islice(found, count)]


def test_a_full_set_of_the_index_gives_up_a_share_before_a_reservation(bench):
    reserve(bench, b"sessions", 0.4)
    sessions = list_keys_of_one_set(bench, b"sessions", 16)
    small, page = list_keys_of_one_set(bench, b"small", 2)
    for key in (*sessions[:15], small):
        bench.put(key)
    bench.segment.survey(bench.now)
    bench.get(small)

    bench.put(sessions[15])
    assert (16, 0) == (count_stored(bench, sessions), count_stored(bench, [small]))
    assert 0 == counter(bench, Counted.RESERVED)

    bench.put(page)  # A key that could never be stored would give wrong answers.
    assert (15, 1) == (count_stored(bench, sessions), count_stored(bench, [page]))
    assert 1 == counter(bench, Counted.RESERVED)


@slow_in_python
def test_the_index_stays_roomy_for_reserved_entries_beside_large_pages(make):
    bench = make(16_000_000)
    reserve(bench, b"sessions", 9)
    fill(bench, b"pages", 600, bytes(20_000))
    index = Index(bench.memory)
    assert 8 * index.count_sets() <= index.most

    fill(bench, b"sessions", 3000, bytes(100))

    assert 3000 / index.count_sets() < 2


@slow_in_python
def test_tiny_entries_that_fill_the_index_spare_a_small_cache(bench):
    sessions = fill(bench, b"sessions", 20)

    fill(bench, b"flags", 4000, b"")

    assert 500 < counter(bench, Counted.CONFLICTS)
    assert 20 == count_stored(bench, sessions)


# --- reservations -------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(("size", "kept"), [("1MB", True), (None, False)])
def test_the_reserve_option_keeps_a_cache_that_is_over_the_default_share(size, kept):
    with isolated(max_bytes="4MB"):
        sessions, pages = Cache("sessions", reserve=size), Cache("pages")
        sessions.set_many(dict.fromkeys(range(600), bytes(1000)))

        pages.set_many(dict.fromkeys(range(400), bytes(20_000)))

        assert kept == (len(sessions.get_many(range(600))) == 600)


@pytest.mark.parametrize("size", [-1, 2**63, True, "much", "10%", [1]])
def test_an_invalid_reservation_is_rejected(size):
    with pytest.raises(ConfigError, match="reserve="):
        Cache("sessions", reserve=size)


def test_the_largest_reservation_applies_until_no_process_renews_it():
    store = open_private_store(2_000_000).store

    def run_process(size, now):
        reserves._declared.clear()
        if size is not None:
            declare_reservation("sessions", size)
        renew_reservations(store, now)
        return store.shared.words[SharedHeader.RESERVATIONS + 1]

    assert [5, 9, 9] == [run_process(size, 100) for size in (5, 9, 5)]
    assert [9, 9, 5] == [run_process(9, 150), run_process(5, 200), run_process(5, 211)]
    assert [5, 0] == [run_process(None, 3800), run_process(None, 3900)]


def test_reservations_beyond_the_table_are_reported(caplog):
    store = open_private_store(2_000_000).store
    for number in range(RESERVATIONS + 1):
        declare_reservation(f"c{number}", 1)

    renew_reservations(store, 1)

    assert ["'c64'" in message for message in caplog.messages] == [True]
    assert all(store.shared.words[SharedHeader.RESERVATIONS :][: 3 * RESERVATIONS])


# --- the warning --------------------------------------------------------------------


def test_a_store_that_evicts_much_warns_once_a_day_with_the_remedy(caplog):
    handle = opened(open_private_store(2_000_000))
    caplog.set_level(logging.WARNING)

    def count_warnings(pages, now):
        for number in range(pages):
            write(handle, b"pages\0%d-%d" % (now, number), PAGE)
        warn_if_too_small(handle.store, now)
        return len(caplog.messages)

    assert 0 == count_warnings(150, now=1)
    assert 1 == count_warnings(300, now=2)
    assert 1 == count_warnings(300, now=80_000)
    assert 1 == count_warnings(5, now=90_000)  # A trickle is no shortage.
    assert 2 == count_warnings(100, now=90_001)
    for text in ("'pages'", "max_bytes (now 2MB)", "reserve="):
        assert text in caplog.messages[0]


def test_evicting_reserved_entries_warns_once_an_hour_with_the_remedy(caplog):
    handle = opened(open_private_store(2_000_000))
    declare_reservation("sessions", 200_000)
    renew_reservations(handle.store, 1)

    def count_warnings(cache, entries, now):
        for number in range(entries):
            write(handle, b"%s\0%d-%d" % (cache, now, number), PAGE)
        warn_if_reserved_evicted(handle.store, now)
        return len(caplog.messages)

    assert 0 == count_warnings(b"sessions", 20, 1) + count_warnings(b"pages", 500, 2)
    assert [1, 1] == [count_warnings(b"sessions", 300, now) for now in (3, 3000)]
    assert [2, 2] == [count_warnings(b"sessions", 0, now) for now in (4000, 9000)]
    counted = sum(record.args[0] for record in caplog.records)
    assert counted == handle.store.usage()["sessions"].evictions
    assert counted == handle.store.stats(1)["evicted_reserved"]
    for text in ("'sessions'", "max_bytes (now 2MB)", "reserve="):
        assert text in caplog.messages[0]


@pytest.mark.slow
def test_a_lock_that_finds_no_room_is_refused_with_advice_about_locks():
    with isolated(max_bytes="2MB"):
        locks = (Cache("jobs").lock(f"{number:200}") for number in range(1000))
        with pytest.raises(ValueTooLarge, match="release locks sooner"):
            [lock.acquire(blocking=False) for lock in locks]


def test_many_variants_of_one_call_do_not_make_an_empty_store_full(make_node, caplog):
    node = make_node(directory=False)
    cache = node.cache("prices")
    store = cache.region.bind().store
    warn_if_too_small(store, monotonic())
    for variant in range(40):
        other = node.cache("prices")
        other.region.prefix = b"\x01%08dprices\0" % variant
        other.region.id = f"variant {variant}"
        other.get_or_load("call", int)
    warn_if_too_small(store, monotonic())

    assert store.usage()["prices"].evictions >= 20
    assert [] == caplog.messages
