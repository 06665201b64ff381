"""How a near entry detects that it is outdated.

A *near entry* is a decoded value that one process keeps for reuse. Other processes
cannot remove it, so the process checks it against shared memory at each hit.

Each partition has a *generation* in the host's store, which every write changes to a
number that was never used. A near entry remembers the generation that it was read
under, and each hit compares the two. If they differ, the partition's history says
whether the entry's own key was written (history.py).

A read or load takes a `NearStamp` before it starts, and caches its result only if that
is still current, so a concurrent write always wins. A copy of another host's entry has
a stamp of its own kind; see `coherence.stamps`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import cast

from meshcache.clock import NEVER
from meshcache.store.history import History
from meshcache.store.tags import Sketch, Summed, SummedOnce
from meshcache.wire.fields import FEW_TAGS


@dataclass(slots=True)
class NearStamp:
    """The state of a partition when a read or a load began. Thread-safe.

    Attributes:
        table: the generations of this host's store.
        partition: the index into it.
        generation: its generation at that moment.
        tags: the marks of invalidated tags.
        tag_changes: the counter that each invalidation of a tag raises
            (`Sketch.moves`), at that moment. If it still has this value, none has run.
        history: the store's record of written keys. Without it, any write to the
            partition invalidates the entry.
        hashed: the key's hash.
        tag_sum: the part of *generation* that the value's tags contribute.
        until: when the near entry must end at the latest, because a lease does.
        read_until: returns the present value of *until*, which renewals move ahead.
    """

    table: Sequence[int]
    partition: int
    generation: int
    tags: Sketch
    tag_changes: int
    history: History | None = None
    hashed: int = 0
    tag_sum: int = 0
    until: float = NEVER
    read_until: Callable[[], float] | None = None

    @property
    def is_current(self) -> bool:
        """Whether the key has not been written since the stamp was taken."""
        return self.table[self.partition] == self.generation

    def tagged(self, tags: tuple[int, ...]) -> NearStamp | None:
        """Return the stamp under which a value with *tags* may be cached near.

        It is invalidated with this stamp, or by any of the tags, which are given as
        hashes. Returns None if any tag was invalidated since this stamp was taken.
        """
        view = SummedOnce if len(tags) > FEW_TAGS else Summed
        table = view(self.table, self.tags, tags)
        # Take the sum first, so that any later invalidation changes it.
        total = table.over(self.generation)
        if not self.tags.quiet_since(self.tag_changes):
            return None
        summed = cast("Sequence[int]", table)
        return NearStamp(
            summed,
            self.partition,
            total,
            self.tags,
            self.tag_changes,
            self.history,
            self.hashed,
            total - self.generation,
            self.until,
            self.read_until,
        )
