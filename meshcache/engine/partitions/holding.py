"""Which partitions this host holds, as its store says.

The processes of a host learn of other hosts one after another. So what they go by lies
in their store: the list of the hosts that share the partitions, and the state of each
partition (`store.partitions`). A process that sees a host come or go enters that there.
From the list follows who is to hold what; `engine.handover` moves it.

What leaves is kept until its new holder has it, and for nobody else: that one may have
changed it since. When the list changes meanwhile, it is forgotten.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple, final

from meshcache.engine.partitions.sets import States
from meshcache.hashing import PARTITIONS
from meshcache.model import NodeId, home_of
from meshcache.placement.placement import Placement
from meshcache.placement.sets import ALL, NONE, both, held_by, members, without
from meshcache.placement.table import NOBODY
from meshcache.store.layout import (
    ARRIVING_BIT,
    CLOSED,
    HOSTS,
    INCOMPLETE,
    LEAVING_BIT,
    SEGMENTS,
    Words,
)
from meshcache.store.layout import Shared as Part
from meshcache.store.partitions import Event, State, floor_of, moved, state_of
from meshcache.store.store import Pauses, Store

__all__ = ["Holding", "Review"]

HEIRS: Final = 8
"""Hosts for which it is remembered who would follow them."""

_SHARE: Final = PARTITIONS // SEGMENTS

Change = Callable[[int, int], int]
"""Takes a partition and its word, and returns its next one."""


class Review(NamedTuple):
    """What is not as the list of hosts wants it.

    Attributes:
        missing: partitions that are ours, and that this host does not answer for.
        arriving: those that it answers for, though not all has come.
        strays: those that it answers for, and that another host should.
        leaving: those that others take over.
    """

    missing: list[int]
    arriving: list[int]
    strays: list[int]
    leaving: list[int]


class _Owned(NamedTuple):
    """Who is to hold what, as long as these are the hosts.

    Attributes:
        hosts: their weights by store.
        homes: the host that is to hold each partition, by `Member.home`.
        ours, others: the partitions that this host is to hold, and those of others.
    """

    hosts: dict[int, int]
    homes: list[bytes]
    ours: bytes
    others: bytes


@final
class Holding:
    """The hosts that the store knows, and what is done with each partition.

    Operations that take locks are generators, as those of the store. Each may raise
    `Stuck` when it is half done, and can be called again.

    Args:
        store: this host's.
        placement: says which host is to hold what.
        lingered: the floors of a store in which nobody lived, if it was not too old.
    """

    __slots__ = (
        "_heirs",
        "_lingered",
        "_me",
        "_owned",
        "_placement",
        "_review",
        "_reviewed",
        "_store",
    )

    def __init__(
        self, store: Store, placement: Placement, lingered: array[int] | None = None
    ) -> None:
        self._store = store
        self._me = home_of(store.shared.host)
        self._lingered = lingered
        self._placement = placement
        self._heirs: dict[bytes, tuple[dict[int, int], list[bytes]]] = {}
        self._owned: _Owned = _Owned({}, [NOBODY] * PARTITIONS, NONE, NONE)
        self._reviewed: tuple[object, ...] = ()
        self._review = Review([], [], [], [])

    @property
    def opened(self) -> bool:
        """Whether it is settled which partitions are this host's."""
        return bool(self._store.shared.words[Part.OPENED])

    @property
    def remaining(self) -> int:
        """How many partitions other hosts could take over from this one."""
        shared = self._store.shared
        if not self.hosts().keys() - {shared.host}:
            return 0
        return States(shared.floors).here

    def is_complete(self, hosts: Collection[int], replicas: int) -> bool:
        """Return whether nothing is to come here or to go, be it a copy.

        Args:
            hosts: the stores of those that share the partitions, as a node sees it.
            replicas: how many other hosts are to have a copy of what this one holds.
        """
        shared, known = self._store.shared, self.hosts().keys()
        if shared.words[Part.MOVER] or {*hosts} - known or any(self.review()):
            return False
        if not replicas or len(known) <= 1:
            return True
        return shared.words[Part.COPIED] == States(shared.floors).held.count(1)

    # --- who is to hold what -----------------------------------------------------

    def hosts(self) -> dict[int, int]:
        """Return the weights of all hosts that share the partitions, by store."""
        shared = self._store.shared
        count = min(shared.words[Part.HOSTS], HOSTS)
        words = shared.hosts[: 2 * count].tolist()
        return dict(zip(words[::2], words[1::2], strict=True))

    def change(self, here: Mapping[int, int], gone: Collection[int]) -> Pauses[None]:
        """Take hosts into account, or no more.

        Args:
            here: the weights of those that are there by store.
            gone: those that are not there any more, or give up what they hold.
        """
        shared, old, kept = self._store.shared, dict[int, int](), b""

        def note() -> None:
            # Another process may have noted the same, and gone on from there.
            nonlocal old, kept
            old, kept = self.hosts(), States(shared.floors).kept
            known = {h: w for h, w in old.items() if h not in gone}
            rows = sorted({**known, **here}.items())[:HOSTS]
            words = array("Q", [word for row in rows for word in row])
            shared.hosts[: len(words)] = words
            shared.words[Part.HOSTS] = len(rows)

        yield from self._store.alone(note)
        known = members(kept)
        before, after = self._place(old) if known else [], self.homes()
        moving = [p for p in known if before[p] != after[p]]
        yield from self.forget(moving, State.LEAVING, State.PRECOPY)
        # A copy of what was its holder's, who may have been another one since.
        others = (p for p in moving if after[p] != self._me)
        yield from self.forget(others, State.BACKUP)

    def homes(self) -> list[bytes]:
        """Return the host that is to hold each partition, by `Member.home`."""
        return self._owners().homes

    @property
    def known_homes(self) -> list[bytes]:
        """The same, as it was when the driver thread last looked. Thread-safe."""
        return self._owned.homes

    def ours(self) -> list[int]:
        """Return the partitions that this host is to hold."""
        return members(self._owners().ours)

    def answering(self) -> bytes:
        """Return the set of partitions that this host answers for."""
        return without(ALL, States(self._store.shared.floors).closed)

    def _owners(self) -> _Owned:
        hosts = self.hosts()
        if self._owned.hosts != hosts:
            homes = self._place(hosts)
            ours = held_by(homes, {self._me})
            others = NONE if homes[0] == NOBODY else without(ALL, ours)
            self._owned = _Owned(hosts, homes, ours, others)
        return self._owned

    def _place(self, hosts: Mapping[int, int]) -> list[bytes]:
        names = {NodeId(home_of(store)): w for store, w in hosts.items() if w}
        return self._placement.place(names)

    def heirs(self, gone: bytes) -> list[bytes]:
        """Return who would hold each partition if the host *gone* were.

        So the heir of a partition has the copy of it.
        """
        rest = {s: w for s, w in self.hosts().items() if home_of(s) != gone}
        known = self._heirs.get(gone)
        if known is None or known[0] != rest:
            if len(self._heirs) >= HEIRS:
                self._heirs.clear()
            self._heirs[gone] = known = rest, self._place(rest)
        return known[1]

    def review(self) -> Review:
        """Return what has to be done, or is under way."""
        shared = self._store.shared
        seen = shared.floors.tobytes(), self.hosts()
        if seen == self._reviewed:
            return self._review
        owned, states = self._owners(), States(shared.floors)
        self._review = found = Review(
            missing=members(both(owned.ours, states.closed)),
            arriving=members(states.arriving),
            strays=members(without(owned.others, states.closed)),
            leaving=members(states.leaving),
        )
        self._reviewed = seen
        return found

    # --- what becomes of partitions ----------------------------------------------

    def _each(self, partitions: Iterable[int], change: Change) -> Pauses[list[int]]:
        """Change the words of *partitions*, each under its lock; return which moved."""
        floors, done = self._store.shared.floors, []
        shares: list[list[int]] = [[] for _ in range(SEGMENTS)]
        for partition in partitions:
            shares[partition // _SHARE].append(partition)

        def settle(share: list[int]) -> None:
            for partition in share:
                word = floors[partition]
                new = change(partition, word)
                if new != word:
                    floors[partition] = new
                    done.append(partition)

        for number, share in enumerate(shares):
            if share:
                yield from self._store.locked(number, partial(settle, share))
        self._store.renew(done)
        return done

    def open(self, partitions: Iterable[int], wall_ns: int) -> Pauses[list[int]]:
        """Hold partitions that no other host has anything of.

        They are empty: what this host had of them may have been changed elsewhere. The
        exceptions are copies whose holder is gone; and a store that has lingered after
        its last process, if no other host was there: it goes on as it was.
        """
        version, removed = self._store.new_version(wall_ns), self._store.shared.removed
        alone = len(self.hosts()) == 1 and not self.opened
        lingered = self._lingered if alone else None
        self._lingered = None

        def change(partition: int, word: int) -> int:
            if word < LEAVING_BIT:
                return word
            if lingered and lingered[partition] < LEAVING_BIT:
                return moved(CLOSED, Event.OPEN, floor_of(lingered[partition]))
            # What was removed is not known, so nothing that is older comes back.
            removed[partition] = version
            if state_of(word) is State.BACKUP:
                return moved(word, Event.OPEN)
            new = moved(CLOSED, Event.OPEN, version)
            removed[partition] = floor_of(new) - 1
            return new

        return (yield from self._each(partitions, change))

    def settle(self) -> None:
        """Note that it is settled which partitions are this host's."""
        self._store.shared.words[Part.OPENED] = 1

    def receive(self, given: Mapping[int, int], version: int) -> Pauses[list[int]]:
        """Answer for partitions that another host gives up; their entries will come.

        Args:
            given: for each the greatest version that was removed there.
            version: the greatest that the host has used; those given here are above.
        """
        # The last that happened there may not have reached a copy.
        if (yield from self.forget(given, State.BACKUP, State.PRECOPY)):
            yield from self._store.sweep()
        yield from self._rise(given, version)
        removed = self._store.shared.removed

        def change(partition: int, word: int) -> int:
            if word == CLOSED:
                # The host that gives it up was the only one: all that it has counts.
                removed[partition] = 0
                return moved(word, Event.RECEIVE, 0)
            if word & LEAVING_BIT:
                return word
            # Both have held it. What was removed there may still be here.
            floor = max(floor_of(word), given[partition] + 1)
            return moved(word, Event.RECEIVE, floor)

        return (yield from self._each(given, change))

    def _rise(self, partitions: Iterable[int], version: int) -> Pauses[None]:
        """Let what is written to *partitions* from now on be above *version*."""
        for number in {partition // _SHARE for partition in partitions}:

            def raise_stamp(number: int = number) -> None:
                words = self._store.headers[number]  # It may have moved meanwhile.
                words[Words.STAMPED] = max(words[Words.STAMPED], version)

            yield from self._store.locked(number, raise_stamp)

    def arrived(self, given: Mapping[int, int]) -> Pauses[list[int]]:
        """Note that all has come of partitions that were received."""
        removed = self._store.shared.removed

        def change(partition: int, word: int) -> int:
            if state_of(word) is not State.ARRIVING:
                return word
            removed[partition] = max(removed[partition], given.get(partition, 0))
            return moved(word, Event.ARRIVED)

        return (yield from self._each(given, change))

    def give(self, partitions: Iterable[int], wall_ns: int) -> Pauses[dict[int, int]]:
        """Answer no more for partitions that their new holder asks for.

        Returns:
            the greatest version that was removed of each that this host had, and not
            only now.
        """
        asked, shared = list(partitions), self._store.shared
        version = self._store.new_version(wall_ns)

        def change(partition: int, word: int) -> int:
            if word & LEAVING_BIT:
                return word
            if word & ARRIVING_BIT:
                # What was removed where it comes from, only the mover knows.
                shared.removed[partition] = version
            return moved(word, Event.GIVE)

        yield from self._each(asked, change)
        return {
            partition: shared.removed[partition]
            for partition in asked
            if state_of(shared.floors[partition]) is State.LEAVING
        }

    def whole(self, partitions: Iterable[int]) -> dict[int, int]:
        """Return the generations of those of *partitions* that are whole here."""
        shared = self._store.shared
        return {
            partition: shared.generations[partition]
            for partition in partitions
            if not shared.floors[partition] & INCOMPLETE
        }

    def give_copied(self, copied: Mapping[int, int]) -> Pauses[dict[int, int]]:
        """Answer no more for partitions of which their new holder has all already.

        Args:
            copied: for each the generation at which it began to copy.

        Returns:
            the greatest version that was removed of each that has not changed since.
        """
        shared = self._store.shared

        def change(partition: int, word: int) -> int:
            same = shared.generations[partition] == copied[partition]
            return moved(word, Event.GIVE) if same and not word & INCOMPLETE else word

        given = yield from self._each(copied, change)
        return {partition: shared.removed[partition] for partition in given}

    def prepare(self, partitions: Iterable[int]) -> Pauses[list[int]]:
        """Begin to copy partitions that this host is to take over."""
        removed, begun = self._store.shared.removed, moved(CLOSED, Event.PRECOPY, 0)

        def change(partition: int, word: int) -> int:
            if word != CLOSED:
                return word
            removed[partition] = 0
            return begun

        return (yield from self._each(partitions, change))

    def take(self, copied: Mapping[int, int], version: int) -> Pauses[list[int]]:
        """Answer for partitions of which all has been copied.

        Args:
            copied: for each the greatest version that was removed where it was.
            version: the greatest that the host before has used.
        """
        yield from self._rise(copied, version)
        removed = self._store.shared.removed

        def change(partition: int, word: int) -> int:
            if state_of(word) is not State.PRECOPY:
                return word
            removed[partition] = max(removed[partition], copied[partition])
            return moved(word, Event.ARRIVED)

        return (yield from self._each(copied, change))

    def forget(self, partitions: Iterable[int], *states: State) -> Pauses[list[int]]:
        """Have nothing any more of what has left, or of what is in *states*."""
        ended, floors = states or (State.LEAVING,), self._store.shared.floors
        known = [partition for partition in partitions if floors[partition] != CLOSED]

        def change(_partition: int, word: int) -> int:
            return moved(word, Event.FORGET) if state_of(word) in ended else word

        return (yield from self._each(known, change))

    def keep(self, partitions: Collection[int]) -> Pauses[None]:
        """Keep copies of what another host holds, and begin with nothing.

        Not of what this host answers for itself.
        """
        yield from self.forget(partitions)
        yield from self.forget(partitions, State.BACKUP)
        yield from self._store.sweep()

        def change(_partition: int, word: int) -> int:
            return moved(word, Event.COPY, 0) if word == CLOSED else word

        yield from self._each(partitions, change)

    def refresh(
        self, copies: Collection[int], generations: Sequence[int]
    ) -> Pauses[bool]:
        """Note that *copies* had all of their holder when *generations* stood here.

        Returns:
            whether that is so now: nothing was heard of a write since.
        """
        shared = self._store.shared
        current = shared.removed

        def change(partition: int, word: int) -> int:
            if state_of(word) is State.BACKUP:
                current[partition] = generations[partition]
            return word

        old = [p for p in copies if current[p] != generations[p]]
        yield from self._each(old, change)
        latest = shared.generations
        return all(latest[p] == generations[p] for p in copies)
