"""Every message survives encoding, and any bytes decode or raise a protocol error."""

from __future__ import annotations

import struct
import tracemalloc
from enum import IntEnum
from pathlib import Path
from typing import Annotated, get_args, get_origin

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshcache.errors import LocalProtocolError, RemoteProtocolError
from meshcache.model import Member, NodeId, State
from meshcache.wire.fields import MAX_ITEMS
from meshcache.wire.frames import REFUSAL, FrameCodec, hints
from meshcache.wire.gateways import Listed
from meshcache.wire.messages import (
    CONTROL,
    DATA,
    WRONG_CLUSTER,
    Cancel,
    WrongCluster,
)

VECTORS = Path(__file__).parent / "vectors" / "frames.txt"
LABEL = "shop"
CODEC = FrameCodec(LABEL)
HEADER = b"MC\x02\x02\x04shop"
KINDS = CONTROL | DATA | {WRONG_CLUSTER: WrongCluster}
REASONS = {"magic", "protocol", "cluster", "kind", "body", "field"}
ANN = Member(NodeId(b"a" * 16), 1, 0, State.ALIVE, "h:1", "h:2", "h", 1)


def reason_of(frame: bytes, codec: FrameCodec = CODEC) -> str:
    with pytest.raises(RemoteProtocolError) as caught:
        codec.decode(frame)
    assert caught.value.reason in REASONS
    return caught.value.reason


def framed(kind: int, body: object) -> bytes:
    packed = msgpack.packb(body, unicode_errors="surrogatepass")
    return HEADER + bytes((kind,)) + packed


# --- messages by their annotations ------------------------------------------------

LONGEST = 40
"""Lists and texts of the strategies stop here; their real bounds have own tests."""


def values_of(hint):
    """A strategy for all values of a field's type, up to `LONGEST`."""
    if get_origin(hint) is not Annotated:
        if hint is bool:
            return st.booleans()
        return st.sampled_from(hint) if issubclass(hint, IntEnum) else records(hint)
    inner, bound = get_args(hint)[:2]
    if inner is int:
        return st.integers(*bound)
    sizes = {"min_size": bound.low, "max_size": min(bound.high, LONGEST)}
    if inner is bytes:
        return st.binary(**sizes)
    if inner is str:
        return st.text(st.characters(), **sizes)
    return st.lists(values_of(get_args(inner)[0]), **sizes).map(tuple)


def records(kind):
    fields = [values_of(hint) for hint in hints(kind).values()]
    return st.tuples(*fields).map(kind._make)


messages = st.one_of(*(records(message) for message in KINDS.values()))


@given(messages)
def test_every_message_round_trips(message):
    found = CODEC.decode(CODEC.encode(message))

    assert message == found
    assert type(message) is type(found)


@given(messages)
def test_decoded_messages_keep_their_nested_types(message):
    def kinds(value):
        inside = map(kinds, value) if isinstance(value, tuple) else ()
        return type(value), *inside

    assert kinds(message) == kinds(CODEC.decode(CODEC.encode(message)))


def test_the_strategy_covers_every_kind():
    """`one_of` flattens and may drop; the list above must be the whole."""
    assert len(KINDS) == len(messages.branches)


# --- golden frames ----------------------------------------------------------------


def fixed(hint, number: int):
    """One fixed value of a field's type; each field of a message gets another."""
    if get_origin(hint) is not Annotated:
        return fixed_whole(hint, number)
    inner, bound = get_args(hint)[:2]
    if get_origin(inner) is tuple:
        return (fixed(get_args(inner)[0], number),) * min(2, bound.high)
    return {
        int: min(bound.high, max(bound.low, 7**number)),
        bytes: bytes(range(number, number + min(bound.high, 16))),
        str: f"text {number} é",
    }[inner]


def fixed_whole(hint, number: int):
    if hint is bool:
        return bool(number % 2)
    if issubclass(hint, IntEnum):
        return list(hint)[number % len(hint)]
    return fixed_record(hint)


def fixed_record(kind):
    fields = enumerate(hints(kind).values(), 1)
    return kind._make([fixed(hint, number) for number, hint in fields])


def vectors() -> dict[str, str]:
    lines = VECTORS.read_text(encoding="utf-8").splitlines()
    return dict(line.split("  |  ") for line in lines if not line.startswith("#"))


def test_encoding_matches_the_recorded_frames():
    for message in KINDS.values():
        frame = CODEC.encode(fixed_record(message))

        assert vectors().get(message.__name__) == frame.hex()


def test_recorded_frames_are_decoded():
    for name, frame in vectors().items():
        message = {m.__name__: m for m in KINDS.values()}[name]

        assert fixed_record(message) == CODEC.decode(bytes.fromhex(frame))


# --- bytes of any kind ------------------------------------------------------------


def survives(frame: bytes) -> None:
    try:
        found = CODEC.decode(frame)
    except RemoteProtocolError as error:
        refusal = error
    else:
        assert type(found) in KINDS.values()
        return
    assert refusal.reason in REASONS
    assert len(str(refusal)) < 1000


@given(st.binary(max_size=200))
def test_any_bytes_decode_or_raise_a_protocol_error(data):
    survives(data)


@given(st.sampled_from(sorted(KINDS)), st.binary(max_size=200))
def test_any_body_decodes_or_raises_a_protocol_error(kind, body):
    survives(HEADER + bytes((kind,)) + body)


leaves = st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats()
wild = st.recursive(
    leaves | st.binary(max_size=20) | st.text(max_size=20),
    lambda inner: (
        st.lists(inner, max_size=8)
        | st.dictionaries(st.text(max_size=3), inner, max_size=3)
    ),
    max_leaves=30,
)


@given(st.sampled_from(sorted(KINDS)), wild)
def test_any_msgpack_decodes_or_raises_a_protocol_error(kind, body):
    survives(framed(kind, body))


@given(messages, st.data())
def test_a_mutated_frame_decodes_or_raises_a_protocol_error(message, data):
    frame = bytearray(CODEC.encode(message))
    places = st.integers(0, len(frame) - 1)
    for _ in range(data.draw(st.integers(1, 3))):
        frame[data.draw(places)] = data.draw(st.integers(0, 255))

    survives(bytes(frame))


@given(messages, wild, st.data())
def test_a_message_with_one_invalid_field_decodes_or_raises_a_protocol_error(
    message, odd, data
):
    fields = list(message)
    if fields:
        fields[data.draw(st.integers(0, len(fields) - 1))] = odd
    kind = next(kind for kind, cls in KINDS.items() if cls is type(message))

    survives(framed(kind, fields))


@given(messages, st.data())
def test_a_truncated_frame_is_refused(message, data):
    frame = CODEC.encode(message)

    reason_of(frame[: data.draw(st.integers(0, len(frame) - 1))])


@given(messages, st.binary(min_size=1, max_size=9))
def test_a_frame_with_trailing_bytes_is_refused(message, more):
    assert "body" == reason_of(CODEC.encode(message) + more)


# --- bombs ------------------------------------------------------------------------

LIST = b"\xdd" + struct.pack(">I", 2**32 - 1)
HUGE = {
    "list": LIST,
    "map": b"\xdf" + struct.pack(">I", 2**32 - 1),
    "text": b"\xdb" + struct.pack(">I", 2**32 - 1),
    "bytes": b"\xc6" + struct.pack(">I", 2**32 - 1),
    "extension": b"\xc9" + struct.pack(">I", 2**32 - 1) + b"\x01",
    "lists in lists": LIST * 200,
    "lists of no length in lists": b"\x91" * 100_000,
    "lists that declare what the frame could hold": (b"\xdd" + struct.pack(">I", 4000))
    * 800,
    "lists of the maximum length": (b"\xdd" + struct.pack(">I", 100_000)) * 1000
    + bytes(100_000),
    "timestamp": b"\xc7\x0c\xff" + bytes(12),
}


def test_declared_lengths_allocate_no_memory():
    for kind in sorted(KINDS):
        for body in HUGE.values():
            frame = HEADER + bytes((kind,)) + body
            tracemalloc.start()
            try:
                assert reason_of(frame) in {"body", "field"}
                _, peak = tracemalloc.get_traced_memory()
            finally:
                tracemalloc.stop()

            assert peak < 1024 * 1024


def test_a_deeply_nested_field_is_refused():
    for kind in sorted({*CONTROL, *DATA}):
        for depth in [10, 100, 500, 900, 1000, 1010, 1015, 1022, 2000]:
            width = len(hints(KINDS[kind]))
            nest = b"\x91" * depth + b"\x01"
            body = bytes((0x90 + width,)) + nest + b"\x01" * (width - 1)

            assert reason_of(HEADER + bytes((kind,)) + body) in {"body", "field"}


def test_a_field_is_not_quoted_in_the_error():
    frame = framed(22, (b"x" * 100_000,))

    with pytest.raises(RemoteProtocolError, match="got bytes") as caught:
        CODEC.decode(frame)
    assert len(str(caught.value)) < 200


# --- bounds -----------------------------------------------------------------------


def test_lists_of_the_maximum_length_are_accepted():
    (kind,) = (kind for kind, message in DATA.items() if message is Listed)
    found = Listed(1, 0, (b"ck",) * MAX_ITEMS)

    assert found == CODEC.decode(CODEC.encode(found))
    assert "body" == reason_of(framed(kind, (1, 0, [b"ck"] * (MAX_ITEMS + 1))))


@pytest.mark.parametrize(
    ("kind", "body"),
    [
        pytest.param(22, (-1,), id="below its least"),
        pytest.param(22, (True,), id="a boolean for an integer"),
        pytest.param(22, (1.0,), id="a float for an integer"),
        pytest.param(22, (None,), id="nothing for an integer"),
        pytest.param(22, (1, 2), id="a field too many"),
        pytest.param(22, (), id="a field too few"),
        pytest.param(22, 7, id="no fields at all"),
        pytest.param(255, (1,), id="a field where there is none"),
        pytest.param(39, (1, 4), id="no such reason"),
        pytest.param(39, (1, -1), id="no such reason below"),
        pytest.param(39, (1, False), id="a boolean for an enum"),
        pytest.param(28, (1, 1, []), id="an empty list where one is wanted"),
        pytest.param(28, (1, 1, [b"k"]), id="a key of one byte"),
        pytest.param(28, (1, 1, ["c\0k"]), id="text for bytes"),
        pytest.param(20, (1, (0, 1, 1), b"ck", b"v", -2), id="a ttl below never"),
        pytest.param(72, (1, 1, 1, 1), id="an integer for a boolean"),
        pytest.param(20, (1, (0, 1, 1), b"ck", "v", 1), id="text for a value"),
        pytest.param(5, ((b"a" * 17, *ANN[1:]), [], []), id="an id too long"),
        pytest.param(5, ((b"a" * 15, *ANN[1:]), [], []), id="a member's id too short"),
        pytest.param(5, ((*ANN[:3], 9, *ANN[4:]), [], []), id="no such state"),
        pytest.param(5, ((*ANN[:7], -1, 0), [], []), id="no such weight"),
        pytest.param(5, ((*ANN[:4], "", *ANN[5:]), [], []), id="no address"),
    ],
)
def test_an_out_of_range_field_is_refused(kind, body):
    assert "field" == reason_of(framed(kind, body))


@pytest.mark.parametrize("odd", [{}, {1: 2}, msgpack.ExtType(5, b"x")])
def test_maps_and_extensions_are_refused(odd):
    assert reason_of(framed(22, (odd,))) in {"body", "field"}


def test_an_unknown_kind_is_refused():
    for kind in sorted(set(range(256)) - set(KINDS)):
        assert "kind" == reason_of(framed(kind, (1,)))


def test_a_message_that_does_not_fit_msgpack_is_refused_before_it_is_sent():
    with pytest.raises(LocalProtocolError, match="Cancel"):
        CODEC.encode(Cancel(2**64))


# --- other clusters, other protocols ----------------------------------------------


def header(newest: int, oldest: int, label: str = LABEL) -> bytes:
    encoded = label.encode()
    return b"MC" + bytes((newest, oldest, len(encoded))) + encoded


CANCEL = bytes((22,)) + msgpack.packb((7,))


@pytest.mark.parametrize("label", ["stage", "shopp", "sho", "x" * 64])
def test_the_error_for_another_cluster_names_both_clusters(label):
    with pytest.raises(RemoteProtocolError) as caught:
        CODEC.decode(FrameCodec(label).encode(Cancel(7)))

    assert "cluster" == caught.value.reason
    assert f"cluster {label!r}" in str(caught.value)
    assert "cluster 'shop'" in str(caught.value)


def test_an_undecodable_label_is_still_named_in_the_error():
    assert "cluster" == reason_of(b"MC\x01\x01\x02\xff\xfe" + CANCEL)


def test_a_newer_compatible_protocol_is_accepted():
    assert Cancel(7) == CODEC.decode(header(9, 2) + CANCEL)


@pytest.mark.parametrize(("newest", "oldest"), [(9, 3), (0, 0), (255, 255)])
def test_an_incompatible_protocol_is_refused_with_both_ranges(newest, oldest):
    with pytest.raises(RemoteProtocolError, match=f"{oldest} to {newest}") as caught:
        CODEC.decode(header(newest, oldest) + CANCEL)

    assert "protocol" == caught.value.reason
    assert "2 to 2" in str(caught.value)


def test_a_cluster_mismatch_is_reported_before_a_protocol_mismatch():
    """Two clusters upgrade when they like; what matters is that they are two."""
    assert "cluster" == reason_of(header(9, 9, "stage") + CANCEL)


@pytest.mark.parametrize(
    "frame", [b"", b"M", b"HTTP/1.1 200", b"\x16\x03\x01", b"mc\x01\x01\x04shop\x16"]
)
def test_a_frame_without_the_magic_bytes_is_refused(frame):
    assert "magic" == reason_of(frame)


@pytest.mark.parametrize("length", range(2, 5))
def test_a_truncated_header_is_refused(length):
    assert "magic" == reason_of(HEADER[:length])


def test_a_frame_without_a_kind_is_refused():
    assert "kind" == reason_of(HEADER)


def test_a_refusal_does_not_reveal_the_cluster_name():
    with pytest.raises(RemoteProtocolError, match="belongs to another") as caught:
        CODEC.decode(REFUSAL)

    assert "cluster" == caught.value.reason
    assert REFUSAL == FrameCodec("").encode(WrongCluster())


def test_a_label_may_be_as_long_as_a_cluster_name():
    long = FrameCodec("é" * 32)

    assert Cancel(1) == long.decode(long.encode(Cancel(1)))
