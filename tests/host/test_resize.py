"""Resizing a store while its processes use it."""

from __future__ import annotations

import random
import sys
import time
from array import array
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

from meshcache.clock import monotonic, time_ns
from meshcache.hashing import PARTITIONS, key_hash, partition_of
from meshcache.host.resize import resize_if_needed
from meshcache.host.stores import open_store
from meshcache.store.changes import DONE, Clock, apply_write
from meshcache.store.layout import SharedHeader, Words
from meshcache.store.partitions import STATE_BITS, State
from meshcache.store.segment import Code, look_in_segment
from meshcache.wire.messages import Change, Verb, When
from tests.host.test_stores import SIZE, another, opened, read, write

GROW = """
resize_if_needed(place)
assert read(place, b'c\\x001') == b'value of c\\x001'
write(place, b'c\\x00new', b'theirs')
"""
RESIZE_OFTEN = """
for factor in (30, 17, 40, 20, 25):
    place.store.shared.processes[4 * (place.store.me & 0xFFFF) + 1] = factor * SIZE
    resize_if_needed(place)
"""
KEYS = [b"c\0%d" % number for number in range(300)]


@pytest.fixture
def path(tmp_path):
    return tmp_path / "user" / "cluster"


def size_of(place):
    return place.store.shared.words[SharedHeader.BYTES]


@pytest.mark.slow
def test_the_largest_max_bytes_of_live_processes_applies_without_loss(path):
    place = opened(open_store(path, SIZE))
    for key in KEYS:
        write(place, key, b"value of " + key)
    with another(
        path,
        GROW,
        size=4 * SIZE,
    ):
        assert 4 * SIZE == size_of(place)
        assert [None] * 300 == [read(place, key) for key in KEYS]
        assert Code.VERSION < write(place, b"c\0mine", b"ours")
        place.store.follow_resizes()
        assert [b"value of " + key for key in KEYS] == [
            read(place, key) for key in KEYS
        ]
        assert (b"theirs", b"ours") == (read(place, b"c\0new"), read(place, b"c\0mine"))
        resize_if_needed(place)
        assert 4 * SIZE == size_of(place)
    resize_if_needed(place)

    assert SIZE == size_of(place)
    assert [b"value of " + key for key in KEYS] == [read(place, key) for key in KEYS]
    place.leave()


def test_a_load_in_progress_during_a_resize_restarts_and_is_not_stored(path):
    place = opened(open_store(path, SIZE))
    store = place.store
    segment = store.segments[0]
    key, hashed = b"c\0k", 5
    asked = key, hashed, 1.0, time_ns(), 9.0, store.me
    lease = segment.take(*asked)
    store.shared.processes[1] = 2 * SIZE
    resize_if_needed(place)

    again = store.segments[0].take(*asked)
    assert again.version > lease.version
    assert not segment.enter()
    late = lease, key, hashed, b"late", 9.0, 1.0, time_ns(), None
    assert Code.NOTHING == store.segments[0].finish(*late)
    place.leave()


@pytest.mark.slow
def test_a_conditional_write_finds_its_entry_after_a_sibling_has_resized(path):
    place, key = opened(open_store(path, SIZE)), KEYS[0]
    write(place, key, b"holder")
    release = Change(key, b"holder", 0, when=When.SAME)

    with another(path, "resize_if_needed(place)", size=2 * SIZE):
        clock = Clock(1.0, time_ns())
        steps = apply_write(place.store, Verb.DELETE, release, key_hash(key), clock)
        with pytest.raises(StopIteration) as end:
            [next(steps) for _ in range(1000)]

    assert end.value.value == DONE
    place.leave()


@pytest.mark.parametrize("state", [*State][1:], ids=lambda state: state.name)
def test_a_resize_keeps_the_entries_and_versions_of_each_state(path, state):
    place = opened(open_store(path, SIZE))
    store = place.store
    for key in KEYS:
        write(place, key, b"kept")
    store.shared.floors[:] = array("Q", [STATE_BITS[state]]) * PARTITIONS
    before = [store.get_any_state(key, 0) for key in KEYS]
    store.shared.processes[1] = 2 * SIZE
    resize_if_needed(place)

    assert (2 * SIZE, state) == (size_of(place), store.shared.get_state(0))
    assert None not in before
    assert before == [store.get_any_state(key, 0) for key in KEYS]
    place.leave()


@pytest.mark.parametrize("factor", [0.8, 1.5])
def test_a_scan_that_a_resize_interrupts_misses_no_key(path, factor):
    place = opened(open_store(path, 2 * SIZE))
    for key in KEYS:
        write(place, key, b"kept")
    cursor, found = place.store.walk(0, b"\xff" * (PARTITIONS // 8), 0, 700)
    place.store.shared.processes[1] = int(2 * SIZE * factor)
    resize_if_needed(place)
    while cursor:
        cursor, more = place.store.walk(cursor, b"\xff" * (PARTITIONS // 8), 0, 1500)
        found += more

    assert {*KEYS} == {entry[0] for entry in found}
    place.leave()


def test_a_smaller_store_keeps_the_best_entries_and_counts_the_others(path, caplog):
    place = opened(open_store(path, 4 * SIZE))
    small, pages = KEYS[:100], [b"pages\0%d" % number for number in range(1000)]
    for key in (*small, *pages):
        write(place, key, b"small" if key in small else bytes(3000))
    for key in pages[::20]:
        read(place, key)
    for segment in place.store.segments:
        segment.survey(monotonic())
    place.store.shared.processes[1] = SIZE
    resize_if_needed(place)

    assert None not in [read(place, key) for key in small + pages[::20]]
    (warning,) = caplog.records
    assert 500 < warning.args[0] == [read(place, key) for key in pages].count(None)
    place.leave()


def test_a_smaller_store_keeps_its_own_entries_before_backups(path):
    place = opened(open_store(path, 4 * SIZE))
    store, keys = place.store, [b"pages\0%d" % number for number in range(1000)]
    own = [key for key in keys if partition_of(key_hash(key)) % 4 == 0]
    for key in keys:
        write(place, key, bytes(3000))
    for partition in range(PARTITIONS):
        store.shared.floors[partition] = STATE_BITS[State.BACKUP] * bool(partition % 4)
    for key in {*keys} - {*own}:  # As when their owner asks which of them are missing.
        assert store.get_any_state(key, 0) is not None
    store.shared.processes[1] = SIZE
    resize_if_needed(place)

    assert (SIZE, 0) == (size_of(place), [read(place, key) for key in own].count(None))
    place.leave()


def test_a_worker_that_stops_leaves_the_resize_to_a_sibling(path, caplog):
    place = opened(open_store(path, SIZE))
    for key in KEYS:
        write(place, key, b"kept")
    files, first = sorted(place.path.iterdir()), place.store.headers[0]
    place.store.shared.processes[1] = 2 * SIZE
    resize_if_needed(place, lambda: place.store.headers[0] is not first)
    assert (SIZE, files) == (size_of(place), sorted(place.path.iterdir()))

    resize_if_needed(place)

    assert (2 * SIZE, {b"kept"}) == (size_of(place), {read(place, k) for k in KEYS})
    assert [] == caplog.messages
    place.leave()


def test_a_store_does_not_shrink_below_its_held_locks(path, caplog):
    place = opened(open_store(path, 20 * SIZE))
    locks = [b"meshcache.locks\0%1000d" % number for number in range(1500)]
    for key in locks:
        write(place, key, b"token")
    place.store.shared.processes[1] = SIZE
    resize_if_needed(place)

    assert (20 * SIZE, {b"token"}) == (size_of(place), {read(place, k) for k in locks})
    assert "the held locks do not fit" in caplog.text
    place.leave()


def test_a_resize_without_memory_keeps_the_store_and_warns(path, monkeypatch, caplog):
    place = opened(open_store(path, SIZE))
    for key in KEYS:
        write(place, key, b"kept")
    files = sorted(place.path.iterdir())
    with monkeypatch.context() as patch:
        patch.setattr("meshcache.host.files._is_on_disk", lambda _fd: False)
        patch.setattr("meshcache.host.files.read_free_memory", lambda _folder: 0)
        place.store.shared.processes[1] = 2 * SIZE
        resize_if_needed(place)
        resize_if_needed(place)

    assert (SIZE, files) == (size_of(place), sorted(place.path.iterdir()))
    assert {b"kept"} == {read(place, key) for key in KEYS}
    assert 1 == caplog.text.count("needs free memory for up to a quarter")
    place.leave()


@pytest.mark.slow
@pytest.mark.processes
def test_writes_go_on_and_are_kept_while_a_sibling_resizes_again_and_again(path):
    place, rng = opened(open_store(path, 16 * SIZE)), random.Random(1)
    keys = [b"c\0%d" % number for number in range(30_000)]
    stored = dict.fromkeys(keys, b"first")
    for key in keys:
        write(place, key, b"first")
    has_ended = Event()

    def resize_in_sibling():
        try:
            with another(path, RESIZE_OFTEN, size=17 * SIZE):
                pass
        finally:
            has_ended.set()

    with ThreadPoolExecutor(1) as pool:
        resizing = pool.submit(resize_in_sibling)
        while not has_ended.is_set():
            key = rng.choice(keys)
            stored[key] = rng.choice([None, rng.randbytes(rng.randrange(100))])
            assert Code.VERSION < write(place, key, stored[key])
        resizing.result()
    place.store.follow_resizes()

    assert size_of(place) == 25 * SIZE
    assert stored == {key: read(place, key) for key in keys}
    place.leave()


@pytest.mark.slow
@pytest.mark.processes
def test_a_resize_goes_on_only_when_a_sibling_has_let_go_of_the_old_segment(path):
    place = opened(open_store(path, SIZE))
    for key in KEYS:
        write(place, key, b"kept")

    def resize_in_sibling():
        with another(path, "resize_if_needed(place)", size=2 * SIZE):
            pass

    def count_moved():
        return sum(header[Words.MOVED] for header in place.store.headers)

    with ThreadPoolExecutor(1) as pool:
        resizing, most = pool.submit(resize_in_sibling), 0
        while not resizing.done():
            if count_moved():
                time.sleep(0.2)
                most = max(most, count_moved())
                place.store.follow_resizes()
        resizing.result()
    place.store.follow_resizes()

    assert (1, 2 * SIZE) == (most, size_of(place))
    assert {b"kept"} == {read(place, key) for key in KEYS}
    place.leave()


def test_a_lingering_store_is_not_resized_before_it_is_reopened(path):
    place = opened(open_store(path, SIZE, linger=60))
    write(place, KEYS[0], b"kept")
    place.store.shared.words[SharedHeader.OPENED] = 1
    place.leave()
    place = open_store(path, SIZE)
    place.store.shared.processes[1] = 2 * SIZE
    resize_if_needed(place)
    opened(place)
    resize_if_needed(place)

    assert (size_of(place), read(place, KEYS[0])) == (2 * SIZE, b"kept")
    place.leave()


@pytest.mark.slow
def test_no_moment_of_a_resize_makes_a_stored_key_look_absent(path):
    place = opened(open_store(path, SIZE))
    store, keys, absent = place.store, KEYS[:40], set()
    for key in keys:
        write(place, key, b"kept")

    def read_at_each_line(frame, _event, _argument):
        if frame.f_code.co_name != "finish":
            return None
        for key in keys:
            found = look_in_segment(store.segments, store.shared, key, key_hash(key), 0)
            absent.update([key] * (found is None))
        return read_at_each_line

    store.shared.processes[1], tracer = 2 * SIZE, sys.gettrace()
    sys.settrace(read_at_each_line)
    try:
        resize_if_needed(place)
    finally:
        sys.settrace(tracer)

    assert (2 * SIZE, set()) == (size_of(place), absent)
    place.leave()
