"""The store's list of hosts, and the state of each partition.

The processes of a host learn about other hosts at different times, so they go by a list
in their store. The list determines each partition's owner, and `engine.handover` moves
the partitions there.

A partition that is leaving is kept for its new owner only, which may have changed it
since. If its owner changes again meanwhile, it is dropped.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple, final

from meshcache.clock import version_at
from meshcache.codec.recovery import HistoryGap
from meshcache.engine.partitions.sets import States
from meshcache.hashing import PARTITIONS, partition_of
from meshcache.model import NodeId, home_of
from meshcache.placement.placement import Placement
from meshcache.placement.sets import ALL, NONE, both, held_by, members, without
from meshcache.placement.table import NOBODY
from meshcache.store.changes import Clock
from meshcache.store.counters import Counted
from meshcache.store.layout import (
    ARRIVING_BIT,
    CLOSED,
    COPY,
    HOSTS,
    INCOMPLETE,
    LEAVING_BIT,
    ROW_WORDS,
    Row,
    Words,
)
from meshcache.store.layout import Shared as Part
from meshcache.store.partitions import (
    Event,
    State,
    floor_of,
    moved,
    raised,
    state_of,
    unpack,
)
from meshcache.store.record import Carried
from meshcache.store.recovery.lineage import WriteHistory
from meshcache.store.recovery.purge import purge
from meshcache.store.recovery.state import RecoveryState
from meshcache.store.store import Pauses, Store

__all__ = ["Holding", "Review"]

HEIRS: Final = 8
"""Hosts for which it is remembered who would follow them."""

GAP_LIFETIME: Final = version_at(3600 * 10**9)
"""How long a lost owner is expected back, so that its partitions keep their filters."""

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
        placement: assigns partitions to hosts.
        recovery: the write histories and the replication ledger.
        lingered: the floors of a store in which nobody lived, if it was not too old.
    """

    __slots__ = (
        "_backups",
        "_heirs",
        "_ledger",
        "_lineage",
        "_lingered",
        "_me",
        "_owned",
        "_placement",
        "_review",
        "_reviewed",
        "_store",
    )

    def __init__(
        self,
        store: Store,
        placement: Placement,
        recovery: RecoveryState,
        lingered: array[int] | None = None,
    ) -> None:
        self._store = store
        self._me = home_of(store.shared.host)
        self._lingered = lingered
        self._lineage = recovery.lineage
        self._ledger = recovery.ledger
        self._backups: list[bytes | None] = []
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
    def has_cluster(self) -> bool:
        """Whether discovery has finished, and some host owns the partitions."""
        return self.opened and self._store.shared.words[Part.HOSTS] > 0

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
        if not self.opened:
            return False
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

    def change(
        self,
        here: Mapping[int, int],
        gone: Collection[int],
        track: Callable[[Collection[int]], None] = lambda _hosts: None,
    ) -> Pauses[None]:
        """Take hosts into account, or no more.

        Args:
            here: the weights of those that are there by store.
            gone: those that are not there any more, or are draining.
            track: called with the new list, under the same lock.
        """
        shared, old, kept = self._store.shared, dict[int, int](), b""

        def note() -> None:
            # Another process may have noted the same, and gone on from there.
            nonlocal old, kept
            old, kept = self.hosts(), States(shared.floors).kept
            known = {h: w for h, w in old.items() if h not in gone}
            rows = sorted({**known, **here}.items())[:HOSTS]
            track(dict(rows))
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
            self._backups = []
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

    def list_owned(self, store: int, *, excluding: Collection[int] = ()) -> list[int]:
        """Return the partitions that a host owns in the absence of some others."""
        hosts = {s: weight for s, weight in self.hosts().items() if s not in excluding}
        return members(held_by(self._place(hosts), {home_of(store)}))

    def find_backups(self, partitions: Iterable[int]) -> list[bytes]:
        """Return the host that keeps the backup of each partition, whoever owns it."""
        homes, found = self.homes(), []
        self._backups = backups = self._backups or [None] * PARTITIONS
        for partition in partitions:
            if backups[partition] is None:
                heirs = self.heirs(homes[partition])
                for sibling in members(held_by(homes, {homes[partition]})):
                    backups[sibling] = heirs[sibling]
            found.append(backups[partition] or NOBODY)
        return found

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

        def settle(share: list[int]) -> None:
            for partition in share:
                word = floors[partition]
                new = change(partition, word)
                if new < LEAVING_BIT <= word:
                    self._ledger.begin_tenure(partition)
                if new != word:
                    floors[partition] = new
                    done.append(partition)

        for number, share in self._group_by_segment(partitions):
            yield from self._store.locked(number, partial(settle, share))
        self._store.renew(done)
        return done

    def _group_by_segment(
        self, partitions: Iterable[int]
    ) -> list[tuple[int, list[int]]]:
        shares: list[list[int]] = [[] for _ in self._store.segments]
        size = PARTITIONS // len(shares)
        for partition in partitions:
            shares[partition // size].append(partition)
        return [(number, share) for number, share in enumerate(shares) if share]

    def open(self, partitions: Collection[int]) -> Pauses[list[int]]:
        """Own partitions that no reachable host holds.

        They start empty, except for backups whose owner is gone, and for a lingering
        store that was and still is the only host.
        """
        store, reset = self._store, self._lineage.reset
        alone = len(self.hosts()) == 1 and not self.opened
        lingered = self._lingered if alone else None
        self._lingered = None
        if lingered:
            kept = [p for p in partitions if lingered[p] < LEAVING_BIT]
            yield from self._each(
                kept, lambda p, word: floor_of(lingered[p]) if word == CLOSED else word
            )
        if partitions and any(
            w[Words.COUNTERS + Counted.ENTRIES] for w in store.headers
        ):
            # A floor would hide leftovers too, but it would also reject the entries
            # that a later merge brings.
            yield from self.forget(partitions, State.LEAVING, State.PRECOPY)
            yield from store.sweep()
        yield from self._detach_loads(partitions)
        empty = moved(CLOSED, Event.OPEN, 0)

        def change(partition: int, word: int) -> int:
            if word < LEAVING_BIT:
                return word
            reset(partition)
            return empty if word == CLOSED else floor_of(word)

        return (yield from self._each(partitions, change))

    def restart_histories(self, wall_ns: int) -> Pauses[list[int]]:
        """Empty the full filters, so that they can describe the writes of a split."""
        store, lineage = self._store, self._lineage

        def change(partition: int, word: int) -> int:
            if not word & INCOMPLETE:
                lineage.reset(partition, max(lineage.get(partition)[:2]))
            return word

        held = members(States(store.shared.floors).held)
        full = lineage.find_saturated(held, version_at(wall_ns) - GAP_LIFETIME)
        return self._each(full, change)

    def discard(
        self,
        partitions: Iterable[int],
        is_suspect: Callable[[Carried], bool],
        read_clock: Callable[[], Clock],
    ) -> Pauses[None]:
        """Discard the suspect entries of owned partitions, and loads in progress."""
        floors = self._store.shared.floors
        owned = [
            partition for partition in partitions if floors[partition] < LEAVING_BIT
        ]
        yield from self._detach_loads(owned)
        changed = yield from purge(self._store, owned, is_suspect, read_clock)
        # Any change of a floor makes the partition's backup start again.
        yield from self._each(changed, lambda _, word: raised(word, floor_of(word) + 1))

    def _detach_loads(self, partitions: Iterable[int]) -> Pauses[None]:
        """Keep the loads in progress in *partitions* from storing their results."""
        wanted = set(partitions)

        def detach(number: int) -> None:
            hashes = self._store.rows[number][Row.KEY :: ROW_WORDS]
            for row, hashed in enumerate(hashes.tolist()):
                if hashed and partition_of(hashed) in wanted:
                    hashes[row] = 0

        for number, rows in enumerate(self._store.rows):
            if wanted and any(rows[Row.TOKEN :: ROW_WORDS]):
                yield from self._store.locked(number, partial(detach, number))

    def settle(self) -> None:
        """Note that it is settled which partitions are this host's."""
        self._store.shared.words[Part.OPENED] |= 1  # Another bit records readiness.

    def receive(self, given: Collection[int], version: int) -> Pauses[list[int]]:
        """Own partitions that another host has released; their entries will follow.

        *version* is the greatest that the other host has used.
        """
        # The last that happened there may not have reached a copy.
        if (yield from self.forget(given, State.BACKUP, State.PRECOPY)):
            yield from self._store.sweep()
        yield from self._rise(given, version)
        yield from self._prepare_arrival(given)
        empty = moved(CLOSED, Event.RECEIVE, 0)

        def change(partition: int, word: int) -> int:
            if word == CLOSED:
                self._lineage.reset(partition)
                return empty
            return word if word & LEAVING_BIT else moved(word, Event.RECEIVE)

        return (yield from self._each(given, change))

    def _prepare_arrival(self, partitions: Iterable[int]) -> Pauses[None]:
        floors = self._store.shared.floors
        absent = [partition for partition in partitions if floors[partition] >= COPY]
        self._lineage.clear_gaps(absent)
        return self._detach_loads(absent)

    def _rise(self, partitions: Iterable[int], version: int) -> Pauses[None]:
        """Let what is written to *partitions* from now on be above *version*."""
        for number, _ in self._group_by_segment(partitions):

            def raise_stamp(number: int = number) -> None:
                words = self._store.headers[number]  # It may have moved meanwhile.
                words[Words.STAMPED] = max(words[Words.STAMPED], version)

            yield from self._store.locked(number, raise_stamp)

    def arrived(
        self,
        histories: Mapping[int, WriteHistory],
        gaps: Iterable[HistoryGap] = (),
        *,
        unfinished: Collection[int] = (),
    ) -> Pauses[list[int]]:
        """Complete the handover of arriving partitions, and adopt their histories.

        Those in *unfinished* still expect entries from another host.
        """
        for gap in gaps:
            self._lineage.add_gap(unpack(gap.partitions), gap.version, gap.store)

        def change(partition: int, word: int) -> int:
            if state_of(word) is not State.ARRIVING:
                return word
            self._lineage.add(partition, histories[partition])
            return word if partition in unfinished else moved(word, Event.ARRIVED)

        return self._each(histories, change)

    def give(self, partitions: Collection[int], wall_ns: int) -> Pauses[list[int]]:
        """Release partitions to their new owner; return those that are leaving."""
        floors = self._store.shared.floors
        unknown = WriteHistory(self._store.new_version(wall_ns))

        def change(partition: int, word: int) -> int:
            if word & LEAVING_BIT:
                return word
            if word & ARRIVING_BIT:
                # Only the mover knows the history of the previous owner.
                self._lineage.add(partition, unknown)
            return moved(word, Event.GIVE)

        here = [partition for partition in partitions if floors[partition] != CLOSED]
        yield from self._each(here, change)
        return [p for p in here if state_of(floors[p]) is State.LEAVING]

    def release_replicated(self, stamps: Mapping[int, int]) -> Pauses[list[int]]:
        """Release the partitions that still have these stamps. This can be repeated."""
        read_stamp, released = self._ledger.read_stamp, []

        def change(partition: int, word: int) -> int:
            if read_stamp(partition) == stamps[partition]:
                word = word if word & INCOMPLETE else moved(word, Event.GIVE)
                if state_of(word) is State.LEAVING:
                    released.append(partition)
            return word

        yield from self._each(stamps, change)
        return released

    def prepare(self, partitions: Collection[int]) -> Pauses[list[int]]:
        """Start empty replicas of partitions that this host will take over."""
        if (yield from self.forget(partitions, State.BACKUP)):
            yield from self._store.sweep()
        return (yield from self._start_replicas(partitions, self._me, Event.PRECOPY))

    def start_backups(self, partitions: Collection[int], owner: bytes) -> Pauses[None]:
        """Start empty backups, except of partitions that this host serves or hands over."""
        yield from self.forget(partitions, State.BACKUP)
        yield from self._store.sweep()
        yield from self._start_replicas(partitions, owner, Event.COPY)

    def _start_replicas(
        self, partitions: Iterable[int], owner: bytes, event: Event
    ) -> Pauses[list[int]]:
        owners, empty = self.homes(), moved(CLOSED, event, 0)
        wanted = (partition for partition in partitions if owners[partition] == owner)
        return self._each(wanted, lambda _, word: empty if word == CLOSED else word)

    def promote(
        self,
        histories: Mapping[int, WriteHistory],
        gaps: Iterable[HistoryGap],
        version: int,
        state: State,
    ) -> Pauses[list[int]]:
        """Own the replicas in *state*, which have every write of their old owner."""
        lineage = self._lineage
        yield from self._rise(histories, version)
        yield from self._prepare_arrival(histories)
        for gap in gaps:
            lineage.add_gap(unpack(gap.partitions), gap.version, gap.store)

        def change(partition: int, word: int) -> int:
            if state_of(word) is not state:
                return word
            lineage.reset(partition)
            lineage.add(partition, histories[partition])
            return moved(word, Event.ARRIVED)

        return (yield from self._each(histories, change))

    def forget(self, partitions: Iterable[int], *states: State) -> Pauses[list[int]]:
        """Have nothing any more of what has left, or of what is in *states*."""
        ended, floors = states or (State.LEAVING,), self._store.shared.floors
        known = [partition for partition in partitions if floors[partition] != CLOSED]

        def change(_partition: int, word: int) -> int:
            return moved(word, Event.FORGET) if state_of(word) in ended else word

        return (yield from self._each(known, change))

    def mark_current(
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
