"""A store that is sized by the memory guide keeps every live entry for weeks.

The oracle is a dict. The site writes as much as the guide allows for its store.
"""

from __future__ import annotations

import heapq
import random
from contextlib import closing
from typing import NamedTuple

import pytest

from meshcache import native
from meshcache.clock import time_ns
from meshcache.codec.envelope import Envelope
from meshcache.hashing import key_hash
from meshcache.host.stores import open_private_store
from meshcache.store.maintenance import retire_dead
from tests.host.test_stores import done, opened

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

MAX_BYTES = 16_000_000
LIVE_BYTES = (MAX_BYTES - 2_000_000) / 1.5
DAY = 86_400
MAINTENANCE_INTERVAL = 5
"""Seconds between the heartbeats of a store with one worker."""
CATALOG, PAGES = 1 | 2 << 32, 3 | 4 << 32


class Stored(NamedTuple):
    value: bytes
    expires: float
    tag: int
    size: int


class Site:
    """Visitors come in rushes. Only *idle_seconds* of each lull have maintenance."""

    def __init__(self, store, seed: int, idle_seconds: float) -> None:
        self.store, self.rng = store, random.Random(seed)
        self.idle_seconds = idle_seconds
        self.now = self.maintained_at = 100.0
        self.started_ns = time_ns()
        self.live: dict[bytes, Stored] = {}
        self.expiries: list[tuple[float, bytes]] = []
        self.size = self.peak = self.written = 0

    @property
    def wall_ns(self) -> int:
        return self.started_ns + int(self.now * 1e9)

    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.maintained_at = max(self.maintained_at, self.now - self.idle_seconds)
        while self.maintained_at + MAINTENANCE_INTERVAL <= self.now:
            self.maintained_at += MAINTENANCE_INTERVAL
            retire_dead(self.store, self.maintained_at)
        while self.expiries and self.expiries[0][0] <= self.now:
            _, key = heapq.heappop(self.expiries)
            if key in self.live and self.live[key].expires <= self.now:
                self.size -= self.live.pop(key).size

    def set(self, key: bytes, length: int, ttl: float, tag: int = 0) -> None:
        self.wait(0.0001)
        value = b"\0" + self.rng.randbytes(8) + bytes(length)
        value = Envelope(value, tags=(tag,)).wrap() if tag else value
        new = Stored(value, self.now + ttl, tag, len(key) + len(value) + 32)
        size = self.size + new.size - (self.live[key].size if key in self.live else 0)
        if size > LIVE_BYTES:
            return
        self.live[key], self.size, self.peak = new, size, max(self.peak, size)
        self.written += new.size
        heapq.heappush(self.expiries, (new.expires, key))
        times = new.expires, self.now, self.wall_ns
        done(self.store.write(key, key_hash(key), value, *times))

    def invalidate(self, tag: int) -> None:
        self.wait(0.01)
        done(self.store.invalidate_tags([tag], self.wall_ns))
        self.wait(0.01)
        for key in [key for key, stored in self.live.items() if stored.tag == tag]:
            self.size -= self.live.pop(key).size

    def load_catalog(self) -> None:
        if self.rng.random() < 0.5:
            self.invalidate(CATALOG)
        for number in range(12_000):
            self.set(b"catalog\0%d" % number, 250, 30 * DAY, CATALOG)

    def serve_rush(self) -> None:
        rng = self.rng
        length, ttl = rng.choice([4000, 15_000, 30_000]), rng.choice([3, 10, 60])
        for _ in range(8_000_000 // length):
            self.wait(rng.expovariate(3_500_000 / length / ttl))
            size = int(length * rng.uniform(0.5, 1.5))
            self.set(b"pages\0%d" % rng.randrange(5000), size, ttl, PAGES)
            session = b"sessions\0%d" % rng.randrange(7000)
            self.set(session, rng.randrange(100, 600), 14 * DAY)
            if rng.random() < 0.001:
                self.invalidate(PAGES)

    def count_lost(self) -> int:
        return sum(
            (self.store.get(key, key_hash(key), self.now) or [None])[0] != stored.value
            for key, stored in self.live.items()
        )


def run_site(seed: int, idle_seconds: float, days: int = 21) -> None:
    with closing(opened(open_private_store(MAX_BYTES))) as handle:
        site = Site(handle.store, seed, idle_seconds)
        for day in range(days):
            if day % 7 == 0:
                site.load_catalog()
            site.serve_rush()
            assert 0 == site.count_lost(), f"on day {day}"
            site.wait(DAY)

        assert 0 == sum(usage.evictions for usage in handle.store.usage().values())
        assert site.peak > 0.9 * LIVE_BYTES
        assert site.written > days * MAX_BYTES / 3


@pytest.mark.skipif(not native.built, reason="nothing was compiled")
@pytest.mark.parametrize(
    ("seed", "idle_seconds"),
    [(0, 60), (1, 600), pytest.param(2, DAY, marks=pytest.mark.release)],
)
def test_the_compiled_store_evicts_no_live_entry(seed, idle_seconds):
    run_site(seed, idle_seconds)


@pytest.mark.parametrize("days", [4, pytest.param(21, marks=pytest.mark.release)])
def test_the_python_store_evicts_no_live_entry(days, monkeypatch):
    monkeypatch.setattr(native, "segment", lambda: None)

    run_site(seed=0, idle_seconds=60, days=days)
