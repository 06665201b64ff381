"""Small segments in private memory, and helpers for using them.

Each test runs against both the Python segment and the compiled one.
"""

from __future__ import annotations

import mmap
from collections.abc import Callable
from typing import Any, Final

import pytest

from meshcache import native
from meshcache.clock import NEVER
from meshcache.hashing import PARTITIONS, key_hash
from meshcache.store.coherence.readers import Readers
from meshcache.store.coherence.tables import COPIES_AT, CoherenceTables
from meshcache.store.generations import NearStamp
from meshcache.store.layout import PAGE, SEGMENTS, Layout, shared_bytes
from meshcache.store.near import should_admit
from meshcache.store.record import Entry
from meshcache.store.segment import ANY, Segment, format_segment
from meshcache.store.shared import Shared
from meshcache.store.tags import Sketch
from meshcache.wire.messages import LoadLease

ME: Final = 7 << 16 | 3
DEAD: Final = 9 << 16 | 5
WALL: Final = 1_700_000_000_000_000_000
MAX_BYTES: Final = 1_600_000


class NoLock:
    """A lock that is always free, unless it is `stuck`."""

    def __init__(self) -> None:
        self.stuck = False

    def try_lock(self) -> bool:
        return not self.stuck

    def free(self) -> None:
        """Do nothing."""


class OneShelf:
    """A near cache with a default shelf."""

    def __init__(self, cache: Any) -> None:
        self.cache = cache
        self.only = cache.shelf("")
        self.entries = self.only.entries

    def __getattr__(self, name: str) -> Any:
        return getattr(self.cache, name)

    def __len__(self) -> int:
        return len(self.cache)

    def admits(self, hashed: int, generation: int = 0, size: int = 1000) -> bool:
        return should_admit(self.cache.doorkeeper, hashed, generation, size)

    def get(self, key: Any, now: float, shelf: Any = None) -> Any:
        return self.cache.get(key, now, shelf or self.only)

    def put(self, key: Any, value: Any, *, shelf: Any = None, **kept: Any) -> None:
        self.cache.put(key, value, shelf=shelf or self.only, **kept)


class Bench:
    """One segment that holds every partition."""

    def __init__(
        self,
        kind: str,
        max_bytes: int = MAX_BYTES,
        *,
        reserved: bool = True,
        grows: bool = False,
    ) -> None:
        self.layout = Layout.for_bytes(max_bytes)
        self.shared_memory = mmap.mmap(-1, shared_bytes(max_bytes))
        self.shared = Shared.format(
            self.shared_memory, host=1, boot=1, max_bytes=max_bytes
        )
        for partition in range(PARTITIONS):
            self.shared.floors[partition] = 0
        self.memory = mmap.mmap(-1, self.layout.total)
        format_segment(self.memory, self.layout, reserved=reserved, grows=grows)
        self.segment_words = memoryview(self.memory)[:PAGE].cast("Q")
        self.tables = CoherenceTables(mmap.mmap(-1, COPIES_AT), SEGMENTS)
        self.readers = Readers(self.tables, self.shared.host)
        self.woken: list[tuple[int, bool, tuple[int, ...]]] = []
        self.lock = NoLock()
        self.segment: Any = self.enter(kind)
        self.now = 100.0
        self.wall = WALL

    def enter(self, kind: str) -> Any:
        """Return the segment as another process of that kind would use it."""

        def wake(row: int, threads: bool, ports: tuple[int, ...]) -> None:  # noqa: FBT001
            self.woken.append((row, threads, ports))

        if kind == "pure":
            return Segment(
                self.shared,
                self.memory,
                lock=self.lock,
                alive=lambda holder: holder == ME,
                wake=wake,
                readers=self.readers,
            )
        return native.segment()(  # type: ignore[misc]
            self.shared_memory,
            self.memory,
            number=0,
            fd=-1,
            me=ME,
            wake=wake,
            entry=Entry,
            lease=LoadLease,
            coherence=self.tables.memory,
            stamp=1,
        )

    def put(
        self,
        key: bytes,
        value: bytes | None = b"value",
        *,
        expires: float = NEVER,
        expected: int = ANY,
    ) -> int:
        """Write a millisecond after the previous write; return the version or code."""
        self.wall += 1_000_000
        hashed = key_hash(key)
        return int(
            self.segment.write(
                key, hashed, value, expires, self.now, self.wall, expected
            )
        )

    def entry(self, key: bytes) -> Entry | None:
        found: Entry | None = self.segment.get(key, key_hash(key), self.now)
        return found

    def get(self, key: bytes) -> bytes | None:
        found = self.entry(key)
        return None if found is None else found.value

    def take(self, key: bytes, **given: Any) -> Any:
        """Ask for a key or for its lease."""
        asked = {
            "until": self.now + 30,
            "holder": ME,
            "newer_than": 0,
            "tags": (),
            "port": 0,
        } | given
        self.wall += 1_000_000
        hashed = key_hash(key)
        return self.segment.take(key, hashed, self.now, self.wall, *asked.values())

    def finish(
        self,
        lease: Any,
        key: bytes,
        value: bytes | None = b"loaded",
        parcel: bytes | None = None,
        expires: float = NEVER,
    ) -> int:
        """End a lease with a value; return the version or code."""
        self.wall += 1_000_000
        at = key_hash(key), value, expires, self.now, self.wall, parcel
        return int(self.segment.finish(lease, key, *at))


class Generations:
    """The generations and tag marks of a store."""

    def __init__(self, tags: Sketch | None = None) -> None:
        self.table = [0] * PARTITIONS
        self.tags = tags or Sketch([0, 0], [0] * 1024)

    def bump(self, partition: int) -> None:
        """Note a write."""
        self.table[partition] += 1

    def stamp(self, partition: int) -> NearStamp:
        generation = self.table[partition]
        return NearStamp(self.table, partition, generation, self.tags, self.tags.moves)


KINDS = [
    "pure",
    pytest.param(
        "compiled",
        marks=pytest.mark.skipif(not native.built, reason="nothing was compiled"),
    ),
]


@pytest.fixture(params=KINDS)
def make(request: pytest.FixtureRequest) -> Callable[..., Bench]:
    """Make benches whose segment is in Python, or compiled."""
    return lambda *args, **kwargs: Bench(request.param, *args, **kwargs)


@pytest.fixture
def bench(make: Callable[..., Bench]) -> Bench:
    return make()


slow_in_python = pytest.mark.parametrize(
    "make", [pytest.param("pure", marks=pytest.mark.slow), KINDS[1]], indirect=True
)
"""Marks a test as slow with the Python segment only."""
