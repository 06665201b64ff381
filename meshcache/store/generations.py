"""How a near entry knows that it is stale.

A host's store has a *generation* for each partition: the version of the last write
there. A near entry remembers the one it was read under, and a hit compares. Versions
are used once, so what is stale stays so. Keys of one partition cost each other a reload
at most, never a stale value.

A read or a load takes a `Stamp` before it starts, and keeps near what it finds only
while the stamp stands: a write in between always wins.

Values of other hosts go by the same words. Their owners tell of writes, and a node that
hears of one moves the partition's generation here, for all processes of this host.

What bears tags is kept under a stamp of its own, made of the partition's generation and
of the marks of those tags (`Summed`). All other entries know nothing of it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import cast

from meshcache.store.tags import Summed, Tags

__all__ = ["Stamp"]


@dataclass(slots=True)
class Stamp:
    """Where a partition stood when a read or a load began. Thread-safe.

    Attributes:
        table: the generations of this host's store.
        partition: the index into it.
        generation: what it had.
        tags: the marks of invalidated tags.
        seen: `Tags.moves` at that moment.
    """

    table: Sequence[int]
    partition: int
    generation: int
    tags: Tags
    seen: int

    @property
    def stands(self) -> bool:
        """Whether no write has come since."""
        return self.table[self.partition] == self.generation

    def tagged(self, tags: tuple[int, ...]) -> Stamp | None:
        """Return the stamp under which a value with *tags* may be kept near.

        It falls with this one and with each of the tags, given by their hashes. None if
        anything was invalidated by a tag since this stamp was taken.
        """
        table = Summed(self.table, self.tags, tags)
        # The sum first: what is invalidated from here on makes it move.
        total = table.over(self.generation)
        if not self.tags.quiet_since(self.seen):
            return None
        summed = cast("Sequence[int]", table)
        return Stamp(summed, self.partition, total, self.tags, self.seen)
