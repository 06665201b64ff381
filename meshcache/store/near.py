"""The near cache: a process's own decoded objects, which every read checks first.

A hit is a dict lookup, a generation check, an expiry check and a counter update
(`operations.lookups.find_near`). It takes no lock. The generation is checked at the
time of the read, so an entry that was just replaced or evicted is only used while it is
still valid.

Writers take a lock, which the I/O thread never does. It is reentrant, because a
finalizer or signal handler may call the cache in the middle of a write; such a call
stores nothing.

Eviction is S3-FIFO (Yang et al., SOSP 2023, section 4), as docs/internals/store.md
describes. A new entry that is heavier than the small queue's share empties that queue
first, and is the next to be evicted.
"""

from __future__ import annotations

from _thread import RLock
from array import array
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Final, NamedTuple, final
from weakref import WeakValueDictionary

from meshcache.counters import Counters, counter, gauge
from meshcache.model import MISSING, Missing
from meshcache.store.generations import NearStamp
from meshcache.store.history import digest_of, digests_between

VISITED_MAX: Final = 3
"""The limit of `visited`. A higher one would keep once-popular entries too long."""

NOTE_INTERVAL: Final = 1.0
"""Seconds between two reads of an entry that count at its key's owner."""

_SMALL_SHARE: Final = 0.10
"""The small queue's share of the capacity."""
_CHANCES_MAX: Final = 1000
"""Entries that one insertion may spare. Without a limit it could traverse the main
queue three times.
"""
_DOORKEEPER_SLOTS_PER_ENTRY: Final = 2
"""Recently requested keys to remember, for each entry of capacity."""
_SMALL_VALUE_BYTES, _WINDOW_DIVISOR = 256, 16
"""Values below this size decode quickly, so their window is this many times shorter."""


@dataclass(slots=True, repr=False, eq=False)
class NearCounters(Counters):
    """The near cache: a process's decoded objects."""

    entries: int = gauge("entries in the near cache")
    bytes: int = gauge("encoded size of those entries", "bytes")
    evictions: int = counter("entries evicted from the near cache")
    evicted_unexpired: int = counter("evicted entries that were still valid")
    stale_dropped: int = counter(
        "entries that were expired or invalidated already when they were removed "
        "or replaced"
    )


@final
@dataclass(slots=True, eq=False)
class NearEntry:
    """A decoded value, its expiry, and the stamp that it was read under.

    An entry always belongs to the same key. Its value changes only while its generation
    is outdated, so readers must check the generation first. They increment `visited`
    without a lock; a lost count is harmless.

    It `expires` after `NOTE_INTERVAL`, or earlier with a lease, and a read then extends
    it, up to `limit`.
    """

    key: Hashable
    value: Any
    expires: float
    table: Sequence[int]
    partition: int
    generation: int
    weight: int
    shelf: NearShelf
    queue: _Queue
    stamp: NearStamp
    checkpoint: int | None
    tags: tuple[int, ...] = ()
    limit: float = 0.0
    visited: int = 0

    def is_valid(self, now: float) -> bool:
        """Return whether the entry is neither expired nor invalidated."""
        return (self.expires > now or self.extend(now)) and self._is_current()

    def _is_current(self) -> bool:
        return self.table[self.partition] == self.generation or self.revalidate()

    def extend(self, now: float) -> bool:
        """Note the read, and follow a renewed lease; return whether it is valid."""
        if self.limit <= now or self.stamp.read_until is None:
            return False
        # A renewal applies its invalidations first, so they are checked afterwards.
        until = min(self.limit, self.stamp.read_until())
        if until <= now or not self._is_current():
            return False
        self.expires = min(until, now + NOTE_INTERVAL)
        if (near := self.shelf.near) is not None:
            near.note_read(self.stamp.hashed)
        return True

    def revalidate(self) -> bool:
        """Adopt the partition's new generation if only other keys were written.

        Threads that race here can only leave an older state, which is checked again.
        """
        stamp, old, partition = self.stamp, self.checkpoint, self.partition
        if old is None or stamp.history is None:
            return False
        generation = stamp.history.generations[partition] + stamp.tag_sum
        new = stamp.history.checkpoint(partition)
        written = digests_between(old, new)
        if not written or digest_of(stamp.hashed) in written:
            self.checkpoint = None
            return False
        self.generation, self.checkpoint = generation, new
        return self.table[partition] == generation


@final
@dataclass(slots=True, weakref_slot=True, eq=False)
class NearShelf:
    """A namespace of keys within the near cache, sharing its capacity.

    Readers look up plain keys in it, instead of building and hashing a tuple. A shelf
    without a `near` stays empty.
    """

    name: str
    near: Near | None = None
    entries: dict[Hashable, NearEntry] = field(default_factory=dict)


@final
class _Queue(OrderedDict[NearEntry, None]):
    """Entries, the oldest first, and their weight."""

    __slots__ = ("weight",)

    def __init__(self) -> None:
        super().__init__()
        self.weight = 0


@final
class Near:
    """Decoded objects, at most *max_entries* and *max_bytes* of weight. Thread-safe.

    An entry's weight is the length of its encoded value.

    Attributes:
        note_read: called with the hash of a key whose entry is in use.
        doorkeeper: the hashes of recently requested keys; empty until the cache is
            full.
    """

    def __init__(
        self, max_entries: int, max_bytes: int, note_read: Callable[[int], object] = id
    ) -> None:
        self.note_read: Final = note_read
        self._max_entries = max_entries
        # With a negative limit, every entry is refused.
        self._max_bytes = max_bytes if max_entries else -1
        # Weak, so that a shelf is freed with its last entry and its last reader.
        self._shelves: WeakValueDictionary[str, NearShelf] = WeakValueDictionary()
        self._counters = NearCounters()
        # Hashes of evicted keys, direct-mapped. No key is expected to hash to 0.
        self._ghosts = array("q", bytes(8 * max_entries))
        self._lock = RLock()
        self._busy = False
        self._clear()

    def _clear(self) -> None:
        """Drop every entry, and start filling as if for the first time."""
        for shelf in list(self._shelves.values()):
            shelf.entries.clear()
        self._small, self._main = _Queue(), _Queue()
        self.doorkeeper: array[int] = array("Q")

    def __len__(self) -> int:
        return len(self._small) + len(self._main)

    @property
    def weight(self) -> int:
        """The weight of all entries."""
        return self._small.weight + self._main.weight

    def stats(self) -> dict[str, int]:
        """Return the counters by name."""
        return self._counters.as_dict() | {"entries": len(self), "bytes": self.weight}

    def shelf(self, name: str) -> NearShelf:
        """Return the shelf of that name, which exists while it is referenced."""
        with self._lock:
            return self._shelves.setdefault(name, NearShelf(name, self))

    def get(self, key: Hashable, now: float, shelf: NearShelf) -> Any | Missing:
        """Return the value of *key* on *shelf*, or `MISSING`."""
        entry = shelf.entries.get(key)
        if entry is None or not entry.is_valid(now):
            return MISSING
        if entry.visited < VISITED_MAX:
            entry.visited += 1
        return entry.value

    def put(  # noqa: PLR0917 - the hot path
        self,
        key: Hashable,
        value: object,
        expires: float,
        stamp: NearStamp,
        weight: int,
        now: float,
        shelf: NearShelf,
        tags: tuple[int, ...] = (),
    ) -> None:
        """Cache *value*, unless its *stamp* is outdated."""
        table, partition, generation = stamp.table, stamp.partition, stamp.generation
        checkpoint = stamp.history.checkpoint(partition) if stamp.history else None
        limit = expires
        if stamp.read_until is not None and now + NOTE_INTERVAL < expires:
            expires = now + NOTE_INTERVAL
        expires = min(expires, stamp.until)
        with self._lock:
            if self._busy or table[partition] != generation:
                return
            self._busy = True
            try:
                if shelf.near is not self:
                    # The caller's region has moved to another node meanwhile.
                    shelf = self.shelf(shelf.name)
                old = shelf.entries.get(key)
                alike = old is not None and old.table is table and old.weight == weight
                alike = alike and stamp.history is not None  # A copy has its own lease.
                if old is not None and alike and old.generation != generation:
                    # Reuse the entry. It becomes valid after its value is set.
                    old.value = value
                    old.expires, old.limit = expires, limit
                    old.tags = tags
                    old.generation = generation
                    old.checkpoint = checkpoint
                    self._counters.stale_dropped += 1
                else:
                    read = key, value, expires, table, partition, generation, weight
                    new = NearEntry(*read, shelf, self._small, stamp, checkpoint, tags)
                    new.limit = limit
                    self._store(new, old, now)
            except BaseException:
                self._clear()
                raise
            finally:
                self._busy = False

    def _store(self, entry: NearEntry, old: NearEntry | None, now: float) -> None:
        """Remove the *old* entry, and store *entry* if it is unexpired and fits."""
        if old is not None:
            del old.queue[old], old.shelf.entries[old.key]
            old.queue.weight -= old.weight
            entry.queue, entry.visited = old.queue, old.visited
            self._counters.stale_dropped += not old.is_valid(now)
        elif self.doorkeeper:
            ghost = hash((entry.shelf.name, entry.key))
            if self._ghosts[ghost % self._max_entries] == ghost:
                entry.queue = self._main
        if entry.expires <= now or entry.weight > self._max_bytes:
            return
        self._evict_to_fit(entry.weight, now)
        if old is None and not self.doorkeeper and self._small_is_full(entry.weight):
            entry.queue = self._main
        entry.queue[entry] = None
        entry.queue.weight += entry.weight
        entry.shelf.entries[entry.key] = entry

    def _small_is_full(self, weight: int) -> bool:
        """Return whether an entry of this weight would overfill the small queue."""
        small = self._small
        return (
            len(small) >= _SMALL_SHARE * self._max_entries
            or small.weight + weight > _SMALL_SHARE * self._max_bytes
        )

    def _evict_to_fit(self, weight: int, now: float) -> None:
        """Evict until one more entry, of that weight, will fit."""
        small, main, chances = self._small, self._main, _CHANCES_MAX
        while (
            len(small) + len(main) >= self._max_entries
            or small.weight + main.weight + weight > self._max_bytes
        ):
            self.doorkeeper = self.doorkeeper or array("Q", [0]) * (
                _DOORKEEPER_SLOTS_PER_ENTRY * self._max_entries
            )
            is_next = not main or (small and self._small_is_full(weight))
            queue = small if is_next else main
            entry, _ = queue.popitem(last=False)
            queue.weight -= entry.weight
            alive = entry.is_valid(now)
            if alive and entry.visited > 0 and chances:
                chances -= 1
                entry.visited = 0 if queue is small else entry.visited - 1
                entry.queue, main[entry] = main, None
                main.weight += entry.weight
                continue
            del entry.shelf.entries[entry.key]
            self._counters.evictions += 1
            self._counters.evicted_unexpired += alive
            self._counters.stale_dropped += not alive
            if alive and queue is small:
                ghost = hash((entry.shelf.name, entry.key))
                self._ghosts[ghost % self._max_entries] = ghost


def should_admit(
    doorkeeper: array[int], hashed: int, generation: int, size: int
) -> bool:
    """Return whether a value from the host store is worth caching.

    Caching costs as much as several reads from the store. So a full cache admits a key
    only if it was requested recently under the same *generation* (TinyLFU's doorkeeper,
    TOS 2017, section 3.4.2). Races between threads are harmless.
    """
    asked = hashed ^ generation
    places = (
        len(doorkeeper) // _WINDOW_DIVISOR + 1
        if size < _SMALL_VALUE_BYTES
        else len(doorkeeper)
    )
    if not doorkeeper or doorkeeper[slot := asked % places] == asked:
        return True
    doorkeeper[slot] = asked
    return False


# --- Find the most read near entries, at no cost to readers -------------------------
#
# Readers increment an entry's `visited` only up to a small maximum. To count every
# read, the counters are briefly set far below zero, and restored afterwards. A popular
# entry may be evicted meanwhile, which costs one read from the host store.

WATCHED: Final = 20_000
"""The most entries to sample. The oldest are chosen."""

_LOW: Final = -(1 << 40)


class Read(NamedTuple):
    """A near entry that was read, and how often."""

    shelf: int
    key: Hashable
    hashed: int
    reads: int


def count_reads(
    shelves: Iterable[dict[Hashable, NearEntry]], wait: Callable[[], object]
) -> list[Read]:
    """Return the entries that other threads read while *wait* runs. Not reentrant.

    Args:
        shelves: the entries of each shelf; a `Read` refers to one by its index.
        wait: sleeps for the sampling period.
    """
    watched = list(shelves)
    earned: dict[tuple[int, Hashable], int] = {}
    for shelf, entries in enumerate(watched):
        for key in islice(list(entries), WATCHED - len(earned)):
            entry = entries.get(key)
            if entry is not None:
                earned[shelf, key] = max(0, entry.visited)
                entry.visited = _LOW
    wait()
    found = []
    for (shelf, key), before in earned.items():
        # It may have been replaced; then the new entry has the old one's count.
        entry = watched[shelf].get(key)
        if entry is None or entry.visited >= 0:
            continue
        reads = entry.visited - _LOW
        entry.visited = min(VISITED_MAX, before + reads)
        if reads:
            found.append(Read(shelf, key, entry.stamp.hashed, reads))
    return found
