"""CLIENT TRACKING: tells clients when a key in their own cache is stale.

A partition's generation changes with every write to it, so the tracker polls the
generations. Writes on other hosts do not show there, so their keys are invalidated soon
after each read. A client may get needless invalidations, but misses none.
"""

from __future__ import annotations

import asyncio
from heapq import heappop, heappush
from itertools import count
from typing import Final, NamedTuple, final

from meshcache.atomic.redis import resp
from meshcache.clock import monotonic
from meshcache.gateways.connection import Connection
from meshcache.gateways.keyspace import Keyspace
from meshcache.hashing import PARTITION_SHIFT, PARTITIONS

_POLL_INTERVAL: Final = 0.01

_REMOTE_SECONDS: Final = 0.1
"""How long a client may cache a key of another host, whose writes do not show here."""
_MAX_TRACKED_KEYS: Final = 1_000_000
"""With this many tracked keys, those that expire first are invalidated early."""


class TrackedKey(NamedTuple):
    """A key that a client has read. Instances sort by expiry."""

    expires: float
    serial: int
    client: Connection
    key: bytes
    partition: int
    generation: int


@final
class Tracker:
    """The keys that one gateway's clients may have cached. Confined to its loop."""

    def __init__(self, keyspace: Keyspace) -> None:
        self._keyspace = keyspace
        self._by_partition: dict[int, dict[int, TrackedKey]] = {}
        self._expiry_heap: list[TrackedKey] = []
        self._serials = count()
        self._active = asyncio.Event()
        self._snapshot = bytes(8 * PARTITIONS)

    def take_stamp(self, keyspace: Keyspace, key: bytes) -> tuple[int, int]:
        """Return a key's partition and its generation. Call this before the read."""
        partition = keyspace.locate(key)[1] >> PARTITION_SHIFT
        return partition, keyspace.runtime.generations[partition]

    def track_key(
        self, client: Connection, key: bytes, stamp: tuple[int, int], expires: float
    ) -> bytes:
        """Track a key until it expires or changes.

        Returns:
            an invalidation to send after the reply, if it changed during the read.
        """
        if not self._keyspace.runtime.store.shared.is_served(stamp[0]):
            expires = min(expires, monotonic() + _REMOTE_SECONDS)
        tracked = TrackedKey(expires, next(self._serials), client, key, *stamp)
        if tracked.generation != self._keyspace.runtime.generations[tracked.partition]:
            return _encode_invalidation(key)
        if len(self._expiry_heap) >= _MAX_TRACKED_KEYS:
            self._invalidate(heappop(self._expiry_heap))
        self._by_partition.setdefault(tracked.partition, {})[tracked.serial] = tracked
        heappush(self._expiry_heap, tracked)
        self._active.set()
        return b""

    def remove_client(self, client: Connection) -> None:
        """Stop tracking the keys of a client."""
        for keys in list(self._by_partition.values()):
            for tracked in [each for each in keys.values() if each.client is client]:
                self._untrack(tracked)

    async def run(self) -> None:
        """Send invalidations, until cancelled."""
        while True:
            await self._active.wait()
            self._invalidate_stale(monotonic())
            if not self._by_partition:
                self._expiry_heap.clear()
                self._active.clear()
            await asyncio.sleep(_POLL_INTERVAL)

    def _invalidate_stale(self, now: float) -> None:
        while self._expiry_heap and self._expiry_heap[0].expires <= now:
            self._invalidate(heappop(self._expiry_heap))
        generations = self._keyspace.runtime.generations
        snapshot = generations.tobytes()
        if snapshot == self._snapshot:
            return
        previous, self._snapshot = memoryview(self._snapshot).cast("Q"), snapshot
        for partition in list(self._by_partition):
            current = generations[partition]
            if previous[partition] != current:
                for tracked in list(self._by_partition[partition].values()):
                    if tracked.generation != current:
                        self._invalidate(tracked)

    def _untrack(self, tracked: TrackedKey) -> bool:
        """Remove a key; return False if it was removed before."""
        keys = self._by_partition.get(tracked.partition, {})
        if keys.pop(tracked.serial, None) is None:
            return False
        if not keys:
            del self._by_partition[tracked.partition]
        return True

    def _invalidate(self, tracked: TrackedKey) -> None:
        if self._untrack(tracked):
            tracked.client.push(_encode_invalidation(tracked.key))


def _encode_invalidation(key: bytes) -> bytes:
    return resp.push([resp.bulk(b"invalidate"), resp.bulk_array([key])], resp.RESP3)
