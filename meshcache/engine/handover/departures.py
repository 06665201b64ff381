"""The old holder's side: it gives partitions up, and what it has of them.

Nothing is remembered between two messages but the state of the partitions, and that
lies in the store. So any node of this host can serve any step.
"""

from __future__ import annotations

from functools import partial
from typing import Final, TypeAlias, final

from meshcache.codec.handover import CarriedEntry
from meshcache.codec.mail import Route
from meshcache.codec.messages import (
    Carried,
    ClaimPartitions,
    FetchLeft,
    FindPartitions,
    PartitionsFound,
    PartitionsTaken,
    TakePartitions,
    WalkPartitions,
)
from meshcache.engine.core import Core
from meshcache.engine.handover.merging import encode_release
from meshcache.hashing import PARTITIONS
from meshcache.model import home_of
from meshcache.store.counters import Counted
from meshcache.store.layout import Shared as Part
from meshcache.store.layout import Words
from meshcache.store.partitions import (
    State,
    pack,
    packed,
    paired,
    state_of,
    unpack,
)
from meshcache.store.store import ANY_USE, MOST_READ_FIRST

__all__ = ["DepartureRequest", "Departures"]

DepartureRequest: TypeAlias = (
    FindPartitions | TakePartitions | ClaimPartitions | WalkPartitions | FetchLeft
)

COPYING: Final = 10.0
"""Seconds for which loads, too, change the generations of what may be copied."""


@final
class Departures:
    """What other hosts take over from this one. Confined to the driver thread."""

    __slots__ = ("_core",)

    def __init__(self, core: Core) -> None:
        self._core = core

    def serve(self, route: Route, message: DepartureRequest) -> None:
        """Answer a new holder."""
        match message:
            case FindPartitions():
                held = {}
                if self._has_entries():  # Else there is nothing to copy first.
                    until = int((self._core.now + COPYING) * 1e9)
                    self._core.store.shared.words[Part.ASKED] = until
                    held = self._core.holding.whole(unpack(message.partitions))
                answer = pack(held), packed(held.values())
                self._core.reply(route, PartitionsFound(message.rid, *answer))
            case TakePartitions():
                self._give_copied(route, message)
            case ClaimPartitions():
                self._give(route, message)
            case WalkPartitions():
                self._walk(route, message)
            case FetchLeft():
                self._fetch(route, message)

    def _has_entries(self) -> bool:
        at = Words.COUNTERS + Counted.ENTRIES
        return any(words[at] for words in self._core.store.headers)

    def _give(self, route: Route, message: ClaimPartitions) -> None:
        """Give a host what is its by our table too."""
        core, asked = self._core, unpack(message.partitions)
        homes, home = core.holding.homes(), home_of(message.store)
        if not core.peers.of(home):
            home = b"unknown"  # The reply depends on its revision. It will ask again.
        theirs = [p for p in asked if homes[p] == home]
        refused = pack(p for p in asked if homes[p] != home)
        steps = core.holding.give(theirs, core.wall_ns)
        core.run(steps, partial(self._given, route, message, refused))

    def _give_copied(self, route: Route, message: TakePartitions) -> None:
        """Give a host what is its by our table too, and what it has all of."""
        core, homes = self._core, self._core.holding.homes()
        home = home_of(message.store)
        asked = paired(message.partitions, message.generations)
        theirs = {p: number for p, number in asked.items() if homes[p] == home}
        steps = core.holding.give_copied(theirs)
        core.run(steps, partial(self._given, route, message, b""))

    def _given(
        self,
        route: Route,
        request: ClaimPartitions | TakePartitions,
        refused: bytes,
        given: list[int],
    ) -> None:
        core = self._core
        # The new holder does not know who has read here.
        core.tell_readers()
        core.counters.partitions_moved += len(given)
        core.record_contact(request.store)
        core.reply(
            route, encode_release(core, request.rid, request.store, given, refused)
        )

    def _walk(self, route: Route, message: WalkPartitions) -> None:
        """Send a part of what is leaving, the most read first.

        What is held yet goes as it lies: it is read meanwhile, and one that went from
        one class to another would be missed.
        """
        core, store = self._core, self._core.store
        most = min(message.most, core.config.max_batch_bytes)
        wanted = message.partitions.ljust(PARTITIONS // 8, b"\0")
        some = int.from_bytes(wanted, "little").bit_length() - 1
        leaves = some >= 0 and state_of(store.shared.floors[some]) is State.LEAVING
        uses = MOST_READ_FIRST if leaves else ANY_USE
        cursor, found = store.walk(message.cursor, wanted, core.now, most, uses)
        entries = tuple(
            CarriedEntry(key, value, core.ttl_ms(expires), version)
            for key, value, version, expires in found
        )
        core.reply(route, Carried(message.rid, cursor, entries))

    def _fetch(self, route: Route, message: FetchLeft) -> None:
        """Send the entries of some keys that are leaving."""
        core, entries = self._core, []
        for key in message.keys:
            entry = core.store.get_left(key, core.now)
            if entry is not None:
                value, version, expires = entry
                entries.append(CarriedEntry(key, value, core.ttl_ms(expires), version))
        core.reply(route, Carried(message.rid, 0, tuple(entries)))

    def taken(self, message: PartitionsTaken) -> None:
        """Forget what its new holder has."""
        core, homes = self._core, self._core.holding.homes()
        home = home_of(message.store)
        theirs = [p for p in unpack(message.partitions) if homes[p] == home]
        core.run(core.holding.forget(theirs), lambda _done: None)
