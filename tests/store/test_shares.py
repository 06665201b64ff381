"""One cache cannot flush another, in Python and compiled."""

from __future__ import annotations

import logging

import pytest

from meshcache import Cache, ConfigError
from meshcache.clock import monotonic
from meshcache.host.pressure import warn_if_too_small
from meshcache.host.resize import rank_keys
from meshcache.host.stores import open_private_store
from meshcache.store import reserves
from meshcache.store.accounts import hash_cache
from meshcache.store.counters import Counted
from meshcache.store.entries import Entries
from meshcache.store.layout import RESERVATIONS, SharedHeader
from meshcache.store.reserves import declare_reservation, renew_reservations
from meshcache.testing import isolated
from tests.host.test_stores import opened, write
from tests.store.conftest import slow_in_python
from tests.store.test_eviction import CAPACITY, count_stored, counter, fill, usage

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


def test_reservations_together_get_at_most_half_of_the_memory(bench):
    reserve(bench, b"a", 0.9)
    reserve(bench, b"b", 1000, row=1)
    kept = fill(bench, b"a", 200) + fill(bench, b"b", 200)

    newest = crawl(bench)

    assert 0.4 * CAPACITY < count_stored(bench, kept) < 0.6 * CAPACITY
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


def test_a_value_that_needs_the_whole_ring_is_still_stored(bench):
    reserve(bench, b"sessions", 0.5)
    fill(bench, b"sessions", 200)

    assert 1 == count_stored(bench, fill(bench, b"pages", 1, bytes(120_000)))


@slow_in_python
def test_tiny_entries_that_fill_the_index_spare_a_small_cache(bench):
    sessions = fill(bench, b"sessions", 20)

    fill(bench, b"flags", 4000, b"")

    assert 500 < counter(bench, Counted.CONFLICTS)
    assert 20 == count_stored(bench, sessions)


def test_a_resize_copies_a_small_cache_first(bench):
    sessions = fill(bench, b"sessions", 20)
    crawl(bench)

    assert set(sessions) == set([*rank_keys(Entries(bench.shared, bench.memory))][:20])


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
