"""Scans of a store return every lasting key, although its index changes size."""

from __future__ import annotations

import itertools as it

import pytest

from meshcache import native
from meshcache.clock import NEVER
from meshcache.hashing import key_hash
from meshcache.host.stores import open_private_store
from meshcache.store import blocks, listing
from meshcache.store.cursors import SCAN_SECONDS, Scan
from meshcache.store.entries import Entries
from meshcache.store.layout import WAYS, Words
from meshcache.store.sizing import split_sets
from meshcache.store.stream import UNRANKED, StreamBatch, StreamReader
from meshcache.wire.blocks import decode_block
from meshcache.wire.replication import SNAPSHOT_DONE, StreamCursor
from tests.host.test_stores import done, opened
from tests.store.conftest import KINDS, WALL
from tests.store.test_stream import ALL


def name_keys(cache):
    """Yield keys of the first segment."""
    keys = (b"%s\0%d" % (cache, number) for number in it.count())
    return (key for key in keys if not key_hash(key) >> 62)


LASTING = set(it.islice(name_keys(b"meshcache.locks"), 80))


class Host:
    """A store whose index has its full size, as after a resize, unless it *grows*."""

    def __init__(self, *, grows=False):
        self.store = opened(open_private_store(8_000_000)).store
        if not grows:
            header = self.store.headers[0]
            header[Words.USED_SETS] = header[Words.SETS]
        self.now, self.others = 100.0, name_keys(b"other")
        for number, key in enumerate(sorted(LASTING)):
            self.write(key, b"value")
            for _ in range(number % 3):
                self.store.get(key, key_hash(key), self.now)

    def write(self, key, value):
        done(self.store.write(key, key_hash(key), value, NEVER, self.now, WALL))

    def write_others(self, count, size):
        for key in it.islice(self.others, count):
            self.write(key, bytes(size))

    @property
    def sets(self):
        return self.store.headers[0][Words.USED_SETS]


def list_keys(host):
    cursor = None
    while cursor != 0:
        steps = listing.list_keys(host.store, listing.ALL_KEYS, cursor or 0, host.now)
        cursor, keys = done(steps)
        yield keys


def walk(host):
    cursor = None
    while cursor != 0:
        cursor, entries = host.store.walk(cursor or 0, ALL, host.now, 500)
        yield [key for key, *_ in entries]


def copy_ranks(host):
    return StreamReader(host.store, always_logged=True).copy_ranks(0, 7, host.now)


def read_snapshot(host, ranking=UNRANKED):
    reader, cursor = StreamReader(host.store, always_logged=True), StreamCursor()
    while cursor.scan != SNAPSHOT_DONE:
        batch = StreamBatch(500, 100, host.now)
        cursor = reader.read_snapshot(batch, 0, cursor, ALL, ranking)
        yield [record.key for record in decode_block(b"".join(batch.blocks))]


def read_ranked_snapshot(host):
    return read_snapshot(host, copy_ranks(host))


@pytest.fixture(params=KINDS)
def host(request, monkeypatch):
    if request.param == "pure":
        monkeypatch.setattr(native, "segment", lambda: None)
    monkeypatch.setattr(listing, "ENTRIES_PER_STEP", 8)
    return Host()


@pytest.fixture(params=[list_keys, walk, read_snapshot, read_ranked_snapshot])
def scan(request):
    return request.param


def read_half(pages):
    found = []
    while len(LASTING.intersection(found)) < len(LASTING) // 2:
        found += next(pages)
    return found


@pytest.mark.slow
def test_a_scan_in_progress_postpones_shrinking(host, scan):
    pages, sets = scan(host), host.sets
    found = read_half(pages)

    host.write_others(300, 8000)
    found += it.chain(*pages)

    assert sets == host.sets
    assert sorted(LASTING) == sorted(key for key in found if key in LASTING)
    host.now += SCAN_SECONDS
    host.write_others(100, 8000)
    assert host.sets < sets // 4


def test_a_scan_that_resumes_after_a_shrink_misses_nothing(host, scan):
    pages, sets = scan(host), host.sets
    found = read_half(pages)

    host.now += SCAN_SECONDS
    host.write_others(300, 8000)

    assert host.sets < sets // 4
    assert set(it.chain(found, *pages)) >= LASTING


@pytest.mark.slow
def test_a_scan_of_a_growing_index_misses_nothing(host, scan):
    host.write_others(300, 8000)
    found, sets = set(), host.sets

    for number, page in enumerate(scan(host)):
        found.update(page)
        host.write_others(40 if number < 40 else 0, 0)

    assert host.sets > 2 * sets
    assert found >= LASTING


@pytest.mark.usefixtures("host")  # For each kind of segment, and short pages.
def test_a_scan_of_a_new_store_that_fills_up_misses_nothing(scan):
    host = Host(grows=True)
    pages, sets = scan(host), host.sets
    found = read_half(pages)

    host.write_others(300, 0)

    assert host.sets >= 4 * sets
    assert set(it.chain(found, *pages)) >= LASTING


@pytest.mark.slow
def test_ranks_from_before_a_shrink_hide_no_entry_of_a_growing_index(host):
    ranking = copy_ranks(host)
    # The first pass covers the slots that are about to be merged and split again.
    slots = bytes(12 * (slot < 2000) for slot in range(len(ranking.slots)))
    host.now += SCAN_SECONDS
    host.write_others(300, 8000)
    pages = read_snapshot(host, ranking._replace(slots=slots, passes=(0, 12)))
    found = next(pages)

    host.write_others(3000, 0)

    assert set(it.chain(found, *pages)) >= LASTING


def test_a_scan_is_not_complete_if_the_index_shrank_during_its_last_call(host):
    scan = Scan(host.store.headers[0], 40, host.now)
    assert scan.is_complete(scan.slots)

    host.now += SCAN_SECONDS
    host.write_others(300, 8000)

    assert not scan.is_complete(scan.slots)


def test_a_snapshot_follows_entries_that_a_split_moves_past_its_end(monkeypatch):
    monkeypatch.setattr(native, "segment", lambda: None)
    host = Host()
    host.write_others(300, 8000)
    entries = Entries(host.store.shared, host.store.headers[0].obj)
    target, compress = 2 * host.sets, blocks.compress
    entries.words[Words.INDEX_END] *= 2

    def split_then_compress(*arguments):
        while host.sets < target:
            split_sets(entries, target)
        return compress(*arguments)

    monkeypatch.setattr(blocks, "compress", split_then_compress)
    cursor, found = host.store.walk(0, ALL, host.now, 10**8)
    if cursor:
        found += host.store.walk(cursor, ALL, host.now, 10**8)[1]

    assert {key for key, *_ in found} >= LASTING


def test_a_stray_offset_in_the_index_revives_no_deleted_key(host):
    """A paused scan may read the ring's bytes where a set used to be."""
    key, entries = min(LASTING), Entries(host.store.shared, host.store.headers[0].obj)
    slot, offset = entries.find(key, key_hash(key))
    host.write(key, None)
    entries.offsets[slot ^ WAYS] = offset

    assert key not in set(it.chain(*walk(host)))
