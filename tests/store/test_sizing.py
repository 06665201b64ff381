"""The index shrinks for large entries and grows for small ones, and loses no key."""

from __future__ import annotations

import itertools as it
import random
from array import array
from contextlib import suppress

import pytest

from meshcache import native
from meshcache.clock import version_at
from meshcache.codec.envelope import Envelope
from meshcache.hashing import PARTITIONS, key_hash, partition_of
from meshcache.host.stores import open_private_store, open_store
from meshcache.store.counters import Counted
from meshcache.store.entries import Entries
from meshcache.store.index import Index
from meshcache.store.layout import CLOSED, SET_BYTES, WAYS, Words
from meshcache.store.rings import count_used_bytes
from meshcache.store.sizing import merge_sets, split_sets
from meshcache.store.tags import TagWord
from tests.host.test_stores import another
from tests.store.conftest import KINDS, Bench, slow_in_python
from tests.store.test_eviction import count_stored, counter, fill, header, keys
from tests.store.test_overlapping_moves import look
from tests.store.test_segment import Killed, killed_at

SIZE = 8_000_000
LARGE = bytes(8000)
TAG = 5 | 6 << 32


def count_sets(bench):
    return Index(bench.memory).count_sets()


def list_indexed_keys(bench):
    entries = Entries(bench.shared, bench.memory)
    offsets = entries.offsets[: count_sets(bench) * WAYS]
    return sorted(entries.key_at(offset) for offset in offsets if offset)


def shrink(bench):
    """Halve the index as often as its entries allow, as evicting writes would."""
    entries, before = Entries(bench.shared, bench.memory), 0
    while before != (before := count_sets(bench)):
        merge_sets(entries, 10**6, bench.now)


@pytest.mark.parametrize("kind", ["shared", "private"])
def test_a_new_store_uses_few_sets(kind, tmp_path):
    if kind == "shared":
        place = open_store(tmp_path / "user" / "cluster", 64_000_000)
    else:
        place = open_private_store(64_000_000)
    try:
        for words in place.store.headers:
            assert words[Words.SETS] == 32 * words[Words.USED_SETS]
    finally:
        place.leave()


@slow_in_python
def test_a_new_index_grows_with_its_entries_and_evicts_none(make):
    bench, written = make(SIZE, grows=True), []
    for number in range(7):
        written += fill(bench, b"c%d" % number, 500, b"")

        assert len(written) / 3 < count_sets(bench) < len(written)

    assert len(written) == count_stored(bench, written)
    assert sorted(written) == list_indexed_keys(bench)


@pytest.mark.parametrize("grows", [False, True])
def test_large_entries_get_the_memory_of_the_index(make, grows):
    bench = make(SIZE, grows=grows)
    written = fill(bench, b"large", 600, LARGE)

    assert count_sets(bench) <= bench.layout.sets // 16
    assert 0.93 * bench.layout.total < count_stored(bench, written) * len(LARGE)
    assert count_used_bytes(header(bench)) < bench.layout.total


@slow_in_python
def test_the_index_keeps_its_size_while_nothing_is_evicted(make):
    bench = make(SIZE)
    for _ in range(10):
        fill(bench, b"large", 100, LARGE)

    assert bench.layout.sets == count_sets(bench)


@pytest.mark.release_unless(large=[400])
@pytest.mark.release_unless(make=["compiled"])
@pytest.mark.parametrize("large", [400, 407, 414, 421, 428, 435])
@slow_in_python
def test_small_entries_fit_into_a_store_that_was_full_of_large_ones(make, large):
    """Each number of large entries leaves the small ring's head somewhere else."""
    bench = make(SIZE)
    fill(bench, b"large", large, LARGE, expires=bench.now + 1)
    bench.now += 2
    evicted = counter(bench, Counted.UNEXPIRED)

    small = fill(bench, b"small", 6000, bytes(100))

    assert bench.layout.sets == count_sets(bench)
    assert counter(bench, Counted.UNEXPIRED) - evicted <= 3
    assert 5997 <= count_stored(bench, small)
    assert 0 == counter(bench, Counted.RESETS)


@pytest.mark.parametrize("large", [400, 407, 414, 421, 428, 435])
@pytest.mark.slow
def test_a_growing_index_evicts_only_what_its_memory_held(make, large):
    bench = make(SIZE)
    written = fill(bench, b"large", large, LARGE)
    before, sets = counter(bench, Counted.ENTRIES), count_sets(bench)

    fill(bench, b"small", 600, b"")

    taken = (count_sets(bench) - sets) * SET_BYTES + 600 * 40
    assert sets < count_sets(bench)
    assert before - count_stored(bench, written) <= taken // len(LARGE) + 4


@slow_in_python
def test_a_write_that_finds_a_corrupt_record_is_stored_in_the_right_set(make):
    for key in keys(b"large", 400)[-5:]:
        bench = make(SIZE)
        fill(bench, b"large", 400, LARGE)
        entries = Entries(bench.shared, bench.memory)
        _, tail, size, _ = entries.small.words.tolist()
        entries.metas[entries.small.first + tail % size // 8] = 2**64 - 1

        bench.put(key, 2 * LARGE)

        assert 1 == counter(bench, Counted.RESETS)
        assert 2 * LARGE == bench.get(key)


@slow_in_python
def test_a_write_moves_a_bounded_number_of_sets_and_entries(make):
    bench, steps = make(16_000_000), []
    for key, value in it.chain(
        zip(keys(b"large", 1500), it.repeat(bytes(3000))),
        zip(keys(b"small", 12_000), it.repeat(b"")),
    ):
        bench.put(key, value)
        moved = counter(bench, Counted.PROMOTED) + counter(bench, Counted.REINSERTED)
        steps.append((count_sets(bench), moved))
    sets, moved = ([b - a for a, b in it.pairwise(c)] for c in zip(*steps, strict=True))

    assert -128 <= min(sets) < 0 < max(sets) <= 8
    assert max(moved) <= 1024


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.slow
@pytest.mark.release_unless(make=["compiled"], seed=[0])
def test_changing_sizes_agree_with_a_dictionary_and_in_both_implementations(make, seed):
    bench = make(SIZE, grows=True)
    twin = Bench("pure", SIZE, grows=True)
    rng, model, sizes = random.Random(seed), {}, set()
    for size, count in [
        (10, 400),
        (9000, 500),
        (10, 4000),
        (3000, 1500),
        (10, 2500),
        (20_000, 300),
    ]:
        for _ in range(count):
            key = b"c\0%d" % rng.randrange(5000)
            value = rng.randbytes(rng.randrange(size, 2 * size))
            model[key] = None if rng.random() < 0.1 else value
            other = b"c\0%d" % rng.randrange(5000)
            for each in (bench, twin):
                each.put(key, model[key])
                assert model[key] == each.get(key)
                assert each.get(other) in {None, model.get(other)}
            sizes.add(count_sets(bench))
        assert bench.memory[:] == twin.memory[:]
        found = [key for key in model if bench.get(key) == twin.get(key) is not None]
        assert sorted(found) == list_indexed_keys(bench)
        assert len(found) == counter(bench, Counted.ENTRIES)

    assert min(sizes) * 16 <= max(sizes)
    assert 0 == counter(bench, Counted.RESETS)


@slow_in_python
def test_a_lock_survives_every_change_of_size(make):
    bench = make(SIZE)
    locks = fill(bench, b"meshcache.locks", 30, b"held")
    for number in range(2):
        fill(bench, b"large%d" % number, 600, LARGE)
        fill(bench, b"small%d" % number, 5000, b"")

    assert 30 == count_stored(bench, locks)


def test_sets_that_do_not_fit_into_one_are_not_merged(make):
    bench = make(SIZE)
    index, last = Index(bench.memory), bench.layout.sets - 1
    pair = {last, index.find_parent(last)}
    candidates = (b"meshcache.locks\0%d" % number for number in it.count())
    alike = (k for k in candidates if index.find_set(key_hash(k), last + 1) in pair)
    crowded = list(it.islice(alike, WAYS + 1))
    for key in crowded:
        bench.put(key)

    fill(bench, b"large", 400, LARGE)

    assert bench.layout.sets == count_sets(bench)
    assert len(crowded) == count_stored(bench, crowded)
    assert len(list_indexed_keys(bench)) == counter(bench, Counted.ENTRIES)


def store_in_upper_half(bench, value):
    """Fill a segment without shrinking it; return new keys in the index's last half."""
    header(bench)[Words.SCAN_UNTIL] = int(bench.now) + 1
    fill(bench, b"filler", 300, LARGE)
    entries, half = Entries(bench.shared, bench.memory), bench.layout.slots // 2
    written = fill(bench, b"c", 40, value)
    return [key for key in written if entries.find(key, key_hash(key))[0] >= half]


def halve_by_writes(bench):
    """Shrink the index before a survey or the ring's tail finds the newest entries."""
    bench.now += 1
    for key in keys(b"large", 20):
        header(bench)[Words.SURVEY_CREDIT] = 0
        bench.put(key, LARGE)
    assert count_sets(bench) <= bench.layout.sets // 2


@pytest.mark.parametrize("when", ["before", "after"])
def test_a_scrub_covers_entries_that_move(make, when):
    bench = make(SIZE)
    tags, words = bench.shared.tags, header(bench)
    moving = store_in_upper_half(bench, Envelope(b"v", tags=(TAG,)).wrap())
    if when == "before":
        bench.shared.mark_tags([TAG], version_at(bench.wall))
        words[Words.SCRUB_SLOT] = bench.layout.slots // 2
    halve_by_writes(bench)
    if when == "after":
        bench.shared.mark_tags([TAG], version_at(bench.wall))

    bench.segment.scrub()
    assert bench.layout.slots == words[Words.SCRUB_SLOT]
    for first in range(10, 10 + 3 * tags.capacity, tags.capacity):
        # The exact table drops the tag, because all segments count as scrubbed.
        tags.state[TagWord.SCRUBBED] = tags.state[TagWord.EPOCH]
        others = range(first, first + tags.capacity)
        bench.shared.mark_tags(others, version_at(bench.wall))

    assert moving
    assert 0 == count_stored(bench, moving)


def test_an_entry_that_moves_behind_a_sweep_is_removed(make):
    bench = make(SIZE)
    moving = store_in_upper_half(bench, b"value")
    for key in moving:
        bench.shared.floors[partition_of(key_hash(key))] = CLOSED

    halve_by_writes(bench)
    assert bench.layout.slots == bench.segment.sweep(bench.layout.slots // 2)
    bench.shared.floors[:] = array("Q", bytes(8 * PARTITIONS))

    assert moving
    assert 0 == count_stored(bench, moving)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("change", ["merge", "split"])
def test_a_kill_at_any_line_of_a_move_loses_and_duplicates_nothing(kind, change):
    """The writer that is killed runs in Python, and the next one is of each kind."""
    bench = Bench("pure", SIZE)
    entries = Entries(bench.shared, bench.memory)
    least, find_set = entries.index.least, entries.index.find_set
    stored = [k for k in keys(b"c", 400) if not find_set(key_hash(k), least)]
    for key in stored:
        bench.put(key)
    shrink(bench)
    header(bench)[Words.INDEX_END] += SET_BYTES
    if change == "merge":
        split_sets(entries, least + 1)

    def move():
        if change == "merge":
            merge_sets(entries, 0, bench.now)
        else:
            split_sets(entries, least + 1)

    tables = slice(0, bench.layout.index_at + (least + 1) * SET_BYTES)
    saved, offsets = bench.memory[tables], entries.offsets[: least * WAYS].tolist()
    with killed_at(0) as lines:
        move()
    assert offsets != entries.offsets[: least * WAYS].tolist()
    for step in range(1, lines[0] + 1):
        bench.memory[tables] = saved
        with suppress(Killed), killed_at(step):
            move()
        bench.segment = bench.enter(kind)

        assert len(stored) == count_stored(bench, stored), step
        bench.segment.survey(bench.now)
        assert stored == list_indexed_keys(bench), step


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("value", "word"),
    [(b"", Words.USED_SETS), (bytes(100_000), Words.INDEX_END)],
    ids=["first split", "first eviction"],
)
def test_a_kill_in_the_first_change_of_a_new_index_keeps_the_segment(kind, value, word):
    bench = Bench("pure", SIZE, grows=True)
    locks = fill(bench, b"meshcache.locks", 30)
    before = header(bench)[word]
    for key in keys(b"c", 1000):
        saved = bench.memory[:]
        with killed_at(0) as lines:
            bench.put(key, value)
        if before != header(bench)[word]:
            break

    for step in range(1, lines[0] + 1, lines[0] // 300 + 1):
        bench.memory[:] = saved
        bench.segment = bench.enter("pure")
        with suppress(Killed), killed_at(step):
            bench.put(key, value)
        bench.segment = bench.enter(kind)
        after = fill(bench, b"after", 3, value)

        indexed = list_indexed_keys(bench)
        assert len(indexed) == len(set(indexed)), step
        assert 31 == count_stored(bench, [*locks, after[-1]]), step
        assert before != header(bench)[word], step
        assert 0 == counter(bench, Counted.RESETS), step


@pytest.mark.slow
@pytest.mark.release
@pytest.mark.parametrize("large", [400, 414, 428])
def test_a_kill_at_any_line_of_vacating_the_ring_keeps_the_segment(large):
    bench = Bench("pure", SIZE)
    fill(bench, b"large", large, LARGE)
    locks, words = fill(bench, b"meshcache.locks", 3), header(bench)
    end = words[Words.INDEX_END]
    for key in keys(b"small", 1000):
        words[Words.SURVEY_CREDIT] = 0
        saved = bench.memory[:]
        with killed_at(0) as lines:
            bench.put(key, b"")
        if end != words[Words.INDEX_END]:
            break

    for step in range(1, lines[0] + 1, 3):
        bench.memory[:] = saved
        with suppress(Killed), killed_at(step):
            bench.put(key, b"")
        bench.segment = bench.enter("pure")
        after = fill(bench, b"after", 10, b"")

        assert 13 == count_stored(bench, locks + after), step
        assert end < words[Words.INDEX_END]
        assert 0 == counter(bench, Counted.RESETS), step


def test_a_reader_finds_a_key_that_moves_during_the_lookup(monkeypatch):
    bench = Bench("pure", SIZE)
    stored, entries = fill(bench, b"c", 60), Entries(bench.shared, bench.memory)
    shrink(bench)
    header(bench)[Words.INDEX_END] *= 2
    least, match, saved = count_sets(bench), Index.match, bench.memory[:]

    def match_then_split(index, hashed):
        slots = match(index, hashed)
        while count_sets(bench) < 2 * least:
            split_sets(entries, 2 * least)
        return slots

    monkeypatch.setattr(Index, "match", match_then_split)
    for key in stored:
        bench.memory[:] = saved
        assert bench.get(key) is not None


@pytest.mark.slow
@pytest.mark.release_unless(garbage=[8])
@pytest.mark.parametrize("word", ["USED_SETS", "INDEX_END", "TICK", "TICK_BYTES"])
@pytest.mark.parametrize("garbage", [0, 8, 700, 2**63 + 1, 2**64 - 1])
@slow_in_python
def test_a_corrupt_header_word_causes_no_error_and_no_stale_value(make, word, garbage):
    bench = make(SIZE)
    written = fill(bench, b"c", 300, LARGE)
    header(bench)[getattr(Words, word)] = garbage

    assert {bench.get(key) for key in written} <= {None, LARGE}
    fill(bench, b"c", 300, b"new" * 2000)
    fill(bench, b"small", 1000, b"")

    assert {bench.get(key) for key in written} <= {None, b"new" * 2000}
    assert 200 < count_stored(bench, written)


RESIZING_WRITER = r"""
place, key = opened(place), lambda *parts: b"%s\0%d" % parts
for number in range(200):
    write(place, key(b"meshcache.locks", number), b"0")
print("ready", flush=True)
sizes = []
for turn in range(1, 41):
    size, count = (10, 6000) if turn % 2 else (20_000, 1000)
    for number in range(count):
        write(place, key(b"c", turn % 3 * 10_000 + number), bytes(size))
        if not number % 5:
            write(place, key(b"meshcache.locks", number // 5 % 200), b"%d" % turn)
    sizes.append(place.store.headers[0][Words.USED_SETS])
assert min(sizes) * 4 <= max(sizes[1:])
"""


@pytest.mark.slow
@pytest.mark.release_unless(kind=["compiled"])
@pytest.mark.parametrize("kind", KINDS)
def test_another_process_reads_current_values_while_the_index_changes(
    kind, tmp_path, monkeypatch
):
    if kind == "pure":
        monkeypatch.setattr(native, "segment", lambda: None)
    path, seen = tmp_path / "user" / "cluster", dict.fromkeys(range(200), 0)
    body = "from meshcache.store.layout import Words" + RESIZING_WRITER
    with another(path, body, size=SIZE) as writer:
        place = open_store(path, SIZE)
        while min(seen.values()) < 40:
            assert writer.poll() is None
            for number, newest in seen.items():
                entry = look(place.store, b"meshcache.locks\0%d" % number)
                assert entry is not None
                seen[number] = int(entry.value) if entry else newest
                assert newest <= seen[number]
        assert "ready\n" == writer.stdout.readline(), "the index kept its size"
        place.leave()
