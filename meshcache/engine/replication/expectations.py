"""Keep an owner from reporting a key as absent while it claims another side.

1. After a split, the owner holds its own side of a partition, and claims the other.
2. The other host releases it, and sends its readers to the owner at once.
3. Their requests overtake the reply, and the owner would answer that it has none.

So the owner marks its partitions as arriving before it claims. Their entries are served
as before, and a call for a missing key is repeated. To the other nodes, and to a
sibling that takes over, this is the beginning of the merge.

A host also keeps offering what it has handed over, until that has become its backup.
Such an offer names no unreleased partition, and causes no marks. They would delay those
backups, and the owner's misses, in every deploy.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, final

from meshcache.engine.roles import HeldRole
from meshcache.store.partitions import PartitionEvent, State, apply_event, state_of
from meshcache.store.store import Store, StoreSteps


@final
class Expectations:
    """The marked partitions. Confined to the I/O thread.

    Attributes:
        partitions: those that are whole, because no host has released its side yet.
    """

    def __init__(self, store: Store, role: HeldRole) -> None:
        self._store = store
        self._role = role
        self._term = role.term
        self.partitions: Final[set[int]] = set()

    def begin(self, partitions: Iterable[int]) -> StoreSteps[None]:
        """Mark those *partitions* that are held."""

        def mark(partition: int, word: int) -> int:
            if state_of(word) is not State.HELD or not self._is_mover():
                return word
            self.partitions.add(partition)
            return apply_event(word, PartitionEvent.RECEIVE)

        self.partitions.clear()  # If a round has failed, this one claims its rest.
        self._term = self._role.term
        yield from self._store.change_partitions(partitions, mark)

    def end(self) -> StoreSteps[None]:
        """Hold those again of which nothing was released."""

        def unmark(_partition: int, word: int) -> int:
            if state_of(word) is not State.ARRIVING or not self._is_mover():
                return word
            return apply_event(word, PartitionEvent.ARRIVED)

        yield from self._store.change_partitions(self.partitions, unmark)
        self.partitions.clear()

    def _is_mover(self) -> bool:
        return self._role.is_held and self._role.term == self._term
