"""The other side: this host keeps copies of what others hold.

What is kept lies in the store, with the state of the partitions. So any node of this
host can serve any step.

While the holder lives, a copy answers reads of this host like something near, and ends
by the same invalidations (`Store.get_copy`). A write is heard of either before its copy
comes or after that. So each answer notes how the generations stand. When all has come
that was written before the holder heard that answer, the copy has all that was heard of
then (`CopyEntries.after`). It counts from then on, until a generation moves.

When the holder is gone, the copy is what this host has of the partition from then on
(`Holding.open`). Until all know that it is gone, who gets no answer from it may ask for
the copies of some keys.
"""

from __future__ import annotations

from array import array
from typing import Final, NamedTuple, final
from zlib import crc32

from meshcache.codec.handover import CarriedEntry
from meshcache.codec.mail import Route
from meshcache.codec.messages import (
    Carried,
    CopiesKept,
    CopyEntries,
    EntriesCopied,
    FetchCopies,
    KeepCopies,
)
from meshcache.engine.core import Core
from meshcache.engine.partitions.sets import States
from meshcache.hashing import key_hash, partition_of
from meshcache.model import home_of
from meshcache.placement.sets import held_by, members
from meshcache.store.partitions import State, pack, state_of, unpack
from meshcache.store.record import Entry
from meshcache.store.segment import Code
from meshcache.store.store import Pauses

__all__ = ["Keeping"]

_KNOWN: Final = frozenset({State.HELD, State.BACKUP})


class _Copies(NamedTuple):
    """The partitions of one other host of which a copy is kept, also packed."""

    partitions: list[int]
    bits: bytes


class _Noted(NamedTuple):
    """How all generations stood when a `CopyEntries` was answered."""

    rid: int
    generations: array[int]


_NONE: Final = _Copies([], pack(()))


@final
class Keeping:
    """The copies that this host keeps. Confined to the driver thread."""

    __slots__ = ("_core", "_kept", "_noted", "_seen")

    def __init__(self, core: Core) -> None:
        self._core = core
        self._kept: dict[bytes, _Copies] = {}
        self._noted: dict[bytes, _Noted] = {}
        self._seen: tuple[object, ...] = ()

    def serve(
        self, route: Route, message: KeepCopies | CopyEntries | FetchCopies
    ) -> None:
        """Answer a holder, or who gets no answer from it."""
        match message:
            case KeepCopies():
                self._keep(route, message)
            case CopyEntries():
                self._copy(route, message)
            case FetchCopies():
                self._fetch(route, message)

    def _keep(self, route: Route, message: KeepCopies) -> None:
        core, home = self._core, home_of(message.store)
        wanted, fresh = {*unpack(message.partitions)}, {*unpack(message.fresh)}
        theirs = {*members(held_by(core.holding.homes(), {home}))}

        def steps() -> Pauses[None]:
            yield from core.holding.forget(theirs - wanted, State.BACKUP)
            yield from core.holding.keep(theirs & wanted & fresh)

        def done(_none: None) -> None:
            core.reply(route, CopiesKept(message.rid, self._copies(home).bits))

        core.run(steps(), done)

    def _copies(self, home: bytes) -> _Copies:
        """Return of which partitions of a host a copy is kept here."""
        core, floors = self._core, self._core.store.shared.floors
        seen = floors.tobytes(), core.holding.hosts()
        if seen != self._seen:
            homes, copies = core.holding.homes(), dict[bytes, list[int]]()
            for partition in members(States(floors).backups):
                copies.setdefault(homes[partition], []).append(partition)
            self._kept = {o: _Copies(ps, pack(ps)) for o, ps in copies.items()}
            self._noted = {o: n for o, n in self._noted.items() if o in copies}
            self._seen = seen
        return self._kept.get(home, _NONE)

    def _copy(self, route: Route, message: CopyEntries) -> None:
        core, home = self._core, home_of(message.store)
        noted = self._noted.get(home)

        def steps() -> Pauses[bool]:
            for entry in message.entries:
                yield from self._store(entry)
            if noted is None or noted.rid != message.after:
                return False
            copies = self._copies(home).partitions
            return (yield from core.holding.refresh(copies, noted.generations))

        def done(current: bool) -> None:  # noqa: FBT001
            copies = self._copies(home)
            if copies.partitions:
                stand = array("Q", core.store.shared.generations.tobytes())
                self._noted[home] = _Noted(message.rid, stand)
            answer = EntriesCopied(message.rid, crc32(copies.bits), current)
            core.reply(route, answer)

        core.run(steps(), done)

    def _store(self, entry: CarriedEntry) -> Pauses[None]:
        """Take what is newer, or at least forget what is old."""
        core, (key, value, ttl_ms, version) = self._core, entry
        floor = core.store.shared.floors[partition_of(key_hash(key))]
        if state_of(floor) is not State.BACKUP:
            return  # The sender has not heard yet that it was replaced.
        expires = core.expires(ttl_ms) if ttl_ms else 0.0
        carried = key, value, version, expires
        code = yield from core.store.merge(carried, core.now, core.wall_ns)
        if code == Code.TOO_LARGE:
            gone = key, b"", version, 0.0
            code = yield from core.store.merge(gone, core.now, core.wall_ns)
        if code == Code.TOO_LARGE:
            lost = (partition_of(key_hash(key)),)
            yield from core.holding.forget(lost, State.BACKUP)

    def _fetch(self, route: Route, message: FetchCopies) -> None:
        core, entries = self._core, []
        for key in message.keys:
            entry = self.find(key)
            if entry is not None:
                value, version, expires = entry
                entries.append(CarriedEntry(key, value, core.ttl_ms(expires), version))
        core.reply(route, Carried(message.rid, 0, tuple(entries)))

    def find(self, key: bytes) -> Entry | None:
        """Return what this host has of a key, if only as a copy."""
        store = self._core.store
        state = state_of(store.shared.floors[partition_of(key_hash(key))])
        return store.get_left(key, self._core.now) if state in _KNOWN else None
