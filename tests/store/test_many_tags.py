"""Entries with more tags than an ordinary envelope holds."""

from __future__ import annotations

import random

import pytest

from meshcache import Cache, ConfigError
from meshcache.codec.envelope import Envelope
from meshcache.hashing import PARTITIONS
from meshcache.store.blocks import Selection
from meshcache.store.counters import Counted
from meshcache.store.layout import SMALL, Ring, Words
from meshcache.store.partitions import pack
from meshcache.store.segment import Code
from meshcache.store.tags import Sketch, TagWord
from meshcache.testing import isolated
from meshcache.wire.blocks import decode_block
from meshcache.wire.fields import MAX_TAGS
from tests.store.conftest import Generations

KEY = b"c\0key"
_rng = random.Random(1)
TAGS = tuple(_rng.getrandbits(64) for _ in range(MAX_TAGS))
WIDE = Envelope(b"value", tags=TAGS).wrap()
POSITIONS = [0, 15, 16, 255, MAX_TAGS - 1]


def invalidate(bench, *tags):
    stamped = [bench.segment_words[Words.STAMPED]]
    bench.shared.mark_tags(tags, bench.shared.mark_version(stamped, bench.wall))


@pytest.mark.parametrize("position", POSITIONS)
def test_each_tag_invalidates_the_entry_and_no_other_tag_does(bench, position):
    bench.put(KEY, WIDE)
    invalidate(bench, *range(1, 400))
    assert WIDE == bench.get(KEY)

    invalidate(bench, TAGS[position])

    assert bench.get(KEY) is None
    assert Code.VERSION < bench.put(KEY, b"new", expected=0)


def test_the_scrub_retires_the_entry_before_its_invalidation_is_dropped(bench):
    bench.put(KEY, WIDE)
    invalidate(bench, TAGS[-1])
    state = bench.shared.tags.state

    for first in range(1, 1300, 100):
        bench.segment.scrub()
        state[TagWord.SCRUBBED] = state[TagWord.EPOCH]
        invalidate(bench, *range(first, first + 100))

    assert state[TagWord.EPOCH] == 2
    assert bench.get(KEY) is None


def test_a_load_is_shared_and_is_not_stored_after_its_last_tag_is_invalidated(bench):
    lease = bench.take(KEY, tags=TAGS)
    invalidate(bench, TAGS[-1])
    waiter = bench.take(KEY, tags=TAGS)

    assert Code.NOTHING == bench.finish(lease, KEY, WIDE, b"=" + WIDE)
    assert (lease.token, 0) == (waiter.token, waiter.version)
    # The result is not left for the waiter either.
    assert 0 == bench.segment_words[Words.COUNTERS + Counted.ENTRIES]


def test_a_stream_sends_values_with_any_number_of_tags(make):
    bench = make(8_000_000)
    few = Envelope(b"value", tags=TAGS[:16]).wrap()
    bench.put(KEY, WIDE)
    bench.put(b"c\0few", few)
    selection = Selection(pack(range(PARTITIONS)), bench.now, 10**6)
    head = bench.segment_words[SMALL + Ring.HEAD]

    for _, block, _, _ in (
        bench.segment.read_snapshot(selection, 0, b"", 0),
        bench.segment.read_log(selection, SMALL, 0, head),
    ):
        sent = {each.key: (each.value, each.ttl > 0) for each in decode_block(block)}
        assert {KEY: (WIDE, True), b"c\0few": (few, True)} == sent


def test_a_near_hit_reads_the_slots_only_after_an_invalidation():
    reads = []

    class Slots(list):
        def __getitem__(self, at):
            reads.append(at)
            return super().__getitem__(at)

    generations = Generations(Sketch([0, 0], Slots([0] * 1024)))
    stamp = generations.stamp(7).tagged(tuple(range(1, 100)))
    generations.tags.mark([500 | 500 << 32], 5)
    assert stamp.is_current

    reads.clear()
    assert stamp.is_current
    assert [] == reads

    generations.tags.mark([99 | 500 << 32], 6)
    assert not stamp.is_current


def test_a_cache_accepts_tags_up_to_the_limit():
    names = [f"product:{number}" for number in range(MAX_TAGS + 1)]
    with isolated():
        pages = Cache("pages")
        pages.set("list", 1, tags=names[1:])
        with pytest.raises(ConfigError, match="at most 1024"):
            pages.set("list", 2, tags=names)
        assert 1 == pages.get_or_load("loaded", lambda: 1, tags=names[1:])
        pages.invalidate_tags(names[0])
        assert [1, 1, 1, 1] == [pages.get(key) for key in ("list", "loaded") * 2]

        pages.invalidate_tags(names[999])

        assert {} == pages.get_many(["list", "loaded"])
