"""The compiled invalidator leaves the same marks and log as the one in Python."""

from __future__ import annotations

import random
from array import array
from contextlib import ExitStack

import pytest

from meshcache.clock import NEVER, monotonic, time_ns, version_at
from meshcache.codec.envelope import Envelope
from meshcache.engine.requests.immediate import _try_now
from meshcache.hashing import PARTITIONS, key_hash
from meshcache.host.recovery import map_recovery
from meshcache.host.stores import open_private_store
from meshcache.store.layout import Words
from meshcache.store.recovery.log import Progress
from meshcache.store.recovery.state import RecoveryState
from meshcache.store.tags import TagWord
from meshcache.wire import requests
from meshcache.wire.recovery import Extent, Invalidation
from tests.native.office import Office

EPOCH, NOW, WALL_NS = 8, 100.0, 1_700_000_000 * 10**9
TAG = Invalidation(5, Extent.TAGS, numbers=(7,))
CLEAR = Invalidation(6, Extent.CACHE, b"c")
KEY = b"c\0key"


class Host:
    """A store that holds every partition, with its outbox."""

    def __init__(self, stack):
        place = open_private_store(2_000_000, host=1)
        stack.callback(place.leave)
        self.store = store = place.store
        store.shared.floors[:] = array("Q", [0]) * PARTITIONS
        recovery = RecoveryState(store, map_recovery(store, None), NOW)
        self.outbox, self.invalidator = recovery.outbox, recovery.invalidator
        self.compiled = self.invalidator.compiled

    def put(self, key=KEY, tags=(7,), wall_ns=WALL_NS):
        value = Envelope(b"value", tags=tags).wrap()
        _try_now(self.store.write(key, key_hash(key), value, NEVER, NOW, wall_ns))

    def has(self, key=KEY):
        return self.store.get(key, key_hash(key), NOW) is not None

    def apply(self, record, progress=Progress.RECEIVED):
        return self.compiled.apply(
            self.store.segments, record, progress, 0, NOW, WALL_NS
        )

    def describe(self):
        shared, log = self.store.shared, self.outbox.broadcasts
        return {
            "header": shared.words.tobytes(),
            "caches": shared.cleared.slots.tobytes(),
            "sketch": shared.tags.slots.tobytes(),
            "table": shared.tags._table.tobytes(),
            "scrub": [words[Words.SCRUB_SLOT] for words in self.store.headers],
            "outbox": self.outbox.words.tobytes(),
            "log": log.memory.tobytes(),
        }


@pytest.fixture
def stack(compiled):
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def host(stack):
    made = Host(stack)
    made.put()
    return made


@pytest.fixture
def ask(compiled, stack, host):
    if not hasattr(compiled, "Desk"):
        pytest.skip("there is no epoll here")
    office = Office((host.store.segments, EPOCH, 1000, 1000, host.compiled))
    stack.callback(office.close)

    def send(strings):
        frame = requests.encode_request(requests.INVALIDATE, 1, EPOCH, strings)
        reply = office.ask(frame)
        return reply and [*requests.decode_reply(reply).items]

    return send


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_random_records_leave_the_same_bytes_as_in_python(stack, seed):
    rng, ours, reference = random.Random(seed), Host(stack), Host(stack)
    reference.invalidator.compiled = None
    tags = [0, *(rng.getrandbits(64) for _ in range(3000))]
    keys = [b"%s\0%d" % (name, n) for name in (b"a", b"a|f", b"b") for n in range(100)]
    for step in range(1, 1500):
        wall_ns = WALL_NS + step * 10**6 + rng.randrange(-(10**7), 10**7)
        entry = rng.choice(keys), tuple(rng.sample(tags, 2)), wall_ns
        some = tuple(rng.sample(tags, rng.choice([1, 1, 2, 20, 64])))
        record = Invalidation(step, Extent.TAGS, numbers=some)
        if rng.random() < 0.02:
            record = Invalidation(step, Extent.CACHE, rng.choice([b"a", b"a|f", b""]))
        progress = rng.choice([None, Progress.CONFIRMED, *[Progress.RECEIVED] * 5])
        progress = Progress.SENDING if step % 400 == 0 else progress
        version = rng.choice([0, version_at(wall_ns + 10**8), 2**63])
        terms = record, progress, version, NOW + step, wall_ns
        ours.put(*entry)
        reference.put(*entry)

        logged = ours.compiled.apply(ours.store.segments, *terms)
        assert (logged is None) == reference.store.shared.cleared.must_settle
        if logged is None:  # That is left to Python.
            _try_now(ours.store.settle_clears())
            logged = ours.compiled.apply(ours.store.segments, *terms)

        expected = _try_now(reference.invalidator.apply(*terms))
        assert logged is not None
        assert expected == (None if progress is None else logged)
        if step % 100 == 0:
            assert reference.describe() == ours.describe()
            assert [*map(reference.has, keys)] == [*map(ours.has, keys)]
    assert ours.store.shared.tags.state[TagWord.EPOCH] > 4
    assert ours.outbox.broadcasts.tail > 0


def test_a_clear_changes_all_generations_and_stamps(host):
    store, history = host.store, host.store.shared.history
    store.track_hosts([1, 2], NOW)
    tables = history.generations, history.resets, store.coherence.stamps
    seen = [{0} | set(table) for table in tables]
    for _ in range(3):
        assert host.apply(CLEAR)

        for table, earlier in zip(tables, seen, strict=True):
            (word,) = set(table)
            assert word not in earlier
            earlier.add(word)


def test_a_clear_leaves_the_same_stamps_as_in_python(stack):
    ours, reference = both = Host(stack), Host(stack)
    for each in both:
        each.store.track_hosts([1, 2], NOW)
        stamps = each.store.coherence.stamps
        stamps[:] = array("Q", range(0, len(stamps) << 33, 1 << 33))

    assert ours.apply(CLEAR)
    _try_now(reference.store.clear(CLEAR.name, WALL_NS))

    assert reference.store.coherence.stamps == ours.store.coherence.stamps


def test_a_mark_opens_no_closure(host):
    host.apply(CLEAR)

    _try_now(host.invalidator.mark(CLEAR, 0, WALL_NS))

    assert host.store.shared.closures.covers(KEY, b"value", NOW)


def test_records_without_an_id_get_different_ones(host):
    ids = [host.apply(TAG._replace(id=0))[0] for _ in range(3)]

    assert ids == [logged.record.id for logged in host.outbox.broadcasts.read()]
    assert 3 == len({*ids} - {0})


def hold_lock(host):
    assert host.store._guard.try_lock()


def corrupt_log(host):
    memory = host.outbox.broadcasts.memory
    memory[16:] = b"\xff" * (len(memory) - 16)
    memory[:8] = (len(memory) - 16).to_bytes(8, "little")


def replace_segment(host):
    host.store.headers[1][Words.MOVED] = 1


@pytest.mark.parametrize(
    "obstruct",
    [hold_lock, corrupt_log, replace_segment, lambda host: host.store.close()],
)
@pytest.mark.parametrize("record", [TAG, CLEAR])
def test_nothing_is_done_that_cannot_be_done_at_once(host, obstruct, record):
    obstruct(host)
    before = host.describe()

    assert host.apply(record) is None
    assert before == host.describe()
    assert (obstruct is hold_lock) != host.store._guard.try_lock()
    host.store._guard.free()


@pytest.mark.parametrize("record", [TAG, CLEAR])
def test_the_server_logs_the_first_round_and_applies_both(host, ask, record):
    ahead = version_at(time_ns() + 60 * 10**9)

    (first,) = ask(requests.encode_invalidations(ahead, [record]))
    assert not host.has()
    host.put(wall_ns=time_ns())
    assert host.has()
    (second,) = ask(requests.encode_invalidations(0, [record._replace(id=0)]))

    assert not host.has()
    assert requests.HIT == first[0] == second[0]
    assert ahead < first[2] < second[2]
    (logged,) = host.outbox.broadcasts.read()
    assert (record, Progress.RECEIVED) == (logged.record, logged.progress)
    assert logged.at == pytest.approx(monotonic(), abs=30)


def test_an_invalidation_wakes_no_engine(host, ask):
    host.store.watch(3, 9)

    assert 2 == len(ask(requests.encode_invalidations(0, [TAG, CLEAR])))
    assert 9 == host.store.shared.watchers[3]


def test_the_server_leaves_a_request_with_an_unusual_record_to_python(host, ask):
    version, tag = requests.encode_invalidations(0, [TAG])
    many = TAG._replace(numbers=tuple(range(65)))
    unusual = [
        [],
        [version],
        [version[:7], tag],
        [version, tag, tag[:-1]],
        [version, tag, tag[:8]],
        requests.encode_invalidations(0, [TAG, many]),
        requests.encode_invalidations(
            0, [TAG, CLEAR._replace(extent=Extent.EVERYTHING)]
        ),
    ]

    assert {None} == set(map(ask, unusual))
    assert host.has()


def test_nothing_leaks(host, check_leaks):
    check_leaks(lambda: host.apply(TAG), TAG, host.store.segments)
