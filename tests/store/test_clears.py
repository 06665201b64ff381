"""A clear removes the entries of its own cache, and of no other."""

from __future__ import annotations

import random
from itertools import count

import pytest
from xxhash import xxh3_64_intdigest

from meshcache import Cache, native
from meshcache.clock import NEVER, monotonic, time_ns
from meshcache.hashing import PARTITIONS, key_hash
from meshcache.host.stores import open_private_store
from meshcache.store.blocks import Selection
from meshcache.store.entries import Entries
from meshcache.store.layout import MARKS, SMALL, Ring, SharedHeader
from meshcache.store.maintenance import settle_clears
from meshcache.store.partitions import pack
from meshcache.store.store import LockUnavailable, Store
from meshcache.store.tags import Sketch
from meshcache.testing import isolated
from meshcache.wire.blocks import decode_block
from tests.host.test_stores import done, opened, read, write

SESSION, PAGE = b"sessions\0ada", b"pages\0home"


def find_colliding(cache):
    """Return two names that together cover the slots of *cache* in the sketch."""

    def list_places(name):
        hashed = xxh3_64_intdigest(name)
        return {hashed % MARKS, (hashed >> 32) % MARKS}

    names = (b"tenant%d" % number for number in count())
    return [
        next(name for name in names if place in list_places(name))
        for place in list_places(cache)
    ]


COLLIDING = find_colliding(b"sessions")


@pytest.fixture(params=["pure", "compiled"])
def place(request, monkeypatch):
    if request.param == "pure":
        monkeypatch.setattr(native, "segment", lambda: None)
    made = opened(open_private_store(2_000_000))
    write(made, SESSION, b"session")
    write(made, PAGE, b"page")
    return made


def clear(place, *names):
    for name in names:
        done(place.store.clear(name, time_ns()))


def clear_as_release_0_9(place, name):
    shared = place.store.shared
    sketch = Sketch(shared.words[SharedHeader.CLEARED :][:2], shared.cleared.slots)
    sketch.mark([xxh3_64_intdigest(name)], place.store.new_version(time_ns()))
    shared.advance_versions(shared.clear_version)


def turn_table_over(place):
    """Invalidate so many tags that the exact table forgets all earlier marks."""
    rng, store = random.Random(1), place.store
    tags = [rng.getrandbits(64) for _ in range(3 * store.shared.tags.capacity)]
    done(store.invalidate_tags(tags, time_ns()))


def read_both(place):
    return read(place, SESSION), read(place, PAGE)


def test_clears_that_add_up_to_another_cache_in_the_sketch_leave_it_alone(place):
    clear(place, *COLLIDING, b"pages")
    assert (b"session", None) == read_both(place)

    turn_table_over(place)
    assert (b"session", None) == read_both(place)

    clear(place, b"sessions")
    assert (None, None) == read_both(place)


def test_a_clear_holds_if_the_table_forgets_it_before_it_is_settled(place, monkeypatch):
    def refuse(_store):
        raise LockUnavailable

    clear(place, b"pages")
    with monkeypatch.context() as patch:
        patch.setattr(Store, "sweep", refuse)
        turn_table_over(place)
    assert (b"session", None) == read_both(place)

    settle_clears(place.store, bool)
    clear(place, *COLLIDING)
    assert (b"session", None) == read_both(place)


@pytest.mark.parametrize("is_followed", [False, True])
def test_a_clear_of_the_previous_release_holds_and_later_ones_are_exact(
    place, is_followed
):
    clear_as_release_0_9(place, b"pages")
    clear(place, *[b"other"] * is_followed)
    assert (b"session", None) == read_both(place)

    settle_clears(place.store, bool)
    clear(place, *COLLIDING)
    assert (b"session", None) == read_both(place)


@pytest.mark.parametrize("mark", [clear, clear_as_release_0_9])
def test_a_clear_during_a_sweep_is_not_taken_for_settled(place, monkeypatch, mark):
    sweep = Store.sweep
    mark(place, b"other")

    def sweep_and_clear(store):
        yield from sweep(store)
        mark(place, b"pages")

    with monkeypatch.context() as patch:
        patch.setattr(Store, "sweep", sweep_and_clear)
        done(place.store.settle_clears())
    turn_table_over(place)

    assert (b"session", None) == read_both(place)


@pytest.mark.parametrize("is_forgotten", [False, True])
@pytest.mark.parametrize("mark", [clear, clear_as_release_0_9])
def test_an_entry_that_arrives_after_a_clear_of_its_cache_is_not_stored(
    place, mark, is_forgotten
):
    store, key = place.store, b"pages\0late"
    version = store.new_version(time_ns())
    mark(place, b"pages")
    settle_clears(place.store, bool)
    if is_forgotten:
        turn_table_over(place)

    done(store.merge((key, b"old", version, NEVER), monotonic(), time_ns()))

    assert read(place, key) is None


def test_a_cleared_entry_that_only_the_log_has_is_sent_as_a_removal(place):
    store, number = place.store, key_hash(PAGE) >> place.store.shift
    memory = store.headers[number].obj
    Entries(store.shared, memory).remove(PAGE, key_hash(PAGE))  # As eviction does.
    clear(place, b"pages")
    turn_table_over(place)

    selection = Selection(pack(range(PARTITIONS)), monotonic(), 10**6)
    head = store.headers[number][SMALL + Ring.HEAD]
    _, block, _, _ = store.segments[number].read_log(selection, SMALL, 0, head)

    assert [b""] == [each.value for each in decode_block(block) if each.key == PAGE]


def test_an_old_session_arrives_although_other_clears_add_up_to_its_cache(place):
    store, key = place.store, b"sessions\0late"
    version = store.new_version(time_ns())
    clear(place, *COLLIDING)
    turn_table_over(place)

    done(store.merge((key, b"kept", version, NEVER), monotonic(), time_ns() + 10**10))

    assert b"kept" == store.get(key, key_hash(key), monotonic()).value


@pytest.mark.slow
def test_thousands_of_tenants_clear_only_their_own_caches():
    rng, stored = random.Random(1), {}
    with isolated(max_bytes="4MB"):
        caches = [Cache(f"tenant {number}", near_ttl=0) for number in range(3000)]
        for step in range(9000):
            cache = rng.choice(caches)
            if step % 3:
                cache.clear()
                stored.pop(cache.name, None)
            else:
                cache.set("menu", step)
                stored[cache.name] = step

        assert stored == {c.name: c.get("menu") for c in caches if "menu" in c}
