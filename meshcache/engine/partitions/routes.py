"""Which host answers for each partition now, while the table says which one is to.

A host that comes or goes changes the table at once, and the partitions follow later:
their new holders ask for them, and until then the old ones answer. So a partition is
asked for where it was, until its new holder tells of it (`told`). A read that comes
before that hears there that it has moved (`moved`), and has this process go to the new
holder with all that has gone with it.
"""

from __future__ import annotations

from collections.abc import Iterable
from collections.abc import Set as AbstractSet
from itertools import compress
from typing import Final, final

from meshcache.placement.sets import both, differing, held_by, members, without
from meshcache.placement.table import NOBODY

__all__ = ["TOGETHER", "Routes", "together"]

TOGETHER: Final = 1024
"""Neighbouring partitions that move together from one host to another."""


def together(partition: int) -> int:
    """Return which partitions move with this one: those with the same number."""
    return partition // TOGETHER


@final
class Routes:
    """Whom to ask for each partition, under one table. Thread-safe.

    Args:
        owners: the host that is to hold each partition, by `Member.home`.
        before: the host that has answered for each partition until now.
        there: the other hosts that answer.
        mine: this one, whose store says what it still holds.
        lost: of the routes before.

    Attributes:
        homes: the host to ask for each partition, by `Member.home`.
        changed: partitions whose host does not answer any more, and another one does.
        lost: partitions whose holder is gone. Until the new one has found out that
            nobody has them, nobody answers for them.
        there: as above.
    """

    __slots__ = ("_mine", "_owners", "changed", "homes", "lost", "there")

    def __init__(
        self,
        owners: list[bytes],
        before: list[bytes],
        there: AbstractSet[bytes],
        mine: bytes,
        lost: frozenset[int] = frozenset(),
    ) -> None:
        self._owners: Final = owners
        self._mine: Final = mine
        self.there: Final = there
        self.homes: Final = before.copy()
        moving = differing(before, owners)
        self.changed: Final = members(without(moving, held_by(before, there)))
        for partition in self.changed:
            self.homes[partition] = owners[partition]
        now = members(without(moving, held_by(before, {*there, mine, NOBODY})))
        self.lost: Final = frozenset([p for p in lost if not moving[p]] + now)

    def moved(self, partition: int, home: bytes, holder: bytes = NOBODY) -> list[int]:
        """Hear that a host does not hold a partition for which it was asked.

        Args:
            partition: of any key.
            home: the host.
            holder: the one that does, as far as that host knows. It may have heard of
                a change before this node, or know that the table is not true yet.

        Returns:
            the partitions that are asked for elsewhere from now on: none, if it is to
            hold them and has not taken over yet.
        """
        first, owner = together(partition) * TOGETHER, self._owners[partition]
        known = holder in self.there or holder == self._mine
        if known and holder not in {home, owner} and self.homes[partition] == home:
            self.homes[partition] = holder
            return [partition]
        if owner == self._mine:  # All that has come is found here in any case.
            return self._follow((partition,), home)
        near = range(first, first + TOGETHER)
        theirs = held_by(self._owners[first : first + TOGETHER], {owner})
        return self._follow(compress(near, theirs), home)

    def told(self, partitions: Iterable[int], home: bytes) -> None:
        """Hear a host tell of *partitions*: it has those that it is to hold."""
        owners, homes = self._owners, self.homes
        for partition in partitions:
            if owners[partition] == home:
                homes[partition] = home

    def left(self, home: bytes) -> list[int]:
        """Hear that a host does not answer; return what is asked for elsewhere now."""
        moving = differing(self.homes, self._owners)
        return self._follow(members(both(moving, held_by(self.homes, {home}))), home)

    def _follow(self, partitions: Iterable[int], home: bytes) -> list[int]:
        owners, homes = self._owners, self.homes
        gone = [p for p in partitions if homes[p] == home != owners[p]]
        for partition in gone:
            homes[partition] = owners[partition]
        return gone
