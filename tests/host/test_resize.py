"""Resizing a store while its processes use it."""

from __future__ import annotations

import sys

import pytest

from meshcache.clock import time_ns
from meshcache.hashing import key_hash
from meshcache.host.resize import resize_if_needed
from meshcache.host.stores import open_store
from meshcache.store.changes import DONE, Clock, apply_write
from meshcache.store.layout import CLOSED, SharedHeader
from meshcache.store.partitions import PartitionEvent, State, apply_event, state_of
from meshcache.store.segment import Code, look_in_segment
from meshcache.wire.messages import Change, Verb, When
from tests.host.test_stores import SIZE, another, opened, read, write

GROW = """
resize_if_needed(place)
assert read(place, b'c\\x001') == b'value of c\\x001'
write(place, b'c\\x00new', b'theirs')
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


def test_replicas_that_a_resize_drops_do_not_count_as_complete(path):
    place = opened(open_store(path, SIZE))
    floors = place.store.shared.floors
    floors[0] = apply_event(CLOSED, PartitionEvent.COPY, 0)
    floors[-1] = apply_event(CLOSED, PartitionEvent.PRECOPY, 0)
    place.store.shared.processes[1] = 2 * SIZE
    resize_if_needed(place)

    states = [state_of(floors[partition]) for partition in (0, 1, -1)]
    assert states == [State.AWAY, State.HELD, State.AWAY]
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


def test_no_moment_of_a_resize_makes_a_stored_key_look_absent(path):
    place = opened(open_store(path, SIZE))
    store, keys, absent = place.store, KEYS[:40], set()
    for key in keys:
        write(place, key, b"kept")

    def read_at_each_line(frame, _event, _argument):
        if frame.f_code.co_name != "move":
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
