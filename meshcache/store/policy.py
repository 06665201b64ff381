"""What to keep near when there is no room: S3-FIFO.

Two queues, first in, first out. A newcomer enters *small*; what is read while it waits
there moves on to *main*, the rest is evicted and leaves a ghost, its hash. At the end
of main an entry that was read goes round again, with its count lowered by one; an
unread one is evicted. A newcomer that the ghosts remember enters main directly (Yang et
al., "FIFO queues are all you need for cache eviction", SOSP'23, section 4).

While the cache fills for the first time, what does not fit small goes straight to main,
so that of a loop much longer than the cache a part stays.

A hit does nothing but raise `visited`: no lock, no list surgery. That is what a
reader on any thread can afford. Everything else belongs to one writer at a time.

Room is counted in entries and in weight, whichever runs out first. A newcomer that is
heavier than small's share empties small before it takes from main, and is the next to
leave: until it has been read it cannot stay at the cost of many others.
"""

from __future__ import annotations

from array import array
from collections import OrderedDict
from collections.abc import Hashable, Sequence
from typing import Any, Final, final
from weakref import WeakValueDictionary

__all__ = ["VISITED_MAX", "NearEntry", "NearShelf", "S3Fifo"]

VISITED_MAX: Final = 3
"""Where `visited` stops. More would let an entry that was once popular stay long."""

_SMALL: Final = 0.10
"""Small's share of the room."""
_CHANCES_MAX: Final = 1000
"""Entries that one newcomer may spare before it evicts read ones too: without a
bound, one insertion after a busy time would walk all of main three times."""


@final
class NearEntry:
    """A decoded value, until when it may be used, and the stamp it was read under.

    Nothing of what a reader looks at ever changes, and an object is never used for a
    second key: a reader who found it just before it was evicted still holds the key's
    own value. Readers raise `visited`, without a lock: two at once may lose a count or
    pass the maximum by one, and neither matters. All else is the writer's.
    """

    __slots__ = (
        "expires",
        "generation",
        "key",
        "partition",
        "queue",
        "shelf",
        "table",
        "value",
        "visited",
        "weight",
    )
    # Set by `Near.put` alone; a constructor would double what making one takes.
    key: Hashable
    value: Any
    expires: float
    table: Sequence[int]
    partition: int
    generation: int
    visited: int
    weight: int
    # Set by the policy.
    shelf: NearShelf
    queue: _Queue

    def lives(self, now: float) -> bool:
        """Whether it may still be used."""
        return self.expires > now and self.table[self.partition] == self.generation


@final
class NearShelf:
    """Some of a cache's entries, with keys of their own; room is of the whole cache.

    So a reader that knows its shelf finds an entry by a plain key, where one dict for
    all would need a tuple made and hashed at each look. One without a policy is empty
    for ever.
    """

    __slots__ = ("__weakref__", "entries", "name", "policy")

    def __init__(self, name: str, policy: S3Fifo | None = None) -> None:
        self.name: Final = name
        self.policy: Final = policy
        self.entries: Final[dict[Hashable, NearEntry]] = {}


@final
class _Queue(OrderedDict[NearEntry, None]):
    """Entries, the oldest first, and their weight."""

    __slots__ = ("weight",)

    weight: int

    def __init__(self) -> None:
        super().__init__()
        self.weight = 0


@final
class S3Fifo:
    """The entries of one cache, by shelf and key, within a number and a weight.

    A shelf's `entries` may be read by any thread at any time. The methods are for one
    writer at a time. `evicted` counts what left for room, `dropped` the dead that left
    for room or by being replaced, and the living that left for room.

    Args:
        max_entries: the number of entries to keep, at least 1.
        max_weight: the sum of their weights to keep.
    """

    __slots__ = (
        "_filling",
        "_ghosts",
        "_main",
        "_max_entries",
        "_max_weight",
        "_shelves",
        "_small",
        "_small_entries",
        "_small_weight",
        "dropped",
        "evicted",
    )

    def __init__(self, max_entries: int, max_weight: int) -> None:
        assert max_entries >= 1
        # Weak, so that a shelf is forgotten with its last entry and its last reader.
        self._shelves: WeakValueDictionary[str, NearShelf] = WeakValueDictionary()
        self.dropped: Final = [0, 0]
        self.evicted = 0
        self._max_entries = max_entries
        self._max_weight = max_weight
        self._small_entries = max(1.0, _SMALL * max_entries)
        self._small_weight = _SMALL * max_weight
        self._small, self._main = _Queue(), _Queue()
        # Each takes the place of another one. No key is expected to hash to 0.
        self._ghosts = array("q", bytes(8 * max_entries))
        self._filling = True

    def __len__(self) -> int:
        return len(self._small) + len(self._main)

    @property
    def weight(self) -> int:
        """The weight of all entries."""
        return self._small.weight + self._main.weight

    def shelf(self, name: str) -> NearShelf:
        """Return the shelf of that name. It exists as long as somebody holds it."""
        found = self._shelves.get(name)
        if found is None:
            found = self._shelves[name] = NearShelf(name, self)
        return found

    def store(self, entry: NearEntry, now: float, shelf: NearShelf) -> None:
        """Keep *entry* in place of the one with the same key, if there is one."""
        assert entry.weight <= self._max_weight
        entry.shelf = shelf
        old = shelf.entries.get(entry.key)
        if old is None:
            known = self.evicted and self._has_ghost(entry)
            self._make_room(entry.weight, now)
            full = self._filling and self._small_is_full(entry.weight)
            queue = self._main if known or full else self._small
        else:
            queue = old.queue
            del queue[old]
            queue.weight -= old.weight
            entry.visited = old.visited
            if not old.lives(now):
                self.dropped[False] += 1
            if entry.weight > old.weight:
                self._make_room(entry.weight, now)
        self._push(entry, queue)
        shelf.entries[entry.key] = entry

    def _has_ghost(self, entry: NearEntry) -> bool:
        ghost = hash((entry.shelf.name, entry.key))
        return self._ghosts[ghost % self._max_entries] == ghost

    def _push(self, entry: NearEntry, queue: _Queue) -> None:
        entry.queue = queue
        queue[entry] = None
        queue.weight += entry.weight

    def remove(self, key: Hashable, shelf: NearShelf) -> None:
        """Let the entry of *key* go, without a ghost."""
        entry = shelf.entries.pop(key, None)
        if entry is not None:
            del entry.queue[entry]
            entry.queue.weight -= entry.weight

    def clear(self) -> None:
        """Let every entry go and fill as if for the first time."""
        for shelf in list(self._shelves.values()):
            shelf.entries.clear()
        self._small, self._main = _Queue(), _Queue()
        self._filling = True

    def _small_is_full(self, weight: int) -> bool:
        """Return whether small would be over its share with one more of that weight."""
        small = self._small
        return (
            len(small) >= self._small_entries
            or small.weight + weight > self._small_weight
        )

    def _make_room(self, weight: int, now: float) -> None:
        """Evict until one more entry, of that weight, will fit."""
        small, main, chances = self._small, self._main, _CHANCES_MAX
        while (
            len(small) + len(main) >= self._max_entries
            or small.weight + main.weight + weight > self._max_weight
        ):
            self._filling = False
            is_next = not main or (small and self._small_is_full(weight))
            queue = small if is_next else main
            entry, _ = queue.popitem(last=False)
            queue.weight -= entry.weight
            alive = entry.lives(now)
            if alive and entry.visited > 0 and chances:
                chances -= 1
                entry.visited = 0 if queue is small else entry.visited - 1
                self._push(entry, main)
                continue
            del entry.shelf.entries[entry.key]
            self.evicted += 1
            self.dropped[alive] += 1
            if alive and queue is small:
                ghost = hash((entry.shelf.name, entry.key))
                self._ghosts[ghost % self._max_entries] = ghost
