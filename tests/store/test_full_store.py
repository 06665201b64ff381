"""A store that evicts all the time keeps what is reserved, by an exact oracle.

A seed draws the reservations, which are nearly full, and the sizes of sessions and
pages. Visitors then log in and out while pages turn the store over, short sessions and
locks expire, tenants clear their caches, the store is resized, and stops run short.
"""

from __future__ import annotations

import random
from collections import Counter, deque
from itertools import count

import pytest

from meshcache import native
from meshcache.clock import NEVER, monotonic, time_ns
from meshcache.hashing import PARTITIONS, key_hash
from meshcache.host import resize
from meshcache.host.stores import open_store
from meshcache.store import reserves
from meshcache.store.partitions import pack
from meshcache.store.segment import ANY, Code
from meshcache.store.stream import PASS_SHIFT, StreamBatch, StreamReader
from meshcache.wire.blocks import decode_block
from meshcache.wire.replication import SNAPSHOT_DONE, StreamCursor
from tests.host.test_stores import done, opened

ALL = pack(range(PARTITIONS))
NOISE = random.Random(0).randbytes(4_000_000)
COUNTERS = [b"counters\0%d" % number for number in range(300)]
HELD_LOCKS = [b"meshcache.locks\0held %d" % number for number in range(40)]
ROUNDS = 120
"""A round takes a second, after which its short sessions and locks have expired."""


def measure(key, value):
    """Return the bytes that an entry takes."""
    return 28 + len(key) + len(value) + 7 & -8


class Site:
    """A store of *size* bytes, and what it must have.

    Attributes:
        kept: the values that may not be lost.
        faults: how often each promise was broken.
    """

    def __init__(self, path, size, seed):
        rng = self.rng = random.Random(seed)
        self.handle, self.size = opened(open_store(path, size)), size
        self.store, self.now = self.handle.store, monotonic()
        self.kept, self.pages, self.faults = {}, {}, Counter()
        self.numbers, self.sessions = count(), deque()
        self.session_bytes = rng.choice([300, 400, 600])
        reserved = int(size * rng.uniform(0.3, 0.45))
        reserves.declare_reservation("sessions", reserved)
        reserves.declare_reservation("counters", size // 100)
        reserves.renew_reservations(self.store, self.now)
        each = measure(b"sessions\x001234567", bytes(self.session_bytes))
        capacity = int(reserved * rng.uniform(0.9, 0.99)) // each
        self.short_per_round = capacity // 16
        self.visitors = capacity - self.short_per_round

    def write(self, key, value, ttl=NEVER, expected=ANY):
        times = self.now + ttl, self.now, time_ns()
        return done(self.store.write(key, key_hash(key), value, *times, expected))

    def read(self, key):
        entry = self.store.get(key, key_hash(key), self.now)
        return None if entry is None else entry.value

    def draw_value(self, size):
        start = self.rng.randrange(1000)
        return NOISE[start : start + size]

    def keep(self, key, value):
        assert self.write(key, value) >= Code.VERSION
        self.kept[key] = value

    def log_in(self):
        self.sessions.append(key := b"sessions\0%07d" % next(self.numbers))
        self.keep(key, self.draw_value(self.session_bytes))

    def log_out(self):
        """End a recent session. Most of the old ones last for the whole run."""
        key = self.sessions.pop()
        self.sessions.rotate(-(self.rng.random() < 0.1))
        self.write(key, None)
        del self.kept[key]
        self.faults["a session outlived its logout"] += self.read(key) is not None

    def write_pages(self, total):
        while total > 0:
            tenant = self.rng.randrange(400) if self.rng.random() < 0.5 else 0
            key = b"tenant%d\0%d" % (tenant, self.rng.randrange(2000))
            size = int(100 * (self.size / 3200) ** self.rng.random())
            if self.write(key, value := self.draw_value(size)) >= Code.VERSION:
                self.pages[key] = hash(value)
            for _ in range(self.rng.choice([0, 3])):
                self.read(key)
            total -= size

    def count_and_lock(self):
        for key in self.rng.sample(COUNTERS, 30):
            self.faults["a counter is wrong"] += self.read(key) != self.kept.get(key)
            self.keep(key, b"%d" % (int(self.kept.get(key, 0)) + 1))
        for _ in range(200):  # Their long names take half of the limit for locks.
            name = b"%d" % next(self.numbers)
            key = b"meshcache.locks\0" + name.ljust(min(self.size, 64_000_000) // 8000)
            code = self.write(key, b"token", 0.5, expected=0)
            self.faults["a free lock was refused"] += code < Code.VERSION

    def clear_tenants(self):
        names = {b"tenant%d" % self.rng.randrange(1, 20_000) for _ in range(40)}
        for name in names:
            done(self.store.clear(name, time_ns()))
        for key in [key for key in self.pages if key.partition(b"\0")[0] in names]:
            self.pages[key] = None

    def run_round(self):
        self.now += 1
        for _ in range(4):
            for _ in range(self.visitors // 128):
                self.log_out()
                self.log_in()
            for _ in range(self.short_per_round // 4):
                key = b"sessions\0%07d" % next(self.numbers)
                self.write(key, self.draw_value(self.session_bytes), 0.5)
            self.write_pages(self.size // 128)
        self.count_and_lock()
        self.clear_tenants()

    def check(self, when):
        """Count the losses, and make up for them so that they are counted once."""
        for key, value in self.kept.items():
            if self.read(key) != value:
                self.faults[f"an entry was lost {when}"] += 1
                self.write(key, value)
        for key, digest in self.pages.items():
            value = self.read(key)
            self.faults["a page is old"] += value is not None and hash(value) != digest

    def resize(self, size):
        self.check("to eviction")
        self.store.shared.processes[1] = size
        resize.resize_if_needed(self.handle)
        assert self.store.shared.max_bytes == size
        self.check("in a resize")

    def stop_short(self):
        """Read the store as a new owner does, until the time for a third more is up."""
        self.check("to eviction")
        self.now += 1
        reader = StreamReader(self.store, always_logged=True)
        cursors = dict.fromkeys(range(len(self.store.segments)), StreamCursor())
        rankings = {n: reader.copy_ranks(n, 7, self.now) for n in cursors}
        unsent = set(self.kept)
        left = sum(measure(*entry) for entry in self.kept.items()) * 4 // 3
        while left > 0:
            n = min(cursors, key=lambda n: cursors[n].scan >> PASS_SHIFT)
            assert cursors[n].scan != SNAPSHOT_DONE, "the stop was to run short"
            batch = StreamBatch(self.size // 400, 2**31, self.now)
            cursors[n] = reader.read_snapshot(batch, n, cursors[n], ALL, rankings[n])
            unsent -= {record.key for record in decode_block(b"".join(batch.blocks))}
            left -= batch.size
        self.faults["an entry was lost in a stop"] += len(unsent)

    def run(self, rounds):
        for key in HELD_LOCKS:
            self.keep(key, b"token")
        for _ in range(self.visitors):
            self.log_in()
        self.write_pages(self.size)
        events = [
            self.stop_short,
            lambda: self.resize(int(self.size * self.rng.uniform(1.2, 2))),
            lambda: self.resize(self.size),
        ]
        for event in events:
            for _ in range(rounds // 4):
                self.run_round()
            event()
        for _ in range(rounds // 4):
            self.run_round()
        self.check("to eviction")


def case(kind, size, rounds, seed, *marks):
    return pytest.param(kind, size, rounds, seed, marks=[pytest.mark.slow, *marks])


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("kind", "size", "rounds", "seed"),
    [
        case("compiled", 64_000_000, 40, 0),
        case("pure", 6_000_000, 20, 1),
        *(case("compiled", 16_000_000, ROUNDS, n, pytest.mark.release) for n in (2, 3)),
        case("compiled", 256_000_000, 40, 4, pytest.mark.release),
        case("pure", 32_000_000, ROUNDS, 5, pytest.mark.release),
    ],
)
def test_reserved_sessions_counters_and_locks_are_never_lost(  # noqa: PLR0917
    tmp_path, monkeypatch, kind, size, rounds, seed
):
    if kind == "pure":
        monkeypatch.setattr(native, "segment", lambda: None)
    elif native.segment() is None:
        pytest.skip("nothing was compiled")
    monkeypatch.setattr(reserves, "_declared", {})
    site = Site(tmp_path / "user" / "cluster", size, seed)
    monkeypatch.setattr(resize, "monotonic", lambda: site.now)
    try:
        site.run(rounds)
        evicted = site.store.stats(1)["evicted_unexpired"]
    finally:
        site.handle.leave()

    assert {} == dict(+site.faults)
    assert evicted > 0
