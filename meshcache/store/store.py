"""A host's store as one of its processes uses it: the shared part and the segments.

Whatever changes a segment may find its lock taken. So these operations are generators:
each yields for how many seconds to wait before it goes on, and the caller sleeps or
awaits. Mostly they yield nothing.

A process that was stopped while it had the lock of a segment is known by that segment's
turns, which stand still though it does not wait for a processor. Nobody waits for it:
`Stuck` is raised, now and as long as it lasts. What must not be read any more is then
voided without the lock, with all of its partition.
"""

from __future__ import annotations

from _thread import allocate_lock, get_ident
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import count, repeat
from typing import Any, Final, TypeAlias, TypeVar, final

from meshcache.clock import monotonic, time_ns
from meshcache.codec.messages import Lease
from meshcache.hashing import PARTITION_SHIFT, PARTITIONS, key_hash
from meshcache.store.counters import SegmentCounters, StoreCounters
from meshcache.store.entries import USE_MAX
from meshcache.store.generations import Stamp
from meshcache.store.layout import (
    ARRIVING_BIT,
    COPY,
    INCOMPLETE,
    LEAVING_BIT,
    MAIN,
    ROW_WORDS,
    SEGMENT_SHIFT,
    SEGMENTS,
    SMALL,
    Layout,
    Ring,
    Row,
    Words,
)
from meshcache.store.layout import Shared as Part
from meshcache.store.partitions import raised
from meshcache.store.record import Carried, Entry
from meshcache.store.room import grow
from meshcache.store.segment import ANY, Code, Lock, Segment
from meshcache.store.shared import Shared

__all__ = [
    "ANY_USE",
    "MOST_READ_FIRST",
    "Parts",
    "Pauses",
    "Reserve",
    "Store",
    "Stuck",
]

SPINS: Final = 20
"""Tries without a pause: a write takes less."""

PATIENCE: Final = 0.25
"""Seconds for which a lock may be held by one process before that counts as stopped."""

SLOWNESS: Final = 5.0
"""The same for one that waits for a processor, which a busy machine gives it late."""

_PAUSES: Final = 0.0001, 0.001
"""Seconds before the next try, at first and at most."""

MOST_READ_FIRST: Final = range(USE_MAX, 0, -1)
ANY_USE: Final = (0,)
"""Orders in which to walk through the entries, by how often they were read."""

SWEPT: Final = 16_384
"""Slots that are looked at under one lock."""

Result = TypeVar("Result")
Pauses: TypeAlias = Generator[float, None, Result]


class Stuck(Exception):
    """A segment cannot be changed: mostly, who holds its lock stands still."""


Parts: TypeAlias = "tuple[Segment, memoryview[int], memoryview[int], Lock]"
"""A segment, or its compiled twin, with the words of its header and of its leases, and
its lock, which the compiled one takes in C."""

Reserve: TypeAlias = Callable[[int, int], bool]
"""Reserves memory behind a segment's bytes, given their start and end; False if there
is none to be had."""


@final
class Store:
    """One host's store. Thread-safe.

    Args:
        shared: the shared part.
        segments: all of them.
        guard: the lock of the shared part.
        me: the id of this process in the store.
        reserver: returns what takes memory from the system for a segment.
        reopen: returns what has taken the place of a segment.
        notify: tells event loops and nodes on other ports of a write.
    """

    __slots__ = (
        "_following",
        "_guard",
        "_locks",
        "_notify",
        "_renewals",
        "_reopen",
        "_reserver",
        "_stuck",
        "gets",
        "headers",
        "me",
        "rows",
        "segments",
        "shared",
        "writes",
    )

    def __init__(
        self,
        shared: Shared,
        segments: Sequence[Parts],
        *,
        guard: Lock,
        me: int,
        reserver: Callable[[int], Reserve],
        reopen: Callable[[int], Parts],
        notify: Callable[[int], None],
    ) -> None:
        self.shared: Final = shared
        self.segments = tuple(segment for segment, *_ in segments)
        # Lists, whose items change when a segment gets another size.
        self.headers: Final = [header for _, header, _, _ in segments]
        self.rows: Final = [rows for _, _, rows, _ in segments]
        self._locks: Final = [lock for _, _, _, lock in segments]
        self.gets: Final = [segment.get for segment in self.segments]
        self.writes: Final = [segment.write for segment in self.segments]
        self._reopen = reopen
        self._following = allocate_lock()
        self._renewals = count(1)
        self.me: Final = me
        self._guard = guard
        self._reserver = reserver
        self._notify = notify
        self._stuck = [-1] * SEGMENTS

    def get(self, key: bytes, hashed: int, now: float) -> Entry | None:
        """Return the living entry of *key*, if this host has it."""
        return self.gets[hashed >> SEGMENT_SHIFT](key, hashed, now)

    def holds(self, hashed: int) -> bool:
        """Whether this host knows of the key: what is not stored is a miss."""
        return not self.shared.floors[hashed >> PARTITION_SHIFT] & INCOMPLETE

    def takes(self, hashed: int) -> bool:
        """Whether the key is written here, though older values may still come."""
        return self.shared.floors[hashed >> PARTITION_SHIFT] < LEAVING_BIT

    def stamp(self, hashed: int) -> Stamp:
        """Return the stamp of this moment, to be taken before a value is read."""
        shared, partition = self.shared, hashed >> PARTITION_SHIFT
        generations, tags = shared.generations, shared.tags
        return Stamp(generations, partition, generations[partition], tags, tags.moves)

    def renew(self, partitions: Iterable[int]) -> None:
        """End what any process of this host holds near of *partitions*."""
        number, generations = self._number(), self.shared.generations
        for partition in partitions:
            generations[partition] = number

    def _number(self) -> int:
        """Return a generation that no write and no other process ever uses."""
        return 1 << 63 | (self.me & 0x7FFF_FFFF) << 32 | next(self._renewals) & _U32

    def follow(self) -> None:
        """Use the segments that have taken the place of others, if they can be had."""
        for number, header in enumerate(self.headers):
            if header[Words.MOVED]:
                with suppress(Stuck):
                    self._follow(number)

    def _follow(self, number: int) -> None:
        with self._following:
            # Only once: two of them would not know of each other's threads.
            if not self.headers[number][Words.MOVED]:
                return
            try:
                segment, header, rows, lock = self._reopen(number)
            except (OSError, ValueError) as error:
                raise Stuck from error  # Until this process has another store.
            self.rows[number], self.headers[number] = rows, header
            self._locks[number], others = lock, self.segments
            self.segments = (*others[:number], segment, *others[number + 1 :])
            self.gets[number], self.writes[number] = segment.get, segment.write

    # --- changing ----------------------------------------------------------------

    def write(  # noqa: PLR0917 - as the segment's, which takes no keywords
        self,
        key: bytes,
        hashed: int,
        value: bytes | None,
        expires: float,
        now: float,
        wall_ns: int,
        expected: int = ANY,
    ) -> Pauses[int]:
        """Store or remove a key; see `store.segment.Segment.write`.

        Raises:
            Stuck: it was not done.
        """
        arguments = key, hashed, value, expires, now, wall_ns, expected
        code: int = yield from self._do(hashed, "write", arguments)
        self.tell_watchers()
        return code

    def write_many(
        self,
        keys: list[bytes],
        values: Sequence[bytes | None],
        expires: list[float],
        now: float,
        wall_ns: int,
    ) -> Pauses[bytearray]:
        """Do many writes, those of a segment together; return what came of each.

        What is `LEFT` is to be done alone.
        """
        outcomes = bytearray(len(keys))
        if self.shared.words[Part.MOVER] and None in values:
            # What is still on its way here goes as well: a matter for each alone.
            return outcomes
        columns = keys, values, expires, outcomes, now, wall_ns
        try:
            for number in range(SEGMENTS):
                first, pauses = 0, None
                while first < len(keys):
                    reached = self.segments[number].write_many(number, first, *columns)
                    if reached == first:
                        pauses = pauses or self._pauses(number)
                        yield from self._wait(number, pauses)
                    first = reached
        except Stuck:
            pass
        finally:  # Also if the caller gives up half-way.
            self.tell_watchers()
        return outcomes

    def take(self, key: bytes, hashed: int, *terms: Any) -> Pauses[Entry | Lease | int]:
        """Return an entry or a lease; see `store.segment.Segment.take`.

        Raises:
            Stuck: no lease can be had.
        """
        return self._do(hashed, "take", (key, hashed, *terms))

    def finish(self, lease: Lease, key: bytes, hashed: int, *end: Any) -> Pauses[int]:
        """End a lease; see `store.segment.Segment.finish`.

        Raises:
            Stuck: it was not done. The lease ends when its time is over.
        """
        partition = hashed >> PARTITION_SHIFT
        generation = self.shared.generations[partition]
        code: int = yield from self._do(hashed, "finish", (lease, key, hashed, *end))
        if code == Code.TOO_LARGE:
            # There is no memory for it. Nobody is to wait for what does not come.
            bare = lease, key, hashed, None, 0.0, *end[2:4], None
            yield from self._do(hashed, "finish", bare)
        # Where nothing was stored before, nobody has anything near; but maybe a copy.
        moved = self.shared.generations[partition] != generation
        if moved or self.shared.words[Part.COPIER]:
            self.tell_watchers()
        return code

    # --- between hosts -----------------------------------------------------------

    def merge(self, carried: Carried, now: float, wall_ns: int) -> Pauses[int]:
        """Store what another host had; see `store.segment.Segment.merge`.

        Raises:
            Stuck: it was not done.
        """
        key, value, version, expires = carried
        hashed = key_hash(key)
        arguments = key, hashed, value, version, expires, now, wall_ns
        return self._do(hashed, "merge", arguments)

    def get_left(self, key: bytes, now: float) -> Entry | None:
        """Return the living entry of *key*, also if its partition leaves this host."""
        hashed = key_hash(key)
        return self.segments[hashed >> SEGMENT_SHIFT].get_left(key, hashed, now)

    def get_copy(self, key: bytes, hashed: int, now: float) -> Entry | None:
        """Return the living entry of *key* from the copy of another host's partition.

        None if there is none, or if this host has heard of a write since that the copy
        may not have.
        """
        shared, partition = self.shared, hashed >> PARTITION_SHIFT
        floor = shared.floors[partition]
        if floor < COPY or floor & ARRIVING_BIT:
            return None
        if shared.removed[partition] != shared.generations[partition]:
            return None
        return self.segments[hashed >> SEGMENT_SHIFT].get_left(key, hashed, now)

    def walk(
        self,
        cursor: int,
        partitions: bytes,
        now: float,
        most: int,
        uses: Sequence[int] = MOST_READ_FIRST,
    ) -> tuple[int, list[Carried]]:
        """Return some of the living entries of *partitions*.

        Args:
            cursor: 0, or what the last call returned.
            partitions: a bit for each.
            now: monotonic seconds.
            most: bytes, after which it ends.
            uses: in which order; `ANY_USE` misses none that is read meanwhile.

        Returns:
            the cursor for the next call, 0 after the last entry; and the entries.
        """
        found: list[Carried] = []
        step, slot = divmod(cursor, 1 << 40)
        while step < len(uses) * SEGMENTS:
            use, number = uses[step // SEGMENTS], step % SEGMENTS
            if not any(partitions[number * _SHARE : (number + 1) * _SHARE]):
                step, slot = step + 1, 0
                continue
            segment = self.segments[number]
            slot, some = segment.walk(use, slot, partitions, now, most)
            found += some
            most -= sum(len(key) + len(value) for key, value, _, _ in some)
            if slot < Layout.of(self.headers[number]).slots or most <= 0:
                return step << 40 | slot, found
            step, slot = step + 1, 0
        return 0, found

    def sweep(self) -> Pauses[None]:
        """Free what lies here of partitions that this host has nothing of any more.

        Such entries are dead already. They have to be gone before the partition comes
        back, or they would live again.

        Raises:
            Stuck: some may still be there.
        """
        for number in range(SEGMENTS):
            pauses, slot = self._pauses(number), 0
            while slot < Layout.of(self.headers[number]).slots:
                reached = self.segments[number].sweep(slot, SWEPT)
                if reached == slot:
                    yield from self._wait(number, pauses)
                slot = reached

    def _do(self, hashed: int, change: str, arguments: Sequence[Any]) -> Pauses[Any]:
        """Call a method of a key's segment again until it is done or refused."""
        number, pauses = hashed >> SEGMENT_SHIFT, None
        while True:
            code = getattr(self.segments[number], change)(*arguments)
            if type(code) is not int or code >= Code.VERSION or code in _DONE:
                return code
            if code >= Code.RESERVE:
                if not self._grow(number, code - Code.RESERVE):
                    return Code.TOO_LARGE
            else:
                pauses = pauses or self._pauses(number)
                yield from self._wait(number, pauses)

    def _grow(self, number: int, ring: int) -> bool:
        """Reserve more of a ring, if its lock is free; False if there is no memory."""
        header, reserve = self.headers[number], self._reserver(number)
        code = self._enter(number, lambda: grow(header, ring, reserve))
        return code != Code.TOO_LARGE

    def _enter(self, number: int, change: Callable[[], int | None]) -> int | None:
        """Change a segment in Python, under its lock; `BUSY` if that is taken."""
        segment, lock = self.segments[number], self._locks[number]
        if not segment.enter():
            return Code.BUSY
        try:
            # The threads that wait for it see that one of them has it.
            lock.holder = get_ident()
            return change()
        finally:
            lock.holder = 0
            segment.leave()

    def _wait(self, number: int, pauses: Iterator[float]) -> Pauses[None]:
        """Wait for a segment's lock, or use what has taken the segment's place."""
        if self.headers[number][Words.MOVED]:
            self._follow(number)
        elif pause := next(pauses):
            yield pause

    def _pauses(self, number: int) -> Iterator[float]:
        """Yield how long to wait before each further try to take a lock.

        Raises:
            Stuck: its holder stands still.
        """
        yield from repeat(0.0, SPINS)
        pause, longest = _PAUSES
        seen, since, until, doubted = -1, 0.0, 0.0, False
        while True:
            turn, now = self.headers[number][Words.TURNS], monotonic()
            if turn != seen:
                seen, since, until, doubted = turn, now, now + SLOWNESS, False
            elif now <= since + PATIENCE:
                pass
            elif now < until and self._locks[number].is_slow():
                since, doubted = now, False
            elif doubted:
                self._stuck[number] = turn
            else:
                doubted = True  # It may just have let go: one more try.
            if turn == self._stuck[number]:
                raise Stuck
            yield pause
            pause = min(2 * pause, longest)

    def alone(self, change: Callable[[], None]) -> Pauses[None]:
        """Call *change* while nobody else changes the shared part so.

        Raises:
            Stuck: it was not called.
        """
        since = monotonic()
        until = since + SLOWNESS
        while not self._guard.take():
            if (now := monotonic()) > since + PATIENCE:
                if now > until or not self._guard.is_slow():
                    raise Stuck
                since = now
            yield _PAUSES[1]
        try:
            change()
        finally:
            self._guard.free()

    def clear(self, cache: bytes, wall_ns: int) -> Pauses[None]:
        """Let all that *cache* holds be dead, and what is being loaded for it."""

        def mark() -> None:
            self.shared.clear(cache, self.new_version(wall_ns))
            self.shared.renew(self._number())

        return self._mark(mark)

    def invalidate_tags(self, tags: Sequence[int], wall_ns: int) -> Pauses[None]:
        """Let all that bears one of *tags* be dead, and what is being loaded."""
        shared = self.shared
        return self._mark(lambda: shared.mark_tags(tags, self.new_version(wall_ns)))

    def _mark(self, mark: Callable[[], None]) -> Pauses[None]:
        """Write a mark into a table of which others may write another part."""
        try:
            yield from self.alone(mark)
        except Stuck:
            # What the one that stands still will write when it wakes is not known. So
            # all that is stored dies, for which no table is needed.
            version = self.new_version(time_ns())
            self.shared.kill(version, self._number())
        self.tell_watchers()

    def locked(self, number: int, change: Callable[[], None]) -> Pauses[None]:
        """Call *change* while nobody else changes anything in that segment.

        Raises:
            Stuck: it was not called.
        """
        pauses = self._pauses(number)
        while self._enter(number, change) == Code.BUSY:
            yield from self._wait(number, pauses)

    # --- loads that others are at ------------------------------------------------

    def is_over(self, lease: Lease, hashed: int) -> bool:
        """Whether somebody's load, which was found under way, has ended."""
        rows = self.rows[hashed >> SEGMENT_SHIFT]
        return rows[lease.row * ROW_WORDS + Row.TOKEN] != lease.token

    def is_waited_for(self, lease: Lease, hashed: int) -> bool:
        """Whether anybody waits for the end of a load."""
        rows, at = self.rows[hashed >> SEGMENT_SHIFT], lease.row * ROW_WORDS
        return bool(rows[at + Row.WAITED] or rows[at + Row.PORTS])

    # --- without a lock ----------------------------------------------------------

    def new_version(self, wall_ns: int) -> int:
        """Return a version above everything that was stored or cleared here."""
        stamped = (header[Words.STAMPED] for header in self.headers)
        return self.shared.mark_version(stamped, wall_ns)

    def drop(self, partitions: Iterable[int], wall_ns: int) -> None:
        """Let all that is stored of *partitions* be dead, and what is being loaded."""
        floors, generations = self.shared.floors, self.shared.generations
        version, number = self.new_version(wall_ns), self._number()
        for partition in partitions:
            floors[partition] = raised(floors[partition], version)
            generations[partition] = number
        self.tell_watchers()

    # --- nodes that have readers on other hosts ------------------------------------

    def watch(self, slot: int, port: int) -> None:
        """Have a node told of the next write, by its port."""
        self.shared.watchers[slot] = port
        self.shared.words[Part.WATCHED] = 1

    def tell_watchers(self) -> None:
        """Tell the nodes that watch, each once."""
        shared = self.shared
        if not shared.words[Part.WATCHED]:
            return
        shared.words[Part.WATCHED] = 0
        for slot, port in enumerate(shared.watchers):
            if port:
                shared.watchers[slot] = 0
                self._notify(port)

    def stats(self, processes: int) -> dict[str, int]:
        """Return what all processes of the host have counted together."""
        names = [metric.name for metric in SegmentCounters.metrics()]
        first, last = Words.COUNTERS, Words.COUNTERS + len(names)
        columns = zip(
            *(words[first:last].tolist() for words in self.headers), strict=True
        )
        counts = StoreCounters(**dict(zip(names, map(sum, columns), strict=True)))
        for words in self.headers:
            for ring in (SMALL, MAIN):
                counts.bytes += words[ring + Ring.HEAD] - words[ring + Ring.TAIL]
                counts.reserved += words[ring + Ring.ROOM]
        counts.max_bytes = self.shared.words[Part.BYTES]
        counts.processes = processes
        counts.checksum_misses = sum(segment.torn for segment in self.segments)
        return counts.as_dict()


_U32: Final = 0xFFFF_FFFF
_SHARE: Final = PARTITIONS // SEGMENTS // 8
"""Bytes of a set of partitions that are a segment's."""
_DONE: Final = frozenset({Code.NOTHING, Code.AWAY, Code.CHANGED, Code.TOO_LARGE})
