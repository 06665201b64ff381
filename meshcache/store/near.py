"""A process's own small cache of decoded objects: what a read asks first.

A hit is a dict lookup, an expiry check, a generation check and a mark. It takes no
lock and allocates nothing, so any thread may do it, and the memoizer spells it out
in its own body instead of calling `Near.get`; `shelf` is its region's own:

    entry = shelf.entries.get(key)
    if (
        entry is not None
        and entry.expires > now
        and entry.table[entry.partition] == entry.generation
    ):
        if entry.visited < VISITED_MAX:
            entry.visited += 1
        return entry.value

What makes that safe against a writer on another thread: an entry is made whole before
it enters the dict and never changes what it answers, so the reader has the entry of
its key or none; and it judges what it found by the counters of this very moment, so
an entry that was replaced or evicted meanwhile is used only while it is still right.

Writers take a lock. It is the one lock below `transport`: near belongs to the
application's threads, and the driver thread never touches it. It can be re-entered,
because a collected object's finalizer or a signal handler may run in the middle of a
writer and call the cache; such a call finds the cache busy and leaves its queues alone.
"""

from __future__ import annotations

from _thread import RLock
from array import array
from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any, Final, final

from meshcache.counters import Counters, counter, gauge
from meshcache.model import MISSING, Missing
from meshcache.store.generations import Stamp
from meshcache.store.policy import VISITED_MAX, NearEntry, NearShelf, S3Fifo

__all__ = ["VISITED_MAX", "Near", "NearCounters", "NearEntry", "NearShelf"]


_DOOR: Final = 2
"""Keys that were asked for lately and are remembered, for each entry that is kept."""


@dataclass(slots=True)
class NearCounters(Counters):
    """Decoded objects of this process."""

    entries: int = gauge("entries")
    bytes: int = gauge("their size as encoded", "bytes")
    evictions: int = counter("entries removed for room")
    evicted_unexpired: int = counter("of these, those that were still good")
    stale_dropped: int = counter(
        "entries that were expired or invalidated already when they were removed "
        "or replaced"
    )


@final
class Near:
    """Decoded objects by key, at most *max_entries* and *max_bytes* of weight.

    An entry's weight is the length of its encoded value, which is what is known of
    its size.

    Thread-safe.

    Attributes:
        door: the hashes of keys that were asked for lately; empty while there is room.
    """

    __slots__ = (
        "_busy",
        "_door_size",
        "_lock",
        "_max_bytes",
        "_policy",
        "door",
    )

    def __init__(self, max_entries: int, max_bytes: int) -> None:
        if max_entries == 0:
            # Turned off: whatever comes is heavier than nothing, and refused.
            max_entries, max_bytes = 1, -1
        self._policy = S3Fifo(max_entries, max_bytes)
        self._max_bytes = max_bytes
        self.door: array[int] = array("Q")
        self._door_size = _DOOR * max_entries
        self._lock = RLock()
        self._busy = False

    def __len__(self) -> int:
        return len(self._policy)

    @property
    def weight(self) -> int:
        """The weight of all entries."""
        return self._policy.weight

    def stats(self) -> dict[str, int]:
        """Return the counters by name."""
        evicted, (dead, alive) = self._policy.evicted, self._policy.dropped
        return NearCounters(len(self), self.weight, evicted, alive, dead).as_dict()

    def admits(self, hashed: int) -> bool:
        """Return whether what is cheap to read again is worth keeping.

        While there is room, always; after that when it was asked for not long ago. Most
        keys that are read once are not read again soon, and to keep one costs as much
        as to read it from another process's memory (TinyLFU's doorkeeper, TOS'17,
        section 3.4.2). Threads that ask at once may both be told either.

        Args:
            hashed: the hash of the key as the cluster knows it.
        """
        door = self.door
        if not door:
            return True
        slot = hashed % len(door)
        if door[slot] == hashed:
            return True
        door[slot] = hashed
        return False

    def shelf(self, name: str) -> NearShelf:
        """Return the shelf of that name: keys of their own, in the same room."""
        with self._lock:
            return self._policy.shelf(name)

    def get(self, key: Hashable, now: float, shelf: NearShelf) -> Any | Missing:
        """Return the value of *key* on *shelf*, or `MISSING`."""
        entry = shelf.entries.get(key)
        if (
            entry is None
            or entry.expires <= now
            or entry.table[entry.partition] != entry.generation
        ):
            return MISSING
        if entry.visited < VISITED_MAX:
            entry.visited += 1
        return entry.value

    def put(
        self,
        key: Hashable,
        value: object,
        *,
        expires: float,
        stamp: Stamp,
        weight: int,
        now: float,
        shelf: NearShelf,
    ) -> None:
        """Keep *value*, which was read under *stamp*; not if that no longer stands."""
        entry, policy = NearEntry(), self._policy
        entry.key = key
        entry.weight = weight
        entry.visited = 0
        entry.value = value
        entry.expires = expires
        entry.table = stamp.table
        entry.partition = stamp.partition
        entry.generation = stamp.generation
        with self._lock:
            if self._busy or stamp.table[stamp.partition] != stamp.generation:
                return
            self._busy = True
            try:
                if shelf.policy is not policy:
                    # The caller's region has moved to another node meanwhile.
                    shelf = policy.shelf(shelf.name)
                if expires <= now or weight > self._max_bytes:
                    # It is newer than what is here, though it cannot be kept itself.
                    policy.remove(key, shelf)
                else:
                    policy.store(entry, now, shelf)
                if policy.evicted and not self.door:
                    self.door = array("Q", bytes(8 * self._door_size))
            except BaseException:
                policy.clear()
                raise
            finally:
                self._busy = False
