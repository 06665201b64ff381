"""A process's own small cache of decoded objects: what a read asks first.

A hit is a dict lookup, a generation check, an expiry check and a mark (`Near.get`,
which hot paths spell out). It takes no lock and allocates nothing, so any thread may do
it. A reader judges what it found by the generation of this very moment, so an entry
that was replaced or evicted meanwhile is used only while it is still right.

Writers take a lock. It is the one lock below `transport`: near belongs to the
application's threads, and the driver thread never touches it. It can be re-entered,
because a collected object's finalizer or a signal handler may run in the middle of a
writer and call the cache; such a call finds the cache busy and leaves its queues alone.

**When there is no room**, in entries or in weight, S3-FIFO says what stays (Yang et
al., "FIFO queues are all you need for cache eviction", SOSP'23, section 4). A newcomer
enters *small*; what is read while it waits there moves on to *main*, the rest is
evicted and leaves a ghost, its hash. At the end of main an entry that was read goes
round again, with its count lowered by one; an unread one is evicted. A newcomer that
the ghosts remember enters main directly.

While the cache fills for the first time, what does not fit small goes straight to main,
so that of a loop much longer than the cache a part stays. A newcomer that is heavier
than small's share empties small before it takes from main, and is the next to leave.
"""

from __future__ import annotations

from _thread import RLock
from array import array
from collections import OrderedDict
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, final
from weakref import WeakValueDictionary

from meshcache.counters import Counters, counter, gauge
from meshcache.model import MISSING, Missing
from meshcache.store.generations import Stamp
from meshcache.store.history import digest_of, digests_between

__all__ = ["VISITED_MAX", "Near", "NearCounters", "NearEntry", "NearShelf", "admits"]

VISITED_MAX: Final = 3
"""Where `visited` stops. More would let an entry that was once popular stay long."""

_SMALL: Final = 0.10
"""Small's share of the room."""
_CHANCES_MAX: Final = 1000
"""Entries that one newcomer may spare before it evicts read ones too: without a
bound, one insertion after a busy time would walk all of main three times."""
_DOOR: Final = 2
"""Keys that were asked for lately and are remembered, for each entry that is kept."""
_CHEAP, _SOONER = 256, 16
"""A value below so many bytes is soon decoded: it must be asked for so much sooner."""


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
@dataclass(slots=True, eq=False)
class NearEntry:
    """A decoded value, until when it may be used, and the stamp it was read under.

    It belongs to one key for ever, and gets another value only while it is stale. So a
    reader has to look at the generation first. Readers raise `visited`, without a lock:
    two at once may lose a count or pass the maximum by one, and neither matters.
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
    stamp: Stamp
    checkpoint: int | None
    tags: tuple[int, ...] = ()
    visited: int = 0

    def lives(self, now: float) -> bool:
        """Whether it may still be used."""
        return self.expires > now and (
            self.table[self.partition] == self.generation or self.revalidate()
        )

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
    """Some of a cache's entries, with keys of their own; room is of the whole cache.

    So a reader that knows its shelf finds an entry by a plain key, where one dict for
    all would need a tuple made and hashed at each look. One of no cache stays empty.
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

    An entry's weight is the length of its encoded value, which is what is known of
    its size.

    Attributes:
        door: the hashes of keys that were asked for lately; empty while there is room.
    """

    def __init__(self, max_entries: int, max_bytes: int) -> None:
        self._max_entries = max_entries
        # Turned off: whatever comes is heavier than nothing, and refused.
        self._max_bytes = max_bytes if max_entries else -1
        # Weak, so that a shelf is forgotten with its last entry and its last reader.
        self._shelves: WeakValueDictionary[str, NearShelf] = WeakValueDictionary()
        self._counters = NearCounters()
        # Each takes the place of another one. No key is expected to hash to 0.
        self._ghosts = array("q", bytes(8 * max_entries))
        self._lock = RLock()
        self._busy = False
        self._clear()

    def _clear(self) -> None:
        """Let every entry go, and fill as if for the first time."""
        for shelf in list(self._shelves.values()):
            shelf.entries.clear()
        self._small, self._main = _Queue(), _Queue()
        self.door: array[int] = array("Q")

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
        """Return the shelf of that name. It exists as long as somebody holds it."""
        with self._lock:
            return self._shelves.setdefault(name, NearShelf(name, self))

    def get(self, key: Hashable, now: float, shelf: NearShelf) -> Any | Missing:
        """Return the value of *key* on *shelf*, or `MISSING`."""
        entry = shelf.entries.get(key)
        if entry is None or not entry.lives(now):
            return MISSING
        if entry.visited < VISITED_MAX:
            entry.visited += 1
        return entry.value

    def put(  # noqa: PLR0917 - the hot path
        self,
        key: Hashable,
        value: object,
        expires: float,
        stamp: Stamp,
        weight: int,
        now: float,
        shelf: NearShelf,
        tags: tuple[int, ...] = (),
    ) -> None:
        """Keep *value*, which was read under *stamp*; not if that no longer stands."""
        table, partition, generation = stamp.table, stamp.partition, stamp.generation
        checkpoint = stamp.history.checkpoint(partition) if stamp.history else None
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
                if old is not None and alike and old.generation != generation:
                    # Reuse the entry. It becomes valid after its value is set.
                    old.value = value
                    old.expires = expires
                    old.tags = tags
                    old.generation = generation
                    old.checkpoint = checkpoint
                    self._counters.stale_dropped += 1
                else:
                    read = key, value, expires, table, partition, generation, weight
                    new = NearEntry(*read, shelf, self._small, stamp, checkpoint, tags)
                    self._store(new, old, now)
            except BaseException:
                self._clear()
                raise
            finally:
                self._busy = False

    def _store(self, entry: NearEntry, old: NearEntry | None, now: float) -> None:
        """Keep *entry* in place of the *old* one, which goes in any case."""
        if old is not None:
            del old.queue[old], old.shelf.entries[old.key]
            old.queue.weight -= old.weight
            entry.queue, entry.visited = old.queue, old.visited
            self._counters.stale_dropped += not old.lives(now)
        elif self.door:
            ghost = hash((entry.shelf.name, entry.key))
            if self._ghosts[ghost % self._max_entries] == ghost:
                entry.queue = self._main
        if entry.expires <= now or entry.weight > self._max_bytes:
            return
        self._make_room(entry.weight, now)
        if old is None and not self.door and self._small_is_full(entry.weight):
            entry.queue = self._main
        entry.queue[entry] = None
        entry.queue.weight += entry.weight
        entry.shelf.entries[entry.key] = entry

    def _small_is_full(self, weight: int) -> bool:
        """Return whether small would be over its share with one more of that weight."""
        small = self._small
        return (
            len(small) >= _SMALL * self._max_entries
            or small.weight + weight > _SMALL * self._max_bytes
        )

    def _make_room(self, weight: int, now: float) -> None:
        """Evict until one more entry, of that weight, will fit."""
        small, main, chances = self._small, self._main, _CHANCES_MAX
        while (
            len(small) + len(main) >= self._max_entries
            or small.weight + main.weight + weight > self._max_bytes
        ):
            self.door = self.door or array("Q", [0]) * (_DOOR * self._max_entries)
            is_next = not main or (small and self._small_is_full(weight))
            queue = small if is_next else main
            entry, _ = queue.popitem(last=False)
            queue.weight -= entry.weight
            alive = entry.lives(now)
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


def admits(door: array[int], hashed: int, generation: int, size: int) -> bool:
    """Return whether a value of this host's store is worth keeping, by `Near.door`.

    While there is room, always. After that, if the key was asked for not long ago and
    in the same *generation*: a copy would have been of use by now. To keep one costs
    several reads of the store (TinyLFU's doorkeeper, TOS'17, section 3.4.2). Threads
    that ask at once may both be told either.
    """
    asked = hashed ^ generation
    places = len(door) // _SOONER + 1 if size < _CHEAP else len(door)
    if not door or door[slot := asked % places] == asked:
        return True
    door[slot] = asked
    return False
