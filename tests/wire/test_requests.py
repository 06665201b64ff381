"""Requests survive encoding, and malformed ones are rejected."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshcache.wire.frames import MAGIC
from meshcache.wire.messages import LoadLease
from meshcache.wire.requests import (
    AWAY,
    FILL,
    HIT,
    LEASED,
    MISS,
    PENDING,
    READ,
    TAKE,
    U32_MAX,
    decode_fill,
    decode_lease,
    decode_lease_request,
    decode_reply,
    decode_request,
    decode_want,
    encode_fill,
    encode_lease,
    encode_lease_request,
    encode_reply,
    encode_request,
    encode_want,
    is_keepalive,
)

numbers = st.integers(0, U32_MAX)
words = st.integers(0, 2**64 - 1)
keys = st.lists(st.binary(max_size=300), max_size=20)
items = st.lists(
    st.tuples(
        st.sampled_from([MISS, HIT, AWAY, LEASED]),
        st.binary(max_size=300),
        words,
        words,
        st.floats(0, math.inf),
    ),
    max_size=20,
)


kinds = st.sampled_from([READ, TAKE, FILL])


@given(kinds, numbers, words, keys)
def test_a_request_round_trips(kind, number, epoch, keys):
    asked = kind, number, epoch, keys

    assert asked == decode_request(encode_request(*asked))


@given(numbers, words, items)
def test_a_reply_round_trips(number, epoch, items):
    found = decode_reply(encode_reply(number, epoch, items))

    assert found
    assert (number, epoch, items) == (*found[:2], [*found[2]])


@given(numbers, words, items)
def test_only_a_reply_that_begins_with_a_pending_item_is_a_keepalive(
    number, epoch, items
):
    pending = PENDING, b"", number, 0, 1.0

    assert is_keepalive(encode_reply(number, epoch, [pending, *items]))
    assert not is_keepalive(encode_reply(number, epoch, items))


@given(st.binary(max_size=100), keys, items, st.data())
def test_any_bytes_decode_as_a_request_or_none(noise, keys, items, data):
    for whole in (encode_request(READ, 1, 2, keys), encode_reply(1, 2, items)):
        cut = data.draw(st.integers(0, len(whole)))
        for frame in (
            noise,
            bytes((READ,)) + noise,
            whole[:cut] + noise,
            whole + b"\0",
        ):
            for read in (decode_request, decode_reply):
                found = read(frame)
                assert found is None or len(found[-1]) <= len(frame)


def test_declared_lengths_allocate_no_memory():
    """A frame of a few bytes may say that 65,535 keys of 4 GiB follow."""
    frame = encode_request(READ, 1, 2, [])
    frame = frame[:2] + b"\xff\xff" + frame[4:] + b"\xff" * 4

    assert None is decode_request(frame)
    assert None is decode_reply(frame)


def test_messages_and_requests_start_with_different_bytes():
    assert MAGIC[0] not in {READ, TAKE, FILL}


def test_a_read_has_little_overhead():
    assert 20 == len(encode_request(READ, 1, 2, [b""]))
    assert 48 == len(encode_reply(1, 2, [(HIT, b"", 3, 4, 5.0)]))


def test_encoding_matches_the_recorded_bytes():
    asked = encode_request(READ, 258, 3, [b"c\0k"])
    found = encode_reply(258, 3, [(HIT, b"v", 4, 5, 1.5)])

    assert "01000100020100000300000000000000" + "0300000063006b" == asked.hex()
    assert (
        "00000100020100000300000000000000"
        "01000000010000000400000000000000"
        "0500000000000000000000000000f83f76"
    ) == found.hex()


@given(st.binary(min_size=16, max_size=16), st.floats(0, 86_400), st.lists(words))
def test_terms_round_trip_with_the_first_16_tags(caller, seconds, tags):
    assert (caller, seconds, tuple(tags[:16])) == decode_lease_request(
        encode_lease_request(caller, seconds, tags)
    )


@given(words, st.binary())
def test_a_want_round_trips(version, key):
    assert (version, key) == decode_want(encode_want(key, version))


leases = st.builds(LoadLease, st.integers(-(2**63), 2**63 - 1), words, words)


@given(leases, st.floats(0, math.inf))
def test_a_fill_round_trips(lease, seconds):
    assert lease == decode_lease(encode_lease(lease))
    assert (lease, seconds) == decode_fill(encode_fill(lease, seconds))


@pytest.mark.parametrize("seconds", [math.nan, -1.0, math.inf])
def test_an_out_of_range_lease_duration_is_refused(seconds):
    with pytest.raises(ValueError, match="to one day"):
        decode_lease_request(encode_lease_request(bytes(16), seconds, ()))


@pytest.mark.parametrize("seconds", [math.nan, -1.0])
def test_an_invalid_fill_ttl_is_refused(seconds):
    with pytest.raises(ValueError, match="is negative"):
        decode_fill(encode_fill(LoadLease(1, 2, 3), seconds))


@given(st.binary(max_size=60))
def test_a_malformed_lease_decodes_as_none(noise):
    found = decode_lease(noise)

    assert (found is None) == (len(noise) != 24)
