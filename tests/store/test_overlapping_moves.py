"""An entry that eviction moves over its own bytes is not taken for absent."""

from __future__ import annotations

import random
import sys
import threading
import time
from contextlib import closing, contextmanager, suppress
from unittest.mock import patch

import pytest

from meshcache import native
from meshcache.hashing import key_hash, partition_of
from meshcache.host.stores import open_store
from meshcache.store.entries import Entries
from meshcache.store.eviction import Allocator
from meshcache.store.growth import grow
from meshcache.store.interface import Code
from meshcache.store.layout import ARRIVING_BIT, MAIN, Ring, Words
from meshcache.store.segment import look_in_segment
from tests.gateways.conftest import ANY_PORT, Wire, port_of
from tests.host.test_stores import another, opened, write
from tests.store.conftest import KINDS, Bench
from tests.store.test_segment import Killed

LOCK = b"meshcache.locks\0held"
LARGE = bytes(8000)
"""More than the slack of a bench's main ring."""


def look(store, key):
    """Return the entry; None if it is known to be absent, and False if unknown."""
    now = time.monotonic()
    return look_in_segment(store.segments, store.shared, key, key_hash(key), now)


@contextmanager
def at_each_line_of_a_relocation(call, method=Allocator._relocate):
    def trace(frame, event, _argument):
        if frame.f_code is not method.__code__:
            return None
        if event == "line":
            call()
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(before)


def churn(bench):
    """Fill the segment several times, so that `LOCK` has to move."""
    for number in range(120):
        bench.put(b"c\0%d" % number, bytes(5000))
        assert not bench.segment_words[Words.RELOCATING], "the key stays in doubt"


@pytest.fixture(params=KINDS)
def reader_of_a_bench(request):
    """A segment with a lock in it, and the same segment in another process."""
    bench = Bench("pure")
    bench.put(LOCK, LARGE)
    reader = bench.enter(request.param)
    hashed = key_hash(LOCK)
    return bench, lambda: look_in_segment([reader], bench.shared, LOCK, hashed, 100.0)


def test_a_read_at_any_line_of_a_move_finds_the_entry_or_cannot_tell(reader_of_a_bench):
    (bench, read), answers = reader_of_a_bench, set()

    with at_each_line_of_a_relocation(lambda: answers.add((e := read()) and e.value)):
        churn(bench)

    assert {LARGE, False} == answers
    bench.put(LOCK, None)
    assert read() is None


@pytest.mark.parametrize("successor", KINDS)
def test_the_next_writer_ends_the_doubt_that_a_killed_one_left(
    reader_of_a_bench, successor
):
    bench, read = reader_of_a_bench

    def kill_if_hidden():
        if not read():
            raise Killed

    with suppress(Killed), at_each_line_of_a_relocation(kill_if_hidden):
        churn(bench)
    assert read() is False

    bench.enter(successor).survey(bench.now)

    assert read() is None


def test_a_move_that_ends_at_any_line_of_a_read_causes_no_miss():
    bench, hashed = Bench("pure"), key_hash(LOCK)
    bench.put(LOCK)
    entries = Entries(bench.shared, bench.memory)
    slot, offset = entries.find(LOCK, hashed)
    lines_left = 0

    def trace(_frame, event, _argument):
        nonlocal lines_left
        lines_left -= event == "line"
        if not lines_left:
            entries.offsets[slot], entries.words[Words.RELOCATING] = offset, 0
        return trace

    for line in range(1, 100):
        entries.words[Words.RELOCATING], entries.offsets[slot] = hashed | 1, 0
        lines_left, before = line, sys.gettrace()
        sys.settrace(trace)
        try:
            entry = entries.get(LOCK, hashed, bench.now)
        finally:
            sys.settrace(before)

        assert entry is not None, line


def test_a_fetched_entry_that_is_moving_is_not_absent(tmp_path):
    place = opened(open_store(tmp_path / "user" / "cluster", 8_000_000))
    store, hashed = place.store, key_hash(LOCK)
    write(place, LOCK, b"value")
    store.shared.floors[partition_of(hashed)] |= ARRIVING_BIT
    entries = Entries(store.shared, store.headers[hashed >> store.shift].obj)
    entries.offsets[entries.find(LOCK, hashed)[0]] = 0
    assert store.lacks(LOCK, hashed, 0.0, is_fetched=True)

    entries.words[Words.RELOCATING] = hashed | 1

    assert not store.lacks(LOCK, hashed, 0.0, is_fetched=True)
    place.leave()


MOVING_WRITER = r"""
place = opened(place)
for number in range(4):
    write(place, b"meshcache.locks\0%d" % number, bytes(20_000))
print("ready", flush=True)
for number in range(15_000):
    write(place, b"c\0%d" % number, bytes(20_000))
    read(place, b"c\0%d" % number)
write(place, b"c\0done", b"")
"""


@pytest.mark.slow
@pytest.mark.release_unless(kind=["compiled"])
@pytest.mark.parametrize("kind", KINDS)
def test_another_process_never_takes_a_moving_entry_for_absent(
    kind, tmp_path, monkeypatch
):
    if kind == "pure":
        monkeypatch.setattr(native, "segment", lambda: None)
    path, size = tmp_path / "user" / "cluster", 8_000_000
    with another(path, MOVING_WRITER, size=size) as writer:
        place = open_store(path, size)
        while not look(place.store, b"c\0done"):
            assert writer.poll() is None
            for number in range(400):
                key = b"meshcache.locks\0%d" % (number % 4)
                assert look(place.store, key) is not None
        assert "ready\n" == writer.stdout.readline()
        place.leave()


# --- what callers see -----------------------------------------------------------------


@contextmanager
def moving(node, key):
    """Stand in for a writer that loses its core in the middle of moving *key*."""
    store, hashed = node._runtime.store, key_hash(key)
    number = hashed >> store.shift
    segment, entries = (
        store.segments[number],
        Entries(store.shared, store.headers[number].obj),
    )
    is_hidden, is_over = threading.Event(), threading.Event()

    def move():
        torn, (slot, offset) = segment.torn, entries.find(key, hashed)
        assert offset
        entries.words[Words.RELOCATING], entries.offsets[slot] = hashed | 1, 0
        is_hidden.set()
        end = time.monotonic() + 0.1
        while segment.torn < torn + 4 and time.monotonic() < end:
            if is_over.wait(0.001):
                break
            entries.words[Words.TURNS] += 1  # It is not paused.
        entries.offsets[slot], entries.words[Words.RELOCATING] = offset, 0

    def run():
        for pause in store.with_segment_lock(number, move):
            time.sleep(pause)

    writer = threading.Thread(target=run)
    writer.start()
    try:
        assert is_hidden.wait(30)
        yield
    finally:
        is_over.set()
        writer.join()


CALLS = {
    "get": (lambda key: [key], 7),
    "get_many": (lambda key: [[key]], None),
    "contains": (lambda key: [key], True),
    "get_entry": (lambda key: [key], 7),
    "get_or_load": (lambda key: [key, lambda: 0], 7),
    "get_or_load_many": (lambda key: [[key], lambda _: {}], None),
    "add": (lambda key: [key, 0], False),
    "touch": (lambda key: [key, 60], True),
    "incr": (lambda key: [key], 8),
    "delete": (lambda key: [key], True),
}


@pytest.mark.slow
@pytest.mark.parametrize("method", CALLS)
def test_each_method_waits_for_the_move(spot, do, method):
    cache, key, (arguments, expected) = spot.cache(), spot.key(), CALLS[method]
    cache.set(key, 7)
    full_key, _ = cache.region.locate_key(spot.writer._runtime, key)

    with moving(spot.owner, full_key):
        answer = do(cache, method, *arguments(key))

    answer = answer and answer.value if method == "get_entry" else answer
    assert ({key: 7} if method.endswith("many") else expected) == answer


@pytest.fixture(scope="module")
def gateways(make_standing):
    settings = {"redis": ANY_PORT, "host_lane": False}
    with patch("meshcache.config.gateways._OWN_PASSWORD", None):
        yield make_standing(settings, settings)


def locate(nodes, key):
    """Return the owner of a gateway's key, and its full key."""
    full_key, hashed = (
        nodes[0].cache("redis:0").region.locate_key(nodes[0]._runtime, key)
    )
    (owner,) = (node for node in nodes if node._runtime.store.holds(hashed))
    return owner, full_key


@pytest.mark.slow
@pytest.mark.parametrize("host", [0, 1])
@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("GET", b"7"),
        ("MGET", [b"7"]),
        ("EXISTS", 1),
        ("TTL", -1),
        ("STRLEN", 1),
        ("TYPE", "string"),
        ("GETDEL", b"7"),
        ("INCR", 8),
    ],
)
def test_each_gateway_command_waits_for_the_move(gateways, host, command, expected):
    owner, full_key = locate(gateways, "moved")
    with closing(Wire(port_of(gateways[host]))) as client:
        client.call("SET", "moved", 7)

        with moving(owner, full_key):
            assert expected == client.call(command, "moved")


@pytest.mark.slow
@pytest.mark.parametrize("host", [0, 1])
def test_a_move_does_not_abort_a_transaction_that_watches_the_key(gateways, host):
    with closing(Wire(port_of(gateways[host]))) as client:
        client.call("SET", "moved", 7)

        with moving(*locate(gateways, "moved")):
            assert "OK" == client.call("WATCH", "moved")

        assert [8] == client.transact("INCR moved")


# --- a damaged entry looks like one that is moving, but never comes back --------------


def damage(node, key):
    store, hashed = node._runtime.store, key_hash(key)
    entries = Entries(store.shared, store.headers[hashed >> store.shift].obj)
    _, offset = entries.find(key, hashed)
    entries.metas[offset + 1] ^= 1  # Its checksum.
    assert look(store, key) is False


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "arguments", "expected", "left"),
    [("delete", [], False, None), ("add", [1], True, 1), ("incr", [], 1, 1)],
)
def test_a_write_takes_a_damaged_entry_for_absent(
    spot, method, arguments, expected, left
):
    cache, key = spot.cache(), spot.key()
    cache.set(key, 7)
    damage(spot.owner, cache.region.locate_key(spot.writer._runtime, key)[0])

    assert expected == getattr(cache, method)(key, *arguments)
    assert left == spot.far().get(key)


@pytest.mark.slow
def test_a_read_that_gives_up_names_the_cause(make_node, caplog):
    node = make_node()
    cache = node.cache("c", outage_timeout=0)
    cache.set("key", 7)
    damage(node, cache.region.locate_key(node._runtime, "key")[0])

    assert cache.get("key") is None
    assert "a paused process is moving it, or it is damaged" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("host", [0, 1])
@pytest.mark.parametrize(("command", "expected"), [("WATCH", "OK"), ("INCR", 1)])
def test_the_gateway_takes_a_damaged_entry_for_absent(
    gateways, host, command, expected
):
    with closing(Wire(port_of(gateways[host]))) as client:
        client.call("SET", "damaged", 7)
        damage(*locate(gateways, "damaged"))

        assert expected == client.call(command, "damaged")


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
def test_two_values_that_nearly_fill_a_segment_survive_each_others_writes(kind, seed):
    bench, rng = Bench(kind, 40_000_000), random.Random(seed)
    ring = bench.segment_words[MAIN + Ring.SIZE]
    keys, written = (b"c\0own", b"c\0backup"), set()
    for number in range(60):
        part = 0.43 if number > 10 else rng.uniform(0.02, 0.2)
        bench.put(key := rng.choice(keys), bytes(int(ring * part)))
        written.add(key)

        assert all(bench.get(each) for each in written), number


@pytest.mark.parametrize("kind", KINDS)
def test_a_large_value_that_makes_room_for_its_successor_never_misses(kind):
    bench, key, answers = Bench("pure"), b"c\0large", set()
    size, reader = bench.segment_words[MAIN + Ring.SIZE] * 2 // 3, bench.enter(kind)
    bench.put(key, b"o" * size)

    def read():
        entry = look_in_segment([reader], bench.shared, key, key_hash(key), bench.now)
        answers.add(entry and entry.value[:1])

    with at_each_line_of_a_relocation(read, Allocator._put):
        bench.put(key, b"n" * size)

    assert {b"o", False, b"n"} == answers
    bench.put(key, None)
    assert not bench.segment_words[Words.RELOCATING]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.slow
def test_a_large_value_stays_until_its_successor_has_memory(kind):
    for seed in range(100):
        bench, rng = Bench(kind, 8_000_000, reserved=False), random.Random(seed)
        ring, version = bench.segment_words[MAIN + Ring.SIZE], 0
        for _ in range(4):
            entry = b"c\0large", bytes(int(ring * rng.uniform(0.3, 0.55)))
            while Code.RESERVE <= (code := bench.put(*entry, expected=version)) < 64:
                grow(bench.segment_words, code - Code.RESERVE, lambda *_: True)

            assert code >= Code.VERSION, seed
            version = code
