"""Stores with more than four segments, and readers beside a compacting writer."""

from __future__ import annotations

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

import meshcache
from meshcache import native
from meshcache.clock import monotonic, time_ns
from meshcache.host import memory
from meshcache.host.resize import resize_if_needed
from meshcache.host.stores import open_store, remove_superseded_store
from meshcache.store.layout import Layout, Words, count_segments
from meshcache.store.listing import list_keys
from meshcache.store.maintenance import retire_dead
from tests.host.test_stores import KEYS, another, done, opened, read, write, write_many

MB = 10**6


@pytest.fixture
def path(tmp_path):
    return tmp_path / "user" / "cluster"


@pytest.mark.parametrize(
    ("size", "largest", "count"),
    [(64, 8, 4), (64, 1, 4), (640, 80, 4), (640, 60, 8), (640, 8, 16), (32_000, 8, 32)],
)
def test_the_segment_count_grows_while_the_largest_value_fits(size, largest, count):
    assert count == count_segments(size * MB, largest * MB)
    assert largest * MB < 0.95 * Layout.for_bytes(size * MB, count).main_bytes


@pytest.mark.slow
def test_sixteen_segments_are_shared_listed_and_resized(path):
    place = opened(open_store(path, 12 * MB, segments=16))
    store = place.store
    done(write_many(place))
    with another(path, "write(place, b'd\\x00k', read(place, b'c\\x007'))"):
        assert b"new" == read(place, b"d\0k")
    store.shared.processes[1] = 2 * MB
    resize_if_needed(place)

    cursor, listed = done(list_keys(store, b"c", 0, monotonic()))
    while cursor:
        cursor, more = done(list_keys(store, b"c", cursor, monotonic()))
        listed += more
    assert sorted(KEYS) == sorted(listed)
    assert {b"new"} == {read(place, key) for key in KEYS}
    assert 16 == len({header[Words.LOCK] for header in store.headers})
    place.leave()


def test_a_node_sizes_its_segments_by_its_settings(tmp_path):
    sizes = {"max_bytes": "256MB", "max_value_bytes": "1MB"}
    with meshcache.Node(runtime_dir=str(tmp_path), linger=0, **sizes) as node:
        cache = node.cache("c")
        cache.set_many({key: key for key in range(50)})
        for key in range(50, 100):
            cache.set(key, key)

        assert 8 == len(cache.region.bind().store.segments)
        assert {key: key for key in range(100)} == cache.get_many(range(100))


def test_accounts_follow_a_clear_without_further_writes(path):
    place = opened(open_store(path, 2 * MB))
    for number in range(1500):
        write(place, b"c\0%d" % number, b"v")
    write(place, b"kept\0k", b"v")
    done(place.store.clear(b"c", time_ns()))

    retire_dead(place.store, monotonic() + 1)

    assert {"kept": (1, 40, 0, 0)} == place.store.usage()
    place.leave()


def test_a_discard_counts_only_the_entries_of_the_application(path, caplog):
    place = opened(open_store(path, 2 * MB, linger=60))
    for cache in (b"kept", b"cleared", b"kept (migration)", b"meshcache.identities"):
        for number in range(14):
            write(place, b"%s\0%d" % (cache, number), b"v")
    done(place.store.clear(b"cleared", time_ns()))
    retire_dead(place.store, monotonic() + 1)
    place.leave()

    remove_superseded_store(place.path, "a test")

    assert "Discarded about 14 entries" in caplog.text


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs a tmpfs")
@pytest.mark.parametrize("segment", [native.segment, lambda: None], ids=["C", "Python"])
def test_a_store_that_cannot_grow_reads_only_reserved_memory(monkeypatch, segment):
    """Any other read takes a page, or raises SIGBUS if the file system is full."""
    monkeypatch.setattr(native, "segment", segment)
    with TemporaryDirectory(dir="/dev/shm") as folder:
        place = opened(open_store(Path(folder, "user", "cluster"), 16 * MB))

        def fill(numbers):
            for number in numbers:
                write(place, b"c\0%d" % number, b"x" * (5000 + 7 * number))
            return sum(file.stat().st_blocks for file in place.path.glob("[0-9]"))

        reserved = fill(range(500))
        monkeypatch.setattr(memory, "read_free_memory", lambda _: 0)
        taken = fill(range(500, 1500))
        place.leave()

    assert 0 < reserved == taken


def test_a_large_store_reserves_memory_in_small_steps(path):
    place = opened(open_store(path, 512 * MB))

    write(place, b"c\0large", bytes(3 * MB))

    assert bytes(3 * MB) == read(place, b"c\0large")
    assert place.store.stats(1)["reserved"] < 5 * MB
    place.leave()


CHURN = """
import threading
def churn():
    for number in range(60_000):
        write(place, b'churn\\x00%d' % (number % 600), bytes(500))
    write(place, b'c\\x00done', b'1')
threading.Thread(target=churn).start()
"""


@pytest.mark.slow
def test_a_reader_never_misses_an_entry_that_is_being_relocated(path):
    place = opened(open_store(path, 2 * MB))
    for key in KEYS:
        write(place, key, key * 100)
    with another(path, CHURN):
        while not read(place, b"c\0done"):
            assert [key * 100 for key in KEYS] == [read(place, key) for key in KEYS]

    assert 1000 < place.store.stats(1)["reinserted"]
    place.leave()
