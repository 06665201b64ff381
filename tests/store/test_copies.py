"""The memory for a host's copies: bounded, on demand, and never wrong."""

import random

import pytest

from meshcache.codec.envelope import Envelope
from meshcache.hashing import key_hash
from meshcache.host import coherence
from meshcache.host.recovery import map_recovery
from meshcache.host.stores import open_private_store, open_store
from meshcache.store.coherence.copies import CopyLease
from meshcache.store.coherence.stamps import CopyStamps
from meshcache.store.record import Entry
from meshcache.store.recovery.state import RecoveryState
from meshcache.wire.recovery import make_pattern_record

OWNER, TOKEN, NEVER = 7, 99, float("inf")


def join(store):
    store.track_hosts({store.shared.host, OWNER}, 0.0)
    store.copies.leases.write(0, CopyLease(TOKEN, bytes(8)), 10.0)
    return store


def put(store, key, value, expires=NEVER):
    hashed = key_hash(key)
    stamp = store.copies.make_stamp(hashed)
    store.copies.put(key, hashed, Entry(value, 1, expires), stamp, (0, TOKEN))


def get(store, key, now=1.0):
    found = store.copies.get(key, key_hash(key), now)
    return found and found[0].value


@pytest.fixture
def store():
    return join(open_private_store(2_000_000, copy_bytes=200_000).store)


def test_a_copy_ends_with_its_ttl_its_lease_its_token_or_its_stamp(store):
    put(store, b"c\0short", b"v", expires=5.0)
    put(store, b"c\0k", b"v")
    assert [get(store, b"c\0short", now) for now in (4.0, 5.0)] == [b"v", None]
    assert [get(store, b"c\0k", now) for now in (9.0, 10.0)] == [b"v", None]

    store.copies.leases.write(0, CopyLease(TOKEN + 1, bytes(8)), 11.0)
    assert get(store, b"c\0k") is None
    store.copies.leases.write(0, CopyLease(TOKEN, bytes(8)), 12.0)
    assert get(store, b"c\0k", 11.0) == b"v"
    store.stamps.invalidate(key_hash(b"c\0k"))
    assert get(store, b"c\0k") is None


def test_a_record_that_arrives_twice_spares_the_copy_made_in_between(store):
    store.stamps.invalidate(key_hash(b"c\0k"), 5)
    put(store, b"c\0k", b"v")
    store.stamps.invalidate(key_hash(b"c\0k"), 5)
    assert get(store, b"c\0k") == b"v"

    store.stamps.invalidate(key_hash(b"c\0k"), 6)
    store.stamps.invalidate(key_hash(b"c\0k"), 5)
    assert get(store, b"c\0k") is None


def test_a_value_whose_tag_was_invalidated_in_flight_is_not_copied(store):
    key, value = b"c\0k", Envelope(b"v", tags=(5,)).wrap()
    stamp = store.copies.make_stamp(key_hash(key))
    list(store.invalidate_tags([5], 10**18))
    store.copies.put(key, key_hash(key), Entry(value, 1, NEVER), stamp, (0, TOKEN))
    assert get(store, key) is None

    put(store, key, value)
    assert get(store, key) == value


def clear(store, name, up_to=0):
    list(store.clear(name, 10**18, up_to))


@pytest.mark.parametrize("value", [b"v", Envelope(b"v", tags=(5,)).wrap()])
def test_a_clear_ends_only_the_copies_that_it_covers(store, value):
    variant = b"\1\0variant"
    keys = b"c\0k", b"c|f|1\0k", variant + b"c|g|1\0k", b"d\0k"
    for key in keys:
        put(store, key, value)

    for name, kept in [
        (b"other", keys),
        (b"c|g|1", (keys[0], keys[1], keys[3])),
        (b"c", keys[3:]),
        (b"other", keys[3:]),
    ]:
        clear(store, name)
        assert [*kept] == [key for key in keys if get(store, key) == value]


CHANGES = {
    "write": lambda store: store.stamps.invalidate(key_hash(b"c\0k"), 5),
    "tag": lambda store: list(store.invalidate_tags([5], 10**18)),
    "reset": lambda store: store.stamps.reset_all(),
    "own clear": lambda store: clear(store, b"c"),
    "own earlier clear": lambda store: clear(store, b"c", up_to=7),
}


@pytest.mark.parametrize("change", CHANGES)
def test_a_clear_of_another_cache_revives_no_copy(store, change):
    clear(store, b"c")
    put(store, b"c\0k", Envelope(b"v", tags=(5,)).wrap())
    clear(store, b"other")
    assert get(store, b"c\0k")

    CHANGES[change](store)
    assert get(store, b"c\0k") is None
    clear(store, b"other")
    assert get(store, b"c\0k") is None


def test_a_copy_that_arrives_in_the_middle_of_its_clear_ends_with_it(
    store, monkeypatch
):
    key, note_clear = b"c\0k", CopyStamps.note_clear
    stamp = store.copies.make_stamp(key_hash(key))

    def put_and_note(*arguments):
        store.copies.put(key, key_hash(key), Entry(b"v", 1, NEVER), stamp, (0, TOKEN))
        note_clear(*arguments)

    monkeypatch.setattr(CopyStamps, "note_clear", put_and_note)
    clear(store, b"c")

    assert get(store, key) is None


@pytest.mark.parametrize(
    ("glob", "kept"),
    [
        (b"c\0s:1:user:7:*", [b"c\0s:1:page:7", b"c\0s", b"d\0s:1:user:7:a"]),
        (b"c\0s:1:*user", [b"d\0s:1:user:7:a"]),
        (b"c*", []),
    ],
)
def test_a_pattern_ends_the_copies_that_begin_like_it(store, glob, kept):
    keys = b"c\0s:1:user:7:a", b"c\0s:1:page:7", b"c\0s", b"d\0s:1:user:7:a"
    for key in keys:
        put(store, key, b"v")
    invalidator = RecoveryState(store, map_recovery(store, None), 0.0).invalidator

    list(invalidator.mark(make_pattern_record(glob), 0, 10**18))

    assert kept == [key for key in keys if get(store, key)]


def test_a_full_ring_keeps_what_is_read_and_never_returns_another_value(store):
    rng, latest = random.Random(1), {}
    put(store, b"c\0hot", b"hot")
    for step in range(2000):
        key = b"c\0%d" % rng.randrange(1500)
        assert get(store, key) in {None, latest.get(key)}
        latest[key] = b"%d" % step * rng.randrange(100, 400)
        put(store, key, latest[key])
        assert get(store, key) == latest[key]
        assert get(store, b"c\0hot") == b"hot"

    assert store.copies.reserved_bytes == 200_000


def test_a_damaged_copy_is_a_miss(store):
    put(store, b"c\0k", b"value")
    memory = store.copies._memory
    memory[memory.find(b"value")] ^= 1

    assert get(store, b"c\0k") is None


@pytest.mark.parametrize("copy_bytes", [0, 100, 10_000])
def test_a_value_too_large_for_the_ring_is_not_copied(copy_bytes):
    store = join(open_private_store(2_000_000, copy_bytes=copy_bytes).store)
    put(store, b"c\0k", bytes(5000))

    assert get(store, b"c\0k") is None


def test_copies_take_memory_on_demand_and_only_what_the_store_cannot_need(
    tmp_path, monkeypatch
):
    handle = open_store(tmp_path / "user" / "cluster", 16_000_000)
    store, file = handle.store, handle.path / "coherence"
    try:
        assert file.stat().st_blocks * 512 < 100_000
        join(store)
        free = store.count_unreserved()
        with monkeypatch.context() as patched:
            patched.setattr(coherence, "read_free_bytes", lambda _: free)
            put(store, b"c\0k", b"v")
        assert (get(store, b"c\0k"), store.copies.reserved_bytes) == (None, 0)

        put(store, b"c\0k", b"v")
        assert get(store, b"c\0k") == b"v"
        assert file.stat().st_blocks * 512 < 7_000_000
    finally:
        handle.leave()


def test_a_process_keeps_its_own_copies_where_shared_memory_is_short(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(coherence, "read_free_bytes", lambda _: 16_000_000)
    handle = open_store(tmp_path / "user" / "cluster", 16_000_000)
    try:
        put(join(handle.store), b"c\0k", b"value")

        assert get(handle.store, b"c\0k") == b"value"
        assert b"value" not in (handle.path / "coherence").read_bytes()
    finally:
        handle.leave()
