"""Batch lookups give the same results in compiled code and in Python."""

from __future__ import annotations

from array import array

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from meshcache.clock import NEVER, monotonic, time_ns
from meshcache.codec.envelope import MARK
from meshcache.engine.requests.immediate import serve_read
from meshcache.errors import KeyRefused, SerializationError, ValueTooLarge
from meshcache.hashing import PARTITIONS, key_hash
from meshcache.host.stores import open_private_store
from meshcache.operations.lookups import find_many, find_one
from meshcache.store.layout import ARRIVING_BIT, BACKUP_BIT, CLOSED, LEAVING_BIT
from meshcache.wire.requests import (
    HIT,
    READ,
    TAKE,
    decode_reply,
    encode_lease_request,
    encode_request,
    encode_want,
)

NAMES = [str(number) for number in range(40)]
KEYS = [b"c\0s%d" % number for number in range(40)]
NOW = monotonic()


@pytest.fixture(autouse=True)
def built(compiled):
    """All here is about what is compiled."""


@pytest.fixture(scope="module")
def store():
    """Half of the keys, some of them dead, in partitions of every state."""
    place = open_private_store(2_000_000)
    shared = place.store.shared
    shared.floors[:] = array("Q", [0]) * PARTITIONS
    for number, key in enumerate(KEYS[::2]):
        expires = (NEVER, NOW + 60, NOW - 1)[number % 3]
        value = MARK * (number % 5 == 4) + key * number + bytes(300 * (number > 11))
        stored = key, key_hash(key), value, expires, NOW - 2, time_ns()
        assert [] == list(place.store.write(*stored))
    shared.tags.mark([1], 1)
    precopy = LEAVING_BIT | BACKUP_BIT | ARRIVING_BIT
    words = CLOSED, ARRIVING_BIT, LEAVING_BIT, precopy
    for word, key in zip(words, KEYS, strict=False):
        shared.floors[key_hash(key) >> 50] |= word
    yield place.store
    place.leave()


@given(
    st.lists(st.sampled_from(KEYS) | st.binary(max_size=20), max_size=60),
    st.integers(-1, 500),
    st.binary(max_size=20),
)
@example([b"c\0" + bytes(65_534)], 500, b"")
@example([*KEYS], 10**6, b"")
def test_compiled_replies_match_python(store, keys, most, noise):
    asked, late = encode_request(READ, 7, 8, keys), encode_request(READ, 7, 9, keys)
    for frame in (asked, asked + noise, asked[:-1], noise, late, b"\2" + asked[1:]):
        given = store.segments, store.shared, frame, 8, NOW, most

        assert serve_read.__wrapped__(*given) == serve_read(*given)


@given(
    st.lists(
        st.tuples(
            st.sampled_from(KEYS[:12:4])
            | st.sampled_from(KEYS)
            | st.binary(max_size=9),
            st.sampled_from([0, 0, 0, 1, 2**64 - 1]),
        ),
        max_size=9,
    ),
    st.integers(-1, 500),
    st.binary(max_size=20),
)
def test_compiled_replies_without_a_lease_match_python(store, wants, most, noise):
    first = encode_lease_request(b"caller", 9.0, (1, 2))
    asked = encode_request(TAKE, 7, 8, [first, *(encode_want(*each) for each in wants)])
    for frame in (
        asked,
        asked + noise,
        asked[:-1],
        encode_request(TAKE, 7, 8, [noise]),
    ):
        given = store.segments, store.shared, frame, 8, NOW, most

        assert serve_read.__wrapped__(*given) == serve_read(*given)


def test_a_value_that_is_stored_takes_no_lease(store):
    def answered(newer_than):
        asked = [
            encode_lease_request(b"caller", 9.0, ()),
            encode_want(KEYS[6], newer_than),
        ]
        frame = encode_request(TAKE, 7, 8, asked)
        return serve_read(store.segments, store.shared, frame, 8, NOW, 10**6)

    frame, *counts = answered(0)
    (item,) = decode_reply(frame).items
    assert ([1, 0, 0], KEYS[6] * 3) == (counts, item[1])
    assert answered(item[2]) is None


def test_a_reply_contains_the_stored_value(store):
    asked = encode_request(READ, 7, 8, KEYS)
    answered, hits, misses, away = serve_read(
        store.segments, store.shared, asked, 8, NOW, 10**6
    )

    assert KEYS[6] * 3 in [
        item[1] for item in decode_reply(answered).items if item[0] == HIT
    ]
    assert (len(KEYS), True, True, True) == (
        hits + misses + away,
        hits > 9,
        misses > 20,
        away > 1,
    )


def test_no_reference_or_memory_leaks(store, check_leaks):
    asked = encode_request(READ, 7, 8, KEYS)
    given = store.segments, store.shared, asked, 8, NOW, 10**6

    check_leaks(lambda: serve_read(*given))


# --- local lookups -------------------------------------------------------------------


def unpacked(stored):
    if not stored:
        raise SerializationError("nothing")
    return stored.decode()


def looked(function, store, keys, door=None):
    values = {}
    where = store.segments, store.shared, b"c\0"
    try:
        found = function(values, *where, keys, NOW, 1000, door, unpacked)
    except (KeyRefused, ValueTooLarge) as error:
        return type(error), str(error)
    return *found, values, [*values]


PLAIN = st.sampled_from(NAMES) | st.text(max_size=9) | st.integers()


@given(st.lists(PLAIN | st.tuples(PLAIN, PLAIN) | st.dates(), max_size=60))
@example([*NAMES, *NAMES])
@example([*NAMES, "\xe9" * 499])
@example([*NAMES, "\xe9" * 498 + "x"])
@example([*NAMES, object()])
@example(["x" * 600])
def test_compiled_find_many_matches_python(store, keys):
    assert looked(find_many.__wrapped__, store, keys) == looked(find_many, store, keys)


@given(st.lists(st.sampled_from(NAMES), max_size=60), st.integers(0, 30))
def test_compiled_near_admission_matches_python(store, keys, size):
    one, other = array("Q", bytes(8 * size)), array("Q", bytes(8 * size))

    assert looked(find_many.__wrapped__, store, keys, one) == looked(
        find_many, store, keys, other
    )
    assert one == other


def each_alone(function, store, keys, door):
    where = store.segments, store.shared
    named = [(key, None) if key in KEYS else (b"c\0", key) for key in keys]
    try:
        return [function(*where, *name, NOW, 1000, door) for name in named], door
    except (KeyRefused, ValueTooLarge) as error:
        return type(error), str(error)


@given(st.lists(PLAIN | st.sampled_from(KEYS) | st.dates()), st.integers(-1, 30))
@example([*NAMES, *KEYS], 30)
@example(["x" * 1000], 0)
@example([object()], 0)
def test_compiled_find_one_matches_python(store, keys, size):
    def found(function):
        door = None if size < 0 else array("Q", bytes(8 * size))
        return each_alone(function, store, keys, door)

    assert found(find_one.__wrapped__) == found(find_one)


def test_a_lookup_gives_a_value_a_miss_or_a_remote_key(store):
    names, elsewhere, rest, count, values, _ = looked(find_many, store, NAMES)

    assert KEYS[6].decode() * 3 == values["6"]
    assert not {"5", "7"} & {*names, *rest, *values}
    assert [(KEYS[int(name)], key_hash(KEYS[int(name)])) for name in names] == elsewhere
    assert {"0", "1", "2"} <= {*names}
    assert len(values) == count


def test_a_key_requested_twice_is_admitted_to_the_near_cache(store):
    door = array("Q")

    assert "6" in looked(find_many, store, NAMES, door)[2]

    door = array("Q", bytes(8000))

    # One key only: another could take its slot, depending on the random generations.
    assert "6" in looked(find_many, store, ["6"], door)[4]
    assert "6" in looked(find_many, store, ["6"], door)[2]


def test_keyboard_interrupt_propagates_from_a_lookup(store):
    def interrupted(stored):
        raise KeyboardInterrupt

    where = store.segments, store.shared, b"c\0"
    with pytest.raises(KeyboardInterrupt):
        find_many({}, *where, ["6"], NOW, 1000, None, interrupted)


@pytest.mark.slow
@pytest.mark.release
def test_lookups_do_not_leak(store, check_leaks):
    door = array("Q")
    check_leaks(lambda: looked(find_many, store, NAMES, door))
    check_leaks(lambda: looked(find_many, store, [*NAMES, ("x" * 600, 1), 7]))
    check_leaks(lambda: looked(find_many, store, [*NAMES, "x" * 2000]))
    check_leaks(lambda: each_alone(find_one, store, [*NAMES, *KEYS], door))
