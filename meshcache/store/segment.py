"""One segment of a host's store: read by every process, written under a lock.

This is its behaviour in Python. `native/segment.h` does the same, byte for byte, each
write in one call that nothing can interrupt; tests/native holds the two against each
other.

Every write gets a version above all that the segment has seen and above all marks, and
that becomes the partition's generation, by which near entries end. A caller that misses
a key takes its lease under the same lock, or waits for the process that has it.
"""

from __future__ import annotations

from _thread import allocate_lock
from collections.abc import Callable, Sequence
from mmap import mmap
from typing import Any, Final, Protocol, TypeAlias, TypeVar, cast, final

from meshcache.clock import version_at
from meshcache.codec.envelope import MARK, is_error
from meshcache.codec.messages import Lease
from meshcache.hashing import PARTITION_SHIFT, key_hash
from meshcache.store.entries import (
    RESERVE,
    TOO_LARGE,
    Entries,
)
from meshcache.store.layout import (
    ARRIVING_BIT,
    CLOSED,
    COPY,
    LEAVING_BIT,
    MAGIC,
    MAIN,
    PAGE,
    SEGMENT_SHIFT,
    SMALL,
    Layout,
    Ring,
    Words,
)
from meshcache.store.layout import Shared as Part
from meshcache.store.leases import Leases, Wake
from meshcache.store.partitions import State, floor_of, state_of
from meshcache.store.record import Carried, Entry, hash_of, parcel_key
from meshcache.store.shared import MAX_AHEAD, Shared
from meshcache.store.walks import news, sweep, walk

__all__ = [
    "ANY",
    "DONE",
    "LEFT",
    "REMOVED",
    "UNSHARED",
    "Code",
    "Lock",
    "Segment",
    "Taken",
    "format_segment",
]

Change = TypeVar("Change", bound=Callable[..., Any])

ANY: Final = 2**64 - 1
"""Write whatever is there."""

UNSHARED: Final = b"?"
"""The parcel that says: load for yourself, there is no room for this value."""

_PARCEL_SECONDS: Final = 1.0
_U64: Final = 2**64 - 1


class Code:
    """What a write comes to if it is not a version, which is always greater."""

    NOTHING: Final = 0  # A load was over, or its value void, before it could be stored.
    BUSY: Final = 1  # Somebody else has the lock: try again.
    AWAY: Final = 2  # This host does not hold the partition.
    CHANGED: Final = 3  # Not the version that was expected is there.
    TOO_LARGE: Final = TOO_LARGE
    RESERVE: Final = RESERVE  # More of a ring must be reserved first: its number added.
    VERSION: Final = 1 << 16  # What is below is a code.


Taken: TypeAlias = Entry | Lease | int
"""What `Segment.take` returns: what is stored, a lease, or a `Code`."""

LEFT: Final = 0
DONE: Final = 1
REMOVED: Final = 2
"""What came of one of many writes: nothing, it was done, or it removed a value."""

LOCKED_WRITES: Final = 256
WOKEN_MAX: Final = 4
"""Writes, and loads that they end, under one lock: a host's other writers wait."""


class Lock(Protocol):
    """A lock that the processes of a host share.

    Attributes:
        holder: the thread of this process that has it; 0 if none has.
    """

    holder: int

    def take(self) -> bool:
        """Take it, if nobody has it."""

    def free(self) -> None:
        """Let go of it. Does no harm if it is not held."""

    def is_slow(self) -> bool:
        """Whether who has it will go on, late as it may be: it was not stopped."""


def format_segment(
    memory: mmap, layout: Layout, *, reserved: bool, lock: int = 0
) -> None:
    """Make zeroed *memory* an empty segment.

    *reserved* says whether there is room behind every byte of the rings; else it is
    reserved step by step. *lock* is the byte that is locked for it.
    """
    words = memoryview(memory)[:PAGE].cast("Q")
    words[Words.SETS] = layout.sets
    words[Words.SMALL_BYTES] = layout.small_bytes
    words[Words.MAIN_BYTES] = layout.main_bytes
    for ring, size in ((SMALL, layout.small_bytes), (MAIN, layout.main_bytes)):
        words[ring + Ring.SIZE] = size
        words[ring + Ring.ROOM] = size if reserved else 0
    words[Words.LOCK] = lock
    words[Words.MAGIC] = MAGIC


def _under_lock(change: Change) -> Change:
    """Let a method have its segment's lock; `BUSY` if somebody else has that."""

    def changed(self: Segment, *arguments: Any) -> Any:
        if not self.enter():
            return Code.BUSY
        try:
            return change(self, *arguments)
        finally:
            self.leave()

    return cast("Change", changed)


@final
class Segment:
    """One segment, as one process uses it. Thread-safe.

    Args:
        shared: the store's shared part.
        memory: the segment's, formatted.
        lock: among the processes that have mapped it.
        alive: whether the process that holds a lease lives.
        wake: called without the lock when leases that were waited for have ended.

    Attributes:
        get, get_left: those of `Entries`.
        words: the words of the header.
    """

    __slots__ = (
        "_entries",
        "_inner",
        "_leases",
        "_lock",
        "_shared",
        "_wake",
        "get",
        "get_left",
        "layout",
        "words",
    )

    def __init__(
        self,
        shared: Shared,
        memory: mmap,
        *,
        lock: Lock,
        alive: Callable[[int], bool],
        wake: Wake,
    ) -> None:
        self._shared = shared
        self._entries = entries = Entries(shared, memory)
        self._leases = Leases(shared, memory, alive)
        self._lock = lock
        self._inner = allocate_lock()
        self._wake = wake
        self.get: Final = entries.get
        self.get_left: Final = entries.get_left
        self.layout: Final = entries.layout
        self.words: Final = entries.words

    @property
    def torn(self) -> int:
        """Reads of this process that missed because a checksum was wrong, twice."""
        return self._entries.torn

    # --- the lock ----------------------------------------------------------------

    def enter(self) -> bool:
        """Take the lock; False if somebody else has it, be it this very thread."""
        if not self._inner.acquire(blocking=False):
            return False
        # An exception of a signal handler comes right after a call. So the lock is
        # taken inside `try`.
        taken = False
        try:
            taken = self._lock.take() and not self.words[Words.MOVED]
            if taken:
                self.words[Words.TURNS] = self.words[Words.TURNS] + 1 & _U64
        finally:
            if not taken:
                self._lock.free()
                self._inner.release()
        return taken

    def leave(self) -> None:
        """Free the lock, and wake those who waited for what was done under it."""
        woken, self._leases.woken = self._leases.woken, []
        try:
            self._lock.free()
        finally:
            self._inner.release()
        for row in woken:
            self._wake(*row)

    def abandon(self) -> None:
        """Let nobody of this process take the lock any more: it has left the store."""
        self._inner = allocate_lock()
        self._inner.acquire()

    # --- writing -----------------------------------------------------------------

    @_under_lock
    def write(  # noqa: PLR0917 - as the compiled one
        self,
        key: bytes,
        hashed: int,
        value: bytes | None,
        expires: float,
        now: float,
        wall_ns: int,
        expected: int = ANY,
    ) -> int:
        """Store *value*, or remove the key if it is None.

        Args:
            key: the full key.
            hashed: its hash.
            value: encoded.
            expires: monotonic seconds; what has expired already is not kept.
            now: monotonic seconds.
            wall_ns: wall time, for the version.
            expected: the version that must be there now, 0 for none; else `CHANGED`.

        Returns:
            the write's version, or a `Code` if nothing was done.
        """
        if self._shared.floors[hashed >> PARTITION_SHIFT] >= LEAVING_BIT:
            return Code.AWAY
        entries = self._entries
        if expected != ANY and expected != entries.present(key, hashed, now):
            return Code.CHANGED
        return self._write(key, hashed, value, expires, now, wall_ns)

    def write_many(  # noqa: PLR0917 - as the compiled one
        self,
        number: int,
        first: int,
        keys: list[bytes],
        values: Sequence[bytes | None],
        expires: list[float],
        outcomes: bytearray,
        now: float,
        wall_ns: int,
    ) -> int:
        """Do those of many writes that are this segment's, as `write` does one.

        Args:
            number: this segment's among those of the store.
            first: the index to begin with.
            keys: the full keys, of any segment.
            values: of each key; None removes it.
            expires: of each key.
            outcomes: of each key; `LEFT` where nothing is done, and stays so.
            now: monotonic seconds.
            wall_ns: wall time.

        Returns:
            the index to go on with: *first* if somebody else has the lock.
        """
        hashes = [key_hash(key) for key in keys]
        mine = [
            index
            for index in range(first, len(keys))
            if hashes[index] >> SEGMENT_SHIFT == number
        ]
        if not mine:
            return len(keys)
        if not self.enter():
            return first
        try:
            for done, index in enumerate(mine):
                if done == LOCKED_WRITES or len(self._leases.woken) == WOKEN_MAX:
                    return index
                write = keys[index], hashes[index], values[index], expires[index]
                outcomes[index] = self._one_of_many(*write, now, wall_ns)
            return len(keys)
        finally:
            self.leave()

    def _one_of_many(  # noqa: PLR0917
        self,
        key: bytes,
        hashed: int,
        value: bytes | None,
        expires: float,
        now: float,
        wall_ns: int,
    ) -> int:
        if self._shared.floors[hashed >> PARTITION_SHIFT] >= LEAVING_BIT:
            return LEFT
        there = self._entries.mark(key, hashed, now) if value is None else None
        if there == MARK[0]:
            return LEFT  # It takes decoding to know whether it is a value.
        if self._write(key, hashed, value, expires, now, wall_ns) < Code.VERSION:
            return LEFT
        return DONE if there is None else REMOVED

    def _write(  # noqa: PLR0917
        self,
        key: bytes,
        hashed: int,
        value: bytes | None,
        expires: float,
        now: float,
        wall_ns: int,
    ) -> int:
        partition = hashed >> PARTITION_SHIFT
        version = self._stamp(partition, wall_ns)
        kept = value is not None and expires > now
        if value is not None and kept:
            code = self._entries.put(key, hashed, value, version, expires, now)
        else:
            code = self._remove(key, hashed, version, now)
        if code:
            return code
        if not kept:
            self._shared.removed[partition] = version
        self._entries.remove_variants(key, hashed)
        row = self._leases.find(hashed)
        if row >= 0:
            # Those who wait for a load take what was written. What was deleted they
            # still get from the load, as they asked before.
            (self._leases.end if kept else self._leases.detach)(row)
        self._shared.generations[partition] = version
        return version

    def _remove(self, key: bytes, hashed: int, version: int, now: float) -> int:
        """Forget *key*; return 0, or why that cannot be done yet.

        Where another host keeps a copy, that one has to hear of it, and finds it in the
        rings: an entry that has expired.
        """
        if self._shared.words[Part.COPIER]:
            code = self._entries.put(key, hashed, b"", version, 0.0, now)
            if code != TOO_LARGE:
                return code
        self._entries.remove(key, hashed)
        return 0

    def _stamp(self, partition: int, wall_ns: int) -> int:
        """Return a version above all that was seen here, and above all marks."""
        words, shared = self.words, self._shared
        newest = version_at(wall_ns)
        limit = newest + MAX_AHEAD
        last = words[Words.STAMPED]
        if last >= limit:
            self._entries.restart()  # No version: the word was overwritten.
        elif last >= newest:
            newest = last + 1
        floor = shared.floors[partition] | ARRIVING_BIT  # Above it in either state.
        for least in (shared.words[Part.VOID], floor):
            if newest < least < limit:
                newest = least
        words[Words.STAMPED] = newest
        return newest

    # --- between hosts -----------------------------------------------------------

    @_under_lock
    def merge(  # noqa: PLR0917 - as the compiled one
        self,
        key: bytes,
        hashed: int,
        value: bytes,
        version: int,
        expires: float,
        now: float,
        wall_ns: int,
    ) -> int:
        """Store what another host had, if nothing here says that it is old.

        The greater version wins. Where nothing is stored of the key, something newer
        may have been and gone: then it has to be newer than all that was removed.

        A backup of another host's partition takes all that is newer than what it has,
        be it dead: else the older one would live on.

        Returns:
            the version if it was stored, else a `Code`.
        """
        shared, entries = self._shared, self._entries
        partition = hashed >> PARTITION_SHIFT
        floor = shared.floors[partition]
        if LEAVING_BIT <= floor < COPY or floor == CLOSED:
            return Code.AWAY
        copied = state_of(floor) is State.BACKUP
        there = entries.version_of(key, hashed)
        least = there or (0 if floor >= LEAVING_BIT else shared.removed[partition])
        if version <= least or version >= version_at(wall_ns) + MAX_AHEAD:
            return Code.NOTHING
        if not copied and not (
            expires > now and entries.counts(version, key, floor_of(floor), value)
        ):
            return Code.NOTHING
        code = entries.put(key, hashed, value, version, expires, now)
        if code:
            return code
        self.words[Words.STAMPED] = max(self.words[Words.STAMPED], version)
        if copied:
            entries.remove_variants(key, hashed)
        elif there:
            shared.generations[partition] = self._stamp(partition, wall_ns)
        return version

    def walk(self, *arguments: Any) -> tuple[int, list[Carried]]:
        """Return entries of some partitions; see `walks.walk`."""
        return walk(self._entries, *arguments)

    def news(self, *arguments: Any) -> tuple[int, list[Carried]]:
        """Return what was stored and removed lately; see `walks.news`."""
        return news(self._entries, *arguments)

    def sweep(self, slot: int, many: int) -> int:
        """Free what this host does not hold any more; see `walks.sweep`."""
        if not self.enter():
            return slot
        try:
            return sweep(self._entries, self._shared, slot, many)
        finally:
            self.leave()

    # --- loading -----------------------------------------------------------------

    @_under_lock
    def take(  # noqa: PLR0913, PLR0917
        self,
        key: bytes,
        hashed: int,
        now: float,
        wall_ns: int,
        until: float,
        holder: int,
        newer_than: int = 0,
        tags: tuple[int, ...] = (),
        port: int = 0,
    ) -> Taken:
        """Return what is stored of *key*, or the lease to load it, or another's.

        Args:
            key: the full key.
            hashed: its hash.
            now: monotonic seconds.
            wall_ns: wall time.
            until: when a lease that is granted ends, in monotonic seconds.
            holder: the id of this process.
            newer_than: a version that will not do: the caller refreshes it.
            tags: those that the value will bear.
            port: of the caller's event loop, 0 for a thread: waiting callers are woken.
        """
        partition = hashed >> PARTITION_SHIFT
        if self._shared.floors[partition] >= LEAVING_BIT:
            return Code.AWAY
        found = self.get(key, hashed, now)
        if found is not None and found.version > newer_than:
            return found
        leases, now_ns = self._leases, int(now * 1e9)
        row, born = leases.find(hashed), 0
        if row >= 0:
            if leases.stands(row, key, hashed, now_ns, tags):
                return leases.join(row, port)
            if leases.stands(row, key, hashed, 0, tags):
                born = leases.version_of(row)  # Only overdue: see `Leases.successor`.
            leases.end(row)
        born = born or self._stamp(partition, wall_ns)
        return leases.begin(hashed, now_ns, int(until * 1e9), holder, born, tags)

    @_under_lock
    def finish(  # noqa: PLR0917
        self,
        lease: Lease,
        key: bytes,
        hashed: int,
        value: bytes | None,
        expires: float,
        now: float,
        wall_ns: int,
        parcel: bytes | None,
    ) -> int:
        """End a lease: store *value* if nothing was written since the load began.

        Args:
            lease: the caller's own.
            key: the full key.
            hashed: its hash.
            value: encoded; None if the load failed or was given up.
            expires: monotonic seconds; what has expired already is not kept.
            now: monotonic seconds.
            wall_ns: wall time.
            parcel: what those who waited are given where nothing is stored.

        Returns:
            the value's version if it was stored, else a `Code`.
        """
        leases = self._leases
        if overdue := lease.row >= 0 and not leases.holds(lease):
            if (successor := leases.successor(lease, hashed)) is None:
                return Code.NOTHING
            lease = successor
        code = Code.NOTHING
        if value is not None and expires > now and leases.is_wanted(lease, hashed):
            code = self._fill(lease.born, key, hashed, value, expires, now, wall_ns)
            if RESERVE <= code < Code.VERSION:
                return code
        if lease.row >= 0 and (code >= Code.VERSION or not overdue):
            left = code < Code.VERSION and leases.is_waited_for(lease.row)
            # A waiter may have joined after one of the value's tags was invalidated.
            if left and value is not None:
                left = self._entries.counts(lease.born, key, 0, value)
            if left and parcel is not None:
                put = self._leave_parcel(lease.token, hashed, parcel, now, wall_ns)
                if put >= RESERVE:
                    return put
            leases.end(lease.row)
        return code

    def _fill(  # noqa: PLR0917
        self,
        born: int,
        key: bytes,
        hashed: int,
        value: bytes,
        expires: float,
        now: float,
        wall_ns: int,
    ) -> int:
        entries, partition = self._entries, hashed >> PARTITION_SHIFT
        if self._shared.floors[partition] >= LEAVING_BIT:
            return Code.AWAY
        if not entries.counts(born, key, self._shared.floors[partition], value):
            return Code.NOTHING
        before = entries.present(key, hashed, now)
        # An error never takes the place of a value, however old.
        if before > born or (before and is_error(value)):
            return Code.NOTHING
        code = entries.put(key, hashed, value, born, expires, now)
        if code:
            return code
        if before or self._shared.words[Part.ASKED] > int(now * 1e9):
            # Others may have the old value near, or have copied all but this one.
            self._shared.generations[partition] = self._stamp(partition, wall_ns)
        return born

    def _leave_parcel(
        self, token: int, hashed: int, parcel: bytes, now: float, wall_ns: int
    ) -> int:
        name = parcel_key(token, hashed)
        version = self._stamp(hashed >> PARTITION_SHIFT, wall_ns)
        until = now + _PARCEL_SECONDS
        code = self._entries.put(name, hash_of(name), parcel, version, until, now)
        if code == TOO_LARGE:
            code = self._entries.put(name, hash_of(name), UNSHARED, version, until, now)
        return code
