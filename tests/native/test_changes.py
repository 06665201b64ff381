"""The compiled server executes writes as `store.changes` does, or not at all."""

from __future__ import annotations

import random
from array import array
from contextlib import ExitStack

import pytest

from meshcache.clock import NEVER, monotonic, time_ns
from meshcache.codec.compression import Compression
from meshcache.codec.counters import NUMBERS
from meshcache.codec.envelope import Envelope, Kind
from meshcache.engine.requests.immediate import _try_now, describe_write
from meshcache.hashing import PARTITIONS, key_hash
from meshcache.host.stores import open_private_store
from meshcache.store.changes import Clock, WriteResult, apply_write
from meshcache.wire import requests
from meshcache.wire.messages import Change, Status, Verb, When
from tests.native.office import Office

EPOCH, MAX_BYTES, READER = 8, 100_000, 77
KEY = b"c\0key"
EDGES = [
    sign * 2**bits + offset
    for sign in (1, -1)
    for bits in (0, 5, 7, 8, 15, 16, 31, 32, 62)
    for offset in (-1, 0, 1)
]
ONE = NUMBERS.encode(1)
PLAIN = {
    "counter": ONE,
    "text": b"\xa2me",
    "empty": b"",
    "large": bytes(5000),
    "tagged": Envelope(ONE, tags=(1, 2)).wrap(),
    "wide": Envelope(ONE, tags=tuple(range(40))).wrap(),
    "flagged": Envelope(ONE, flags=9).wrap(),
    "fresh": Envelope(ONE, keep_ms=5000).wrap(),
    "stale": Envelope(ONE, keep_ms=10**7).wrap(),
    "error": Envelope(ONE, kind=Kind.ERROR).wrap(),
}
UNUSUAL = {
    "unsigned": NUMBERS.encode(2**63),
    "huge": NUMBERS.encode(2**70),
    "true": b"\xc3",
    "truncated number": b"\xcd\x01",
    "trailing byte": b"\x01\x01",
    "marked": b"\xc0\x01",
    "short envelope": b"\xc1\x00",
    "missing tags": PLAIN["tagged"][:20],
    "missing flags": PLAIN["flagged"][:17],
    "unknown kind": b"\xc1\x03" + PLAIN["fresh"][2:],
    "unknown compression": b"\xc1\x30" + PLAIN["fresh"][2:],
    "compressed": Envelope(
        b"x\x9cc\x04\x00\x00\x02\x00\x02", compression=Compression.ZLIB
    ).wrap(),
}
VERSION = "the entry's version"
CONDITIONS = [When.ANYTHING, When.NOTHING, When.SOMETHING, When.SAME, VERSION, 12345]


def read(store):
    return store.get(KEY, key_hash(KEY), monotonic())


class Twins:
    """Two stores with one entry: behind the compiled server, and for Python."""

    def __init__(self, ours, reference):
        self.stores = ours, reference
        self.office = Office((ours.segments, EPOCH, MAX_BYTES, MAX_BYTES, None))

    def put(self, value):
        now = monotonic()
        for store in self.stores:
            _try_now(store.write(KEY, key_hash(KEY), value, now + 600, now, time_ns()))

    def send(self, verb, *items):
        strings = [requests.encode_verb(verb), *map(requests.encode_change, items)]
        frame = requests.encode_request(requests.WRITE, 1, EPOCH, strings)
        reply = self.office.ask(frame)
        return reply and [*requests.decode_reply(reply).items]

    def compare(self, verb, item):
        """Write to both; return False if the compiled server has left it to Python."""
        ours, reference = self.stores
        entries = [*map(read, self.stores)]
        first, second = (
            item._replace(when=entry.version if entry else 7)
            if item.when == VERSION
            else item
            for entry in entries
        )
        reply = self.send(verb, first)
        if reply is None:
            assert entries[0] == read(ours)
            return False
        clock = Clock(monotonic(), time_ns())
        expected = _try_now(apply_write(reference, verb, second, key_hash(KEY), clock))
        found, wanted = map(read, self.stores)

        (result,) = reply
        assert (expected.status, expected.number) == result[:2], (verb, item)
        assert bool(expected.version) == bool(result[3]), (verb, item)
        assert (found == entries[0]) == (wanted == entries[1]), (verb, item)
        assert (found and found.value) == (wanted and wanted.value), (verb, item)
        assert not found or found.expires == pytest.approx(wanted.expires, abs=2)
        return True


@pytest.fixture
def twins(compiled):
    if not hasattr(compiled, "Desk"):
        pytest.skip("there is no epoll here")
    with ExitStack() as stack:
        places = [open_private_store(2_000_000) for _ in range(2)]
        for place in places:
            stack.callback(place.leave)
            place.store.shared.floors[:] = array("Q", [0]) * PARTITIONS
        made = Twins(*(place.store for place in places))
        stack.callback(made.office.close)
        yield made


def compare_all(twins, old):
    """Try each write on the value *old*; return the verbs that were left to Python."""
    left = set()
    for verb in Verb:
        for when in CONDITIONS:
            for value, ttl in [(ONE, 30_000), (ONE, 0), (b"\x02", -1)]:
                twins.put(old)
                if not twins.compare(verb, Change(KEY, value, ttl, 3, when)):
                    left.add(verb)
    return left


@pytest.mark.parametrize("name", [*PLAIN, "missing"])
def test_common_writes_are_executed_as_in_python(twins, name):
    is_no_number = name in {"text", "empty", "large"}

    assert compare_all(twins, PLAIN.get(name)) == (
        {Verb.INCR} if is_no_number else set()
    )


@pytest.mark.parametrize("name", UNUSUAL)
def test_writes_to_unusual_values_are_executed_as_in_python_or_not_at_all(twins, name):
    assert Verb.INCR in compare_all(twins, UNUSUAL[name])


@pytest.mark.parametrize("mark", [b"", b"\xc0"])
def test_counters_of_every_width_are_encoded_as_in_python(twins, mark):
    rng = random.Random(1)
    for total in [*EDGES, 2**63 - 1, -(2**63)]:
        for start in rng.sample([n for n in EDGES if abs(total - n) < 2**63], 3):
            counter = mark + NUMBERS.encode(start)
            for old in (counter, None):
                twins.put(old)
                assert twins.compare(Verb.INCR, Change(KEY, counter, -1, total - start))


@pytest.mark.parametrize(("start", "delta"), [(2**63 - 1, 1), (-(2**63), -1)])
def test_a_counter_that_overflows_is_left_to_python(twins, start, delta):
    twins.put(NUMBERS.encode(start))

    assert not twins.compare(Verb.INCR, Change(KEY, ONE, -1, delta))


def test_a_batch_ends_before_the_change_that_needs_python(twins):
    twins.put(PLAIN["text"])
    other = Change(b"c\0other", ONE, -1, 1)

    reply = twins.send(Verb.INCR, other, other, Change(KEY, ONE, -1, 1), other)

    assert [b"\x02", b"\x03"] == [item[1] for item in reply]
    assert b"\x04" == twins.send(Verb.INCR, other)[0][1]


def test_a_program_is_left_to_python(twins):
    assert twins.send(Verb.SET, Change(KEY, ONE, -1, 0, When.PROGRAM)) is None


@pytest.mark.parametrize(
    ("verb", "when", "data"),
    [
        (Verb.INCR, When.ANYTHING, b"\x02"),
        (Verb.TOUCH, When.ANYTHING, b""),
        (Verb.DELETE, When.SAME, b""),
        (Verb.SET, When.SOMETHING, b""),
    ],
)
def test_a_reply_names_the_holders_of_copies(twins, verb, when, data):
    store, hashed = twins.stores[0], key_hash(KEY)
    twins.put(ONE)
    store.track_hosts([store.shared.host, READER, READER + 1], monotonic())
    store.readers.settle(monotonic() - 60)
    row = store.coherence.find_row(READER)
    assert store.renew_lease(row, b"", monotonic() + 60)
    assert store.grant_copy(row, KEY, read(store).version, monotonic())

    (item,) = twins.send(verb, Change(KEY, ONE, -1, 1, when))

    written = WriteResult(Status.HIT, data, item[3])
    expected = describe_write(store, written, hashed, monotonic())
    assert expected[:4] == item[:4]
    assert (data, (READER,)) == requests.split_holders(item)[:2]


def test_nothing_leaks(twins, check_leaks):
    twins.put(PLAIN["large"])

    check_leaks(lambda: twins.send(Verb.TOUCH, Change(KEY, b"", -1)))

    assert NEVER == read(twins.stores[0]).expires
