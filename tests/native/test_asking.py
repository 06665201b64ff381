"""The replies of other hosts are decoded alike in compiled code and in Python."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshcache.errors import SerializationError
from meshcache.operations.lookups import decode_plain_items
from meshcache.wire.requests import (
    HIT,
    MISS,
    U32_MAX,
    encode_reply,
    parse_reply,
)

WORDS = st.integers(0, 2**64 - 1)
ITEMS = st.lists(
    st.tuples(
        st.sampled_from([HIT, MISS]), st.binary(max_size=9), WORDS, WORDS, st.floats()
    )
)


@pytest.fixture(autouse=True)
def built(compiled):
    """All here is about what is compiled."""


def parsed(function, frame):
    found = function(frame)
    return found and repr((*found[:2], [*found[2]]))


@given(st.integers(0, U32_MAX), WORDS, ITEMS, st.binary(max_size=60), st.data())
def test_compiled_reply_parsing_matches_python(number, epoch, items, noise, data):
    whole = encode_reply(number, epoch, items)
    cut = data.draw(st.integers(0, len(whole)))
    for frame in (whole, whole + noise, whole[:cut], whole[:cut] + noise, noise):
        assert parsed(parse_reply.__wrapped__, frame) == parsed(parse_reply, frame)

    assert repr(items) == repr([*parse_reply(whole)[2]])


def test_indexing_a_reply_out_of_range_raises():
    _, _, items = parse_reply(encode_reply(1, 2, [(HIT, b"x", 3, 4, 5.0)]))

    assert (HIT, b"x", 3, 4, 5.0) == items[0] == items[-1]
    for index in (1, -2):
        with pytest.raises(IndexError):
            items[index]


def decode(stored):
    if stored == b"bad":
        raise SerializationError("no value")
    return stored.decode()


STORED = st.sampled_from([b"", b"a", b"bc", b"bad", b"\xc1envelope"])


@given(
    st.lists(st.tuples(st.sampled_from([HIT, MISS]), STORED, st.integers(0, 6))),
    st.data(),
)
def test_compiled_item_decoding_matches_python(came, data):
    names = [*"abcdefghi"]
    size = len(came)
    indexes = data.draw(st.lists(st.integers(0, 8), min_size=size, max_size=size + 1))
    items = [
        (status, stored, 1, generation, 2.5) for status, stored, generation in came
    ]
    _, _, compiled = parse_reply(encode_reply(1, 2, items))
    found, expected = {}, {}
    given = names, indexes

    assert decode_plain_items.__wrapped__(
        expected, *given, items, decode
    ) == decode_plain_items(found, *given, compiled, decode)
    assert expected == found
    assert [*expected] == [*found]


def test_keyboard_interrupt_propagates_from_item_decoding():
    def interrupted(stored):
        raise KeyboardInterrupt

    _, _, items = parse_reply(encode_reply(1, 2, [(HIT, b"", 1, 0, 2.5)]))
    with pytest.raises(KeyboardInterrupt):
        decode_plain_items({}, ["a"], [0], items, interrupted)


@pytest.mark.slow
def test_reply_functions_do_not_leak(check_leaks):
    numbers = [*range(50)]
    items = [(HIT, b"%d" % number, 3, number % 6, 4.5) for number in numbers]
    frame = encode_reply(1, 2, items)

    def work():
        _, _, found = parse_reply(frame)
        decode_plain_items({}, numbers, numbers, found, decode)
        parse_reply(frame[:-1])
        return [*found]

    check_leaks(work)
