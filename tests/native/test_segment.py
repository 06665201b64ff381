"""The compiled segment gives the same results and bytes as the Python one."""

from __future__ import annotations

import itertools as it
import random

import pytest

from meshcache import native
from meshcache.clock import NEVER
from meshcache.codec.envelope import Envelope, Kind
from meshcache.hashing import PARTITIONS, key_hash
from meshcache.store.accounts import hash_cache
from meshcache.store.blocks import LOG_LOST, Selection
from meshcache.store.layout import (
    ARRIVING_BIT,
    BACKUP_BIT,
    CLOSED,
    LEAVING_BIT,
    MAIN,
    SEGMENT_SHIFT,
    SEGMENTS,
    SMALL,
    Ring,
    SharedHeader,
    Words,
)
from meshcache.store.record import hash_of, parcel_key
from meshcache.store.segment import ANY, Code
from meshcache.wire.messages import LoadLease
from tests.store.conftest import DEAD, ME, Bench

RED = 5 | 6 << 32
WIDE = *range(1 << 40, (1 << 40) + 39), RED
STEPS = 3000

pytestmark = pytest.mark.skipif(not native.built, reason="nothing was compiled")


class Twins:
    """Two segments to which the same happens."""

    def __init__(self, rng: random.Random) -> None:
        size = rng.choice([1_600_000, 2_000_000, 4_000_000])
        self.both = Bench("pure", size), Bench("compiled", size)
        self.rng = rng
        self.now, self.wall = 100.0, 1_700_000_000_000_000_000
        count = rng.choice([50, 500, 5000])
        # Two variants of one function's keys among them.
        parts = [b"c\0", b"c|x\0", b"\x01--one--c|f\0", b"\x01--two--c|f\0"]
        parts = [*parts * 10, *[b"meshcache.locks\0"] * 3]
        parts += [b"cache%d\0" % number for number in range(30)]
        keys = (
            rng.choice(parts) + b"%d" % (n // 2) * rng.choice([1, 9])
            for n in it.count()
        )
        theirs = (key for key in keys if not key_hash(key) >> SEGMENT_SHIFT)
        self.keys = list(it.islice(theirs, count))
        for bench in self.both:
            sizes = [0, 0, 200_000, 2**64 - 1]
            for row, cache in enumerate((b"c", b"cache1", b"cache2")):
                at = SharedHeader.RESERVATIONS + 3 * row
                bench.shared.words[at] = hash_cache(cache)
                bench.shared.words[at + 1] = sizes[(len(self.keys[row]) + size) % 4]
        self.read = {SMALL: 0, MAIN: 0}
        self.heard = 0
        self.leases: list[tuple[LoadLease, bytes]] = []

    def do(self, name, *arguments):
        """Have both do the same, and return what they return."""
        pure, compiled = (getattr(b.segment, name)(*arguments) for b in self.both)
        assert (type(pure), pure) == (type(compiled), compiled), (name, arguments)
        return pure

    def value(self):
        body = self.rng.randbytes(1) * self.rng.choice([0, 10, 100, 100, 3000, 20_000])
        match self.rng.randrange(10):
            case 0:
                return Envelope(body, tags=(RED,)).wrap()
            case 1:
                return Envelope(body, kind=Kind.ERROR).wrap()
            case 2 if not self.rng.randrange(3):
                wide = Envelope(body, tags=WIDE[: self.rng.choice([17, 40])]).wrap()
                return self.rng.choice([wide, wide, wide[:16], wide[:150]])
        return body

    def step(self):
        """Do something to some key."""
        rng = self.rng
        self.now += rng.random() / 100
        self.wall += rng.randrange(2_000_000)
        key = rng.choice(self.keys)
        hashed = key_hash(key)
        expires = rng.choice([NEVER, self.now + 0.5, self.now + 5, self.now - 1])
        times = expires, self.now, self.wall
        match rng.choice(
            ("get", "get", "write", "write", "take", "finish", "merge", "news", "rare")
        ):
            case "get":
                self.do("get", key, hashed, self.now)
            case "write":
                found = self.do("get", key, hashed, self.now)
                expected = rng.choice([ANY, ANY, 0, found.version if found else 5])
                parts = b"x" + self.value(), memoryview(self.value()), b"end"
                tagged = Envelope(b"", tags=(RED,)).wrap(), *parts
                value = rng.choice([self.value(), self.value(), parts, tagged, None])
                self.do("write", key, hashed, value, *times, expected)
            case "take":
                until = self.now + rng.choice([0.1, 3])
                tags = rng.choice([(), (RED,), WIDE])
                asked = until, rng.choice([ME, ME, DEAD]), rng.choice([0, 0, 2**60])
                port = rng.choice([0, 1, rng.randrange(65_536)])
                at = key, hashed, self.now, self.wall
                lease = self.do("take", *at, *asked, tags, port)
                if isinstance(lease, LoadLease) and lease.version:
                    self.leases.append((lease, key))
            case "finish" if self.leases:
                lease, key = self.leases.pop(rng.randrange(len(self.leases)))
                hashed, value = key_hash(key), self.value()
                parcel = rng.choice([None, b"=" + value])
                value = rng.choice([value, value, None])
                self.do("finish", lease, key, hashed, value, *times, parcel)
                name = parcel_key(lease.token, hashed)
                self.do("get", name, hash_of(name), self.now)
            case "merge":
                ahead = rng.choice([-5000, -20, 0, 20]) << 16
                version = (self.wall // 10**6 << 16) + ahead
                self.do("merge", key, hashed, self.value(), version, *times)
                self.do("get_left", key, hashed, self.now)
            case "news":
                self.news()
            case "rare" if not rng.randrange(20):
                self.rare()

    def news(self):
        """Read what was written since the last time, or some of it."""
        some = self.rng.randbytes(PARTITIONS // 8)
        copier = self.rng.choice([0, 1])
        for bench in self.both:
            bench.shared.words[SharedHeader.COPIER] = copier
        for ring, start in self.read.items():
            head = self.both[0].segment.words[ring + Ring.HEAD]
            most = self.rng.choice([9, 10**6])
            selection = Selection(some, self.now, most, 500)
            reached, _, records, _ = self.do("read_log", selection, ring, start, head)
            self.read[ring] = head if reached == LOG_LOST else reached
            self.heard += records

    def rare(self):
        """Clear a cache or a tag, or do many writes at once."""
        rng = self.rng
        stamped = self.both[0].segment.words[Words.STAMPED]
        version = self.both[0].shared.mark_version([stamped], self.wall)
        what = rng.randrange(5)
        self.now += rng.choice([0, 0, 0, 0, 2000])  # Some caches become abandoned.
        cache = rng.choice([b"c", b"c|x", b"d"])
        others = [rng.getrandbits(64) for _ in range(400)]
        for bench in self.both:
            if what == 0:
                bench.shared.clear(cache, version)
            elif what == 1:
                bench.shared.mark_tags([RED, *others], version)
        self.do("scrub")
        self.do("survey", self.now)
        self.do("rank_slots", self.now)
        if what == 3:
            # Some partitions go to another host, and what there was of others is freed.
            for partition in range(PARTITIONS // SEGMENTS):
                copied = LEAVING_BIT | BACKUP_BIT
                others = (
                    LEAVING_BIT,
                    ARRIVING_BIT,
                    CLOSED,
                    copied,
                    copied | ARRIVING_BIT,
                )
                word = rng.choice([0, 0, 0, *others])
                for bench in self.both:
                    bench.shared.floors[partition] = word
            self.do("sweep", rng.choice([0, 100]))
        if what == 4:
            some = rng.randbytes(PARTITIONS // 8)
            slots = rng.choice([0, self.both[0].layout.slots])
            ranks = bytes(rng.choices(range(4), k=slots))
            selection = Selection(some, self.now, 10**6, 500)
            self.do("read_snapshot", selection, 0, ranks, rng.randrange(4))
        if what == 2:
            keys = self.keys[:9]
            values = [rng.choice([self.value(), None]) for _ in keys]
            self.write_many(keys, values, rng.choice([NEVER, self.now]))

    def write_many(self, keys, values, expires):
        """Have both do many writes, as far as they go under one lock."""
        came = [bytearray(len(keys)) for _ in self.both]
        reached = [
            bench.segment.write_many(
                0, 0, keys, values, [expires] * len(keys), outcomes, self.now, self.wall
            )
            for bench, outcomes in zip(self.both, came, strict=True)
        ]
        assert (reached[0], came[0]) == (reached[1], came[1])


@pytest.mark.release_unless(seed=[6, 7, 8])
@pytest.mark.parametrize(
    "seed", [6, *(pytest.param(n, marks=pytest.mark.slow) for n in range(7, 18))]
)
def test_random_operations_give_the_same_results_and_bytes(seed):
    twins = Twins(random.Random(seed))
    for step in range(STEPS):
        twins.step()
        if step % 500 == 0 or step == STEPS - 1:
            pure, compiled = twins.both
            assert pure.woken == compiled.woken
            assert pure.memory[:] == compiled.memory[:], step
            assert pure.shared_memory[:] == compiled.shared_memory[:], step
    assert twins.heard


@pytest.mark.parametrize(
    "arguments",
    [
        (),
        ("k", 1, b"", 1.0, 1.0, 1),
        (b"k", -1, b"", 1.0, 1.0, 1),
        (b"k", 1, "", 1.0, 1.0, 1),
        (b"k", 1, b"", None, 1.0, 1),
        (b"k" * 65_536, 1, b"", 1.0, 1.0, 1),
    ],
)
def test_invalid_arguments_raise_and_release_the_lock(arguments):
    bench = Bench("compiled")
    with pytest.raises((TypeError, OverflowError)):
        bench.segment.write(*arguments)

    assert Code.VERSION < bench.put(b"c\0k")


@pytest.mark.slow
def test_no_reference_or_memory_leaks(check_leaks):
    bench = Bench("compiled")
    key, value = b"c\0key", bytes(100)

    def work():
        bench.put(key, value)
        bench.get(key)
        bench.put(key, None)
        lease = bench.take(key)
        bench.take(key, port=5)
        bench.finish(lease, key, value, b"=" + value)
        bench.take(key)
        bench.woken.clear()

    check_leaks(work, key, value, bench.segment)
