"""Tag invalidations stay exact after the table of recent ones has dropped them."""

from __future__ import annotations

import os
import random
from contextlib import suppress

import pytest

from meshcache import native
from meshcache.clock import NEVER, monotonic, time_ns
from meshcache.codec.envelope import Envelope
from meshcache.hashing import PARTITIONS, key_hash
from meshcache.host.stores import open_private_store
from meshcache.store.entries import Entries
from meshcache.store.partitions import pack
from meshcache.store.segment import Code
from meshcache.store.tags import TagWord
from tests.host.test_stores import done, held, opened, read, write
from tests.store.conftest import KINDS
from tests.store.test_segment import Killed, killed_at

KEYS = [b"c\0%d" % number for number in range(40)]
KEY = KEYS[0]


def value_of(key):
    return Envelope(b"value", tags=(key_hash(key),)).wrap()


@pytest.fixture(params=KINDS)
def place(request, monkeypatch):
    if request.param == "pure":
        monkeypatch.setattr(native, "segment", lambda: None)
    made = opened(open_private_store(2_000_000))
    for key in KEYS:
        write(made, key, value_of(key))
    return made


def invalidate(place, keys):
    done(place.store.invalidate_tags([*map(key_hash, keys)], time_ns()))


def invalidate_others(place, count=1100):
    """Invalidate unrelated tags, some of which share both sketch slots with ours."""
    rng = random.Random(count + place.store.shared.tags.moves)
    tags = [key_hash(key) ^ 1 << 20 for key in KEYS]
    tags += [rng.getrandbits(64) for _ in range(count)]
    done(place.store.invalidate_tags(tags, time_ns()))


def stored(place):
    return [key for key in KEYS if read(place, key) is not None]


def test_exactly_the_invalidated_entries_are_lost(place):
    for end in (10, 20, 30):
        invalidate(place, KEYS[end - 10 : end])
        invalidate_others(place)

        assert KEYS[end:] == stored(place)
    _, sent = place.store.walk(0, pack(range(PARTITIONS)), monotonic(), 10**6)
    assert KEYS[30:] == sorted(key for key, *_ in sent)
    assert 10 == place.store.usage()["c"].entries


@pytest.mark.slow
def test_any_number_of_unrelated_invalidations_costs_no_entry(place):
    invalidate(place, [KEY])
    for _ in range(100 if os.environ.get("TESTS_LONG") else 1):
        invalidate_others(place, 100_000)

    assert KEYS[1:] == stored(place)


def test_a_load_that_outlasts_its_invalidation_is_not_stored(place):
    store, key, now = place.store, b"c\0loaded", monotonic()
    lease = done(
        store.acquire_lease(key, key_hash(key), now, time_ns(), now + 99, store.me)
    )
    invalidate(place, [key])
    invalidate_others(place)

    result = value_of(key), NEVER, now, time_ns(), None
    assert Code.NOTHING == done(store.finish(lease, key, key_hash(key), *result))


def test_an_entry_in_transit_does_not_escape_a_burst_of_invalidations(place):
    store, key = place.store, b"c\0sent"
    carried = key, value_of(key), store.new_version(sent := time_ns()), NEVER
    invalidate(place, [key])
    invalidate_others(place)

    assert Code.NOTHING == done(store.merge(carried, monotonic(), sent + 10**9))


def test_old_unrelated_invalidations_do_not_block_a_handover(place):
    store = place.store
    carried = b"c\0sent", value_of(KEY), store.new_version(time_ns()), NEVER
    invalidate_others(place)

    done(store.merge(carried, monotonic(), time_ns() + 10**10))

    assert value_of(KEY) == read(place, b"c\0sent")


def test_a_segment_that_cannot_be_scrubbed_serves_no_stale_value(place, monkeypatch):
    monkeypatch.setattr("meshcache.store.store.PAUSED_HOLDER_TIMEOUT", 0.001)
    with held(place.store.segments[key_hash(KEY) >> place.store.shift]):
        invalidate(place, [KEY])
        invalidate_others(place)

    assert read(place, KEY) is None


@pytest.mark.parametrize("place", ["pure"], indirect=True)
def test_a_reader_that_is_paused_for_two_epochs_reads_again(place, monkeypatch):
    invalidate(place, [KEY])
    copy = Entries.copy

    def copy_and_pause(*arguments):
        monkeypatch.setattr(Entries, "copy", copy)
        entry = copy(*arguments)
        invalidate_others(place)
        return entry

    monkeypatch.setattr(Entries, "copy", copy_and_pause)

    assert read(place, KEY) is None


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.parametrize("place", ["pure"], indirect=True)
def test_a_kill_at_any_line_of_a_scrub_or_new_epoch_loses_no_invalidation(place):
    store, tags = place.store, place.store.shared.tags
    for key in KEYS[4:]:
        write(place, key, None)

    def start_epoch():
        tags.state[TagWord.COUNT] = tags.capacity
        done(store.invalidate_tags([key_hash(KEYS[3]) ^ 1 << 20], time_ns()))

    invalidate(place, KEYS[:2])
    start_epoch()
    memories = [store.shared.memory, *(header.obj for header in store.headers)]
    saved = [memory[:] for memory in memories]
    with killed_at(0) as lines:
        start_epoch()
    for step in range(1, lines[0] + 1):
        for memory, content in zip(memories, saved, strict=True):
            memory[:] = content
        with suppress(Killed), killed_at(step):
            start_epoch()
        store.segments = tuple(place.open(*at)[0] for at in enumerate(memories[1:]))
        for _ in range(3):
            assert KEYS[2:4] == stored(place), step
            start_epoch()
