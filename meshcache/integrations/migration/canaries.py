"""Entries that only a loss removes, which tell whether meshcache has lost others.

A key that only Redis has may have been deleted on meshcache alone, or lost with a host.
So a sync leaves canaries all over the cluster. They are in a small cache of their own,
which the application neither clears nor makes the store evict. The share of one host in
a hundred has none of them with a chance of 1 in 23,000.
"""

from __future__ import annotations

from typing import Final, final

from meshcache.clock import NEVER
from meshcache.integrations.migration.sides import MeshSide

_COUNT: Final = 1000


@final
class Canaries:
    """The canaries of one cache, and under *name* the record of their sync."""

    def __init__(self, mesh: MeshSide, name: str) -> None:
        self._side, self._name = mesh.reopen(" (migration)", codec="msgpack"), name
        self._keys = [f"{name}:{number}" for number in range(_COUNT)]

    def show_loss(self) -> bool:
        """Return whether entries were lost since the last sync, or there was none."""
        if (record := self._side.read([self._name]).get(self._name)) is None:
            return True
        # Release 0.7 leaves no canaries, and records True.
        return record[0] is not True and len(self._side.read(self._keys)) < _COUNT

    def begin_sync(self) -> None:
        """Replace lost canaries. The loss still shows until `end_sync`."""
        if self.show_loss():
            self._side.delete([self._name])
        self._side.write(dict.fromkeys(self._keys, (0, NEVER)))

    def end_sync(self) -> None:
        """Record that meshcache had all entries when the canaries were placed."""
        self._side.write({self._name: (_COUNT, NEVER)})
