"""Telling readers on other hosts what has been written: numbered invalidations.

A reader is a connection that has asked this node for values and may keep them near. Any
process of this host may write, so what has moved is seen in the store: its generations
are compared with how they stood. While there are readers, the node has itself told of
the next write (`Store.watch`), and looks now and then all the same.

Invalidations are numbered for each reader, and an empty one is sent at every beat, so
that a reader who lost one finds out within `BEAT` seconds (Hazelcast's near-cache
repair, by sequence and UUID).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final, final

from meshcache.codec.mail import Reply, Route
from meshcache.codec.messages import Invalidate
from meshcache.engine.partitions.sets import changed
from meshcache.model import Member
from meshcache.store.layout import COPY
from meshcache.store.shared import Shared

__all__ = ["BEAT", "GATHER", "LOOK", "SILENCE", "Readers"]

BEAT: Final = 1.0
"""Seconds between two signs of life to a reader."""

SILENCE: Final = 3 * BEAT
"""Seconds without an invalidation after which a reader trusts nothing that it holds of
an owner's: the longest that a near entry can outlive one that was lost."""

GATHER: Final = 0.005
"""Seconds between two messages to a reader while somebody writes. What is written
meanwhile wakes nobody here."""

LOOK: Final = 0.05
"""Seconds between two looks at what was written, while there are readers."""

READER_IDLE: Final = 120.0
"""Seconds after which a reader that asked for nothing is told nothing any more."""

MAX_READERS: Final = 65_536
MANY: Final = 4096
"""Partitions that moved at once from which on a reader is told "everything"."""


@final
class Readers:
    """Which connections read from this node, and what they must be told.

    Args:
        me: this node.
        store: the shared part of this host's.
    """

    __slots__ = ("_me", "_readers", "_seen", "_store")

    def __init__(self, me: Member, store: Shared) -> None:
        self._me = me
        self._store = store
        self._seen = b""
        self._readers: dict[Route, list[float]] = {}

    def __len__(self) -> int:
        return len(self._readers)

    def __iter__(self) -> Iterator[Route]:
        return iter(self._readers)

    def add(self, route: Route, now: float) -> None:
        """Note that *route* reads.

        One beyond the limit is not told, hears no beat, and so keeps nothing for longer
        than `SILENCE`.
        """
        if not self._readers:
            self._seen = self._store.generations.tobytes()
        reader = self._readers.get(route)
        if reader is not None:
            reader[1] = now
        elif len(self._readers) < MAX_READERS:
            self._readers[route] = [0, now]

    def drop(self, route: Route) -> None:
        """Forget a reader whose connection is gone."""
        self._readers.pop(route, None)

    def _moved(self) -> dict[int, int]:
        """Return the partitions of this host that were written since the last look.

        Each with its generation.

        What is leaving counts too: its new holder does not know who read it here. The
        generations of all others, copied here or not, move by what their hosts tell.
        """
        floors, before = self._store.floors, self._seen
        self._seen = seen = self._store.generations.tobytes()
        now = memoryview(seen).cast("Q")
        return {p: now[p] for p in changed(before, seen) if floors[p] < COPY}

    def look(self) -> Iterator[Reply]:
        """Yield the invalidations that are due, if anything was written."""
        moved = self._moved() if self._readers else {}
        if not moved:
            return
        everything = len(moved) > MANY
        if everything:
            moved = {}
        for route, reader in self._readers.items():
            reader[0] += 1
            yield Reply(route, self._note(int(reader[0]), moved, everything))

    def beat(self, now: float) -> Iterator[Reply]:
        """Yield a sign of life for every reader, and drop the idle ones.

        Those are told to trust nothing. One that came back before it had missed the
        beats, and had heard of no write before, would find its number right otherwise.
        """
        idle = [r for r, (_, used) in self._readers.items() if now - used > READER_IDLE]
        for route in idle:
            number, _ = self._readers.pop(route)
            yield Reply(route, self._note(int(number) + 1, {}, everything=True))
        for route, (number, _) in self._readers.items():
            yield Reply(route, self._note(int(number), {}, everything=False))

    def _note(
        self,
        number: int,
        moved: Mapping[int, int],
        everything: bool,  # noqa: FBT001
    ) -> Invalidate:
        return Invalidate(
            self._me.node_id,
            self._me.epoch,
            number,
            everything,
            tuple(moved),
            tuple(moved.values()),
        )
