"""A store that evicts all the time keeps what is reserved, by an exact oracle.

A seed draws the reservations, which are nearly full, and the sizes of sessions and
pages. Visitors then log in and out while pages turn the store over, short sessions and
locks expire, tenants clear their caches, the store is resized, and stops run short.
"""

from __future__ import annotations

import os
import random
import re
import subprocess
import sys
from collections import Counter, deque
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from meshcache import native
from meshcache.clock import NEVER, monotonic, time_ns
from meshcache.hashing import PARTITIONS, key_hash
from meshcache.host import resize
from meshcache.host.pressure import manage_memory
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
    """A store of *size* bytes, unless it asks for *max_bytes*, and what it must have.

    Attributes:
        kept: the values that may not be lost.
        faults: how often each promise was broken.
    """

    def __init__(self, path, size, seed, max_bytes=0):
        rng = self.rng = random.Random(seed)
        self.handle, self.size = opened(open_store(path, max_bytes or size)), size
        self.store, self.now = self.handle.store, monotonic()
        self.kept, self.pages, self.faults = {}, {}, Counter()
        self.sizes = [self.store.shared.max_bytes]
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
        self.check("in a resize")
        self.sizes.append(self.store.shared.max_bytes)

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

    def run(self, rounds, sizes):
        for key in HELD_LOCKS:
            self.keep(key, b"token")
        for _ in range(self.visitors):
            self.log_in()
        self.write_pages(self.size)
        for event in (self.stop_short, *(partial(self.resize, n) for n in sizes)):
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
    sizes = [int(size * site.rng.uniform(1.2, 2)), size]
    try:
        site.run(rounds, sizes)
        evicted = site.store.stats(1)["evicted_unexpired"]
    finally:
        site.handle.leave()

    assert {} == dict(+site.faults)
    assert evicted > 0
    assert sizes == site.sizes[1:]


MB = 1_000_000


@contextmanager
def limit_by_tmpfs(size):
    with TemporaryDirectory() as folder:
        mount = ["mount", "-t", "tmpfs", "-o", f"size={size}", "tmpfs", folder]
        if subprocess.run(mount, capture_output=True, check=False).returncode:
            pytest.skip("cannot mount a tmpfs")
        try:
            yield Path(folder)
        finally:
            subprocess.run(["umount", "--lazy", folder], check=True)


@contextmanager
def limit_by_cgroup(size):
    """Move this process to a new cgroup, which is charged only for its new memory."""
    own = re.search(r":memory:/(.*)", Path("/proc/self/cgroup").read_text())
    parent = Path("/sys/fs/cgroup/memory", own[1] if own else "missing")
    if not os.access(parent, os.W_OK):
        pytest.skip("needs the memory controller of cgroup v1")
    with ExitStack() as stack:
        (group := parent / f"full-store-{os.getpid()}").mkdir()
        stack.callback(group.rmdir)
        (group / "memory.limit_in_bytes").write_text(str(size))
        (group / "cgroup.procs").write_text("0")
        stack.callback((parent / "cgroup.procs").write_text, "0")
        yield Path(stack.enter_context(TemporaryDirectory(dir="/dev/shm")))


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs a tmpfs or a cgroup")
@pytest.mark.release_unless(first=[1000 * MB])
@pytest.mark.parametrize("first", [32 * MB, 256 * MB, 1000 * MB])
@pytest.mark.parametrize(
    ("limit", "size", "name"),
    [
        (limit_by_tmpfs, 64 << 20, "file system at"),
        (limit_by_cgroup, 256 << 20, "memory limit"),
    ],
    ids=["tmpfs", "cgroup"],
)
def test_nothing_reserved_is_lost_in_less_memory_than_max_bytes(  # noqa: PLR0917
    monkeypatch, caplog, limit, size, name, first
):
    monkeypatch.setattr(reserves, "_declared", {})
    with limit(size) as folder:
        site = Site(folder / "user" / "cluster", 32 * MB, first, first)
        monkeypatch.setattr(resize, "monotonic", lambda: site.now)
        try:
            site.run(32, [2000 * MB, 32 * MB, 512 * MB, 40 * MB, 512 * MB])
            manage_memory(site.handle)
        finally:
            site.handle.leave()

    assert {} == dict(+site.faults)
    grown, least, regrown, less, _ = site.sizes[1:]
    assert (32 * MB, 40 * MB) == (least, less)
    assert size / 2 < min(grown, regrown) <= max(site.sizes) < size
    (warning,) = (text for text in caplog.messages if "max_bytes" in text)
    assert name in warning
    assert f"(now {size >> 20}MiB)" in warning


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs a tmpfs")
def test_nothing_reserved_is_lost_if_others_take_the_memory_later(monkeypatch):
    monkeypatch.setattr(reserves, "_declared", {})
    with limit_by_tmpfs(270 * MB) as folder:
        site = Site(folder / "user" / "cluster", 40 * MB, 1, 256 * MB)
        monkeypatch.setattr(resize, "monotonic", lambda: site.now)
        with (folder / "others").open("wb") as others:
            os.posix_fallocate(others.fileno(), 0, 206 * MB)
        try:
            site.run(32, [512 * MB])
        finally:
            site.handle.leave()

    assert {} == dict(+site.faults)
    assert [256 * MB] * 2 == site.sizes
