"""Which requests the compiled server answers, and which it leaves to Python."""

from __future__ import annotations

import select
import time
from array import array
from contextlib import closing, suppress

import pytest

from meshcache.clock import NEVER, monotonic, time_ns
from meshcache.engine.requests.immediate import serve_read
from meshcache.hashing import PARTITION_SHIFT, PARTITIONS, key_hash, partition_of
from meshcache.host.stores import open_private_store
from meshcache.host.wakeups import Port
from meshcache.store.closures import CLOSURE_SECONDS
from meshcache.store.labels import make_label
from meshcache.store.layout import (
    ARRIVING_BIT,
    CLOSED,
    LEAVING_BIT,
    ROW_WORDS,
    ROWS,
    SEGMENT_SHIFT,
    Row,
    Words,
)
from meshcache.store.remote_leases import list_member_leases, list_request_leases
from meshcache.wire.messages import Change, LoadLease, Verb, When
from meshcache.wire.recovery import Extent, Invalidation
from meshcache.wire.requests import (
    FILL,
    HIT,
    LATE,
    LEASED,
    MISS,
    READ,
    TAKE,
    WRITE,
    decode_lease,
    decode_reply,
    encode_change,
    encode_fill,
    encode_lease_request,
    encode_request,
    encode_verb,
    encode_want,
)
from tests.native.office import ROUTE, Office, expect_wakeup

KEYS = [b"c\0s%d" % number for number in range(40)]
EPOCH, MOST = 8, 100_000


@pytest.fixture
def store():
    """Half of the keys."""
    place = open_private_store(2_000_000)
    place.store.shared.floors[:] = array("Q", [0]) * PARTITIONS
    for number, key in enumerate(KEYS[::2]):
        stored = key, key_hash(key), key * number, NEVER, monotonic(), time_ns()
        assert [] == list(place.store.write(*stored))
    yield place.store
    place.leave()


@pytest.fixture
def office(compiled, store):
    if not hasattr(compiled, "Desk"):
        pytest.skip("there is no epoll here")
    made = Office((store.segments, EPOCH, MOST, MOST, None))
    yield made
    made.close()


def test_replies_to_reads_match_python(office, store):
    frames = [encode_request(READ, number, EPOCH, KEYS[number:]) for number in range(9)]
    for frame in frames:
        office.caller.send(frame, 1)

    assert not office.turn()

    counts = [0, 0, 0]
    answers = [office.caller.take(1), *(office.caller.next() for _ in frames[1:])]
    for frame, answered in zip(frames, answers, strict=True):
        given = store.segments, store.shared, frame, EPOCH, monotonic(), MOST
        expected, *counted = serve_read.__wrapped__(*given)
        counts = [a + b for a, b in zip(counts, counted, strict=True)]
        items, same = decode_reply(answered).items, decode_reply(expected).items

        assert decode_reply(answered)[:2] == decode_reply(expected)[:2]
        assert [item[:4] for item in items] == [item[:4] for item in same]
        assert {HIT, MISS} == {item[0] for item in items}
    sizes = sum(map(len, frames)), sum(map(len, answers))

    assert (len(frames), *sizes, *counts, 0, 0) == office.desk.counted()
    assert office.desk.counted() is None


@pytest.mark.parametrize(
    "frame",
    [
        encode_request(TAKE, 1, EPOCH, KEYS),
        encode_request(READ, 1, EPOCH + 1, KEYS),
        encode_request(READ, 1, EPOCH, KEYS)[:-1],
        b"",
    ],
)
def test_an_unsupported_request_is_left_to_python_and_delays_no_later_one(
    office, frame
):
    plain = encode_request(READ, 2, EPOCH, KEYS)
    office.caller.send(frame, 1)
    office.caller.send(plain, 1)

    assert [frame] == office.turn()
    assert 2 == decode_reply(office.caller.take(1)).number


def test_a_client_that_does_not_read_is_not_read_until_it_does(office):
    sent = 0
    while not sent or office.desk.counted():
        office.caller.send(encode_request(READ, sent, EPOCH, KEYS * 50), 1)
        sent += 1
        assert not office.turn()
    office.caller.send(encode_request(READ, sent, EPOCH, KEYS), 1)
    office.turn()
    assert office.desk.counted() is None

    numbers = []
    for _ in range(10_000):
        office.turn()
        with suppress(BlockingIOError):
            if frame := office.caller.next() or office.caller.take(1):
                numbers.append(decode_reply(frame).number)

    assert [*range(sent + 1)] == numbers


def test_the_queue_for_python_is_bounded_and_loses_no_frame(office):
    for _ in range(100):
        office.caller.send(bytes(50_000), 1)
    batches = []
    for _ in range(10):
        for _ in range(200):
            office.caller.flush(1)
            office.desk.run()
        batches.append(len(office.desk.take()))

    assert (21, 100) == (max(batches), sum(batches))


def test_a_reply_to_a_closed_connection_is_reported_as_lost(office):
    assert office.desk.send(ROUTE, b"in time")
    office.socket.close()

    assert not office.turn()
    assert not office.desk.send(ROUTE, b"late")


def test_a_resized_segment_answers_no_request(office, store):
    frame = encode_request(READ, 1, EPOCH, KEYS)
    store.headers[1][Words.MOVED] = 1
    office.caller.send(frame, 1)

    assert [frame] == office.turn()


# --- writes and leases ---------------------------------------------------------------

STORED, MISSING, OTHER = KEYS[2], KEYS[1], KEYS[3]
TERMS = encode_lease_request(b"a" * 16, 60.0, (3, 4))


def take(office, *keys, newer_than=0, how=TERMS):
    wants = [encode_want(key, newer_than) for key in keys]
    came = office.ask(encode_request(TAKE, 7, EPOCH, [how, *wants]))
    return came and [item[:2] for item in decode_reply(came).items]


def bring(office, lease, key=MISSING, value=b"v", seconds=60.0):
    return office.ask(
        encode_request(FILL, 8, EPOCH, [encode_fill(lease, seconds), key, value])
    )


def put(office, key=MISSING, value=b"w", ttl=-1, **how):
    item = Change(key, value, ttl, **{"when": When.ANYTHING, **how})
    return office.ask(
        encode_request(WRITE, 9, EPOCH, [encode_verb(Verb.SET), encode_change(item)])
    )


def held(store, key=MISSING):
    found = store.get(key, key_hash(key), monotonic())
    return found and found.value


def begin(store, key=MISSING, port=0):
    """Take the lease as a caller of this host does, or wait for it."""
    hashed, now = key_hash(key), monotonic()
    times = now, time_ns(), now + 60
    return store.segments[hashed >> SEGMENT_SHIFT].take(
        key, hashed, *times, store.me, 0, (), port
    )


def test_a_miss_grants_a_lease_and_its_fill_is_stored(office, store):
    ((status, lent),) = take(office, MISSING)
    lease, hashed = decode_lease(lent), key_hash(MISSING)

    assert LEASED == status
    assert lease.token == begin(store).token
    assert [lease._replace(version=0)] == [
        one for one, _ in list_member_leases(store, b"a" * 16)
    ]
    assert [lease._replace(version=0)] == [
        one for one, _ in list_request_leases(store, ROUTE, 7)
    ]
    label = store.rows[hashed >> SEGMENT_SHIFT][lease.row * ROW_WORDS + Row.TAGS]
    assert make_label(MISSING, (3, 4)) == label


@pytest.mark.parametrize("stored", [1, 2, 3])
def test_a_fill_stores_its_values_up_to_the_first_that_needs_python(
    office, store, stored
):
    keys, strings = [b"c\0new%d" % number for number in range(3)], []
    for number, (_, lent) in enumerate(take(office, *keys)):
        seconds = 0.0 if number == stored else 60.0
        strings += (
            encode_fill(decode_lease(lent), seconds),
            keys[number],
            b"%d" % number,
        )

    reply = decode_reply(office.ask(encode_request(FILL, 8, EPOCH, strings)))

    assert [(HIT, b"", 0, 0, NEVER)] * stored == [*reply.items]
    expected = [b"0", b"1", b"2"][:stored] + [None] * (3 - stored)
    assert expected == [held(store, key) for key in keys]


def test_fills_and_sets_are_stored_and_acknowledged(office, store):
    ((_, lent),) = take(office, MISSING)
    (brought,) = decode_reply(bring(office, decode_lease(lent))).items

    assert (HIT, b"", 0, 0, NEVER) == brought
    assert b"v" == held(store)
    assert store.has_load_ended(decode_lease(lent), key_hash(MISSING))

    (written,) = decode_reply(put(office)).items
    generation = store.shared.generations[key_hash(MISSING) >> PARTITION_SHIFT]

    assert (HIT, b"", 0, generation, 0.0) == written
    assert b"w" == held(store)
    assert (1, 1) == office.desk.counted()[4:6]


@pytest.mark.parametrize("began_in_closure", [False, True])
def test_the_fill_of_a_load_that_began_in_a_closure_falls_back_to_python(
    office, store, began_in_closure
):
    lease = begin(store)
    closed_at = monotonic() - CLOSURE_SECONDS - (0 if began_in_closure else 5)
    store.shared.closures.close(Invalidation(1, Extent.TAGS, b"", (3,)), closed_at)
    time.sleep(0.11)  # The closure ends.

    assert began_in_closure == (bring(office, lease) is None)


def test_a_write_that_no_writer_backs_up_wakes_the_sender(office, store):
    store.shared.keep_logging(monotonic(), 1)
    with expect_wakeup(store):
        assert put(office)


def test_a_reply_ends_at_the_first_key_that_is_already_leased(office, store):
    begin(store, OTHER)

    assert [HIT, LEASED] == [item[0] for item in take(office, STORED, MISSING, OTHER)]
    assert take(office, OTHER) is None


@pytest.mark.parametrize("bits", [ARRIVING_BIT, LEAVING_BIT, CLOSED])
def test_an_incomplete_partition_falls_back_to_python(office, store, bits):
    ((_, lent),) = take(office, MISSING)
    store.shared.floors[:] = array("Q", [bits]) * PARTITIONS

    assert (
        take(office, OTHER) is bring(office, decode_lease(lent)) is put(office) is None
    )
    assert not store.has_load_ended(decode_lease(lent), key_hash(MISSING))


@pytest.mark.parametrize("is_set", [False, True])
def test_a_value_wakes_the_waiters_of_its_key(office, store, is_set):
    lease = decode_lease(take(office, MISSING)[0][1])
    with closing(Port()) as port:
        begin(store, port=port.number)

        assert put(office) if is_set else bring(office, lease)

        assert select.select([port.socket], [], [], 10)[0]
    assert held(store) is not None
    assert store.has_load_ended(lease, key_hash(MISSING))


def put_many(office, values):
    changes = (encode_change(Change(key, value, -1)) for key, value in values.items())
    reply = office.ask(
        encode_request(WRITE, 9, EPOCH, [encode_verb(Verb.SET), *changes])
    )
    return reply and [item[0] for item in decode_reply(reply).items]


def test_a_batch_of_sets_is_stored(office, store):
    values = {key: b"new" + key for key in KEYS}

    assert [HIT] * len(KEYS) == put_many(office, values)
    assert values == {key: held(store, key) for key in KEYS}


def test_the_reply_to_a_batch_ends_before_a_set_that_needs_python(office, store):
    store.shared.floors[partition_of(key_hash(OTHER))] |= ARRIVING_BIT
    before = held(store, STORED)

    assert [HIT] == put_many(office, {MISSING: b"a", OTHER: b"b", STORED: b"c"})
    assert [b"a", None, before] == [held(store, k) for k in (MISSING, OTHER, STORED)]
    assert put_many(office, {OTHER: b"b", STORED: b"c"}) is None


def test_a_load_is_not_stored_after_a_write(office, store):
    ((_, lent),) = take(office, MISSING)
    assert put(office)

    assert bring(office, decode_lease(lent)) is None
    assert b"w" == held(store)


def test_a_malformed_request_falls_back_to_python(office, store):
    ((_, lent),) = take(office, MISSING)
    lease = decode_lease(lent)
    refused = [
        take(office, OTHER, how=how)
        for how in (
            TERMS[:16],
            TERMS + b"1",
            TERMS + bytes(8 * 15),
            encode_lease_request(b"a" * 16, -1.0, ()),
            encode_lease_request(b"a" * 16, float("nan"), ()),
        )
    ]
    refused += [
        bring(office, one)
        for one in (
            lease._replace(row=-1),
            lease._replace(row=ROWS),
            lease._replace(row=2**62),
            lease._replace(token=lease.token + 1),
            lease._replace(version=lease.version + 1),
            LoadLease(lease.row ^ 1, 0, 0),
        )
    ]
    refused += [
        bring(office, lease, seconds=each) for each in (0.0, -1.0, float("nan"))
    ]
    refused += [
        bring(office, lease, OTHER),
        bring(office, lease, b""),
        bring(office, lease, bytes(70_000)),
        bring(office, lease, value=bytes(MOST + 1)),
        put(office, value=bytes(MOST + 1)),
        put(office, when=When.PROGRAM),
        put(office, b""),
    ]
    whole = encode_change(Change(MISSING, b"", -1))
    for kind, strings in (
        (FILL, ()),
        (FILL, (encode_fill(lease, 1.0), MISSING)),
        (FILL, (encode_fill(lease, 1.0), MISSING, b"v", encode_fill(lease, 1.0))),
        (FILL, (encode_fill(lease, 1.0), MISSING, b"v", b"", OTHER, b"v")),
        (WRITE, (b"\0",)),
        (WRITE, (b"\4", whole)),
        (WRITE, (b"\0", whole[:-1])),
        (WRITE, (b"\0", whole[:9])),
        (WRITE, (b"\0", whole, whole[:9])),
        (WRITE, (b"", whole)),
    ):
        frame = encode_request(kind, 1, EPOCH, strings)
        refused += [office.ask(frame), office.ask(frame[:-1]), office.ask(frame + b"1")]

    assert {None} == set(refused)
    assert held(store) is held(store, OTHER) is None
    assert bring(office, lease)


@pytest.mark.slow
def test_no_reference_or_memory_leaks(office, store, check_leaks):
    frame = encode_request(READ, 1, EPOCH, KEYS)

    shelf = store.segments, EPOCH, MOST, MOST, None

    def talk():
        office.caller.send(frame, 1)
        office.turn()
        office.caller.take(1)
        ((_, lent),) = take(office, MISSING)
        bring(office, decode_lease(lent), seconds=1e-9)
        office.desk.counted()
        office.ask(b"for Python")
        office.desk.configure(*shelf)

    check_leaks(talk)


@pytest.mark.parametrize(("seconds", "stored"), [(60.0, b"w"), (-0.001, None)])
def test_a_write_is_executed_only_before_its_deadline(office, store, seconds, stored):
    before = monotonic()
    header = encode_verb(Verb.SET, before + seconds)
    change = encode_change(Change(MISSING, b"w", -1))
    reply = office.ask(encode_request(WRITE, 9, EPOCH, [header, change]))
    ((status, _, _, _, time),) = decode_reply(reply).items

    assert (HIT if stored else LATE, stored) == (status, held(store))
    assert stored or before <= time <= monotonic()
