"""One segment of a host's store: read by every process, written under a lock.

This is the reference implementation. `native/segment.h` produces the same bytes, with
one call for each write; tests/native compares the two.

Every write gets a version above all that the segment has seen and above all marks, and
that becomes the partition's generation, which near entries compare. A caller missing
a key takes its lease under the same lock, or waits for the process that has it.
"""

from __future__ import annotations

from _thread import allocate_lock, get_ident
from collections.abc import Callable, Sequence
from functools import partial
from mmap import mmap
from typing import Any, Final, Literal, TypeVar, cast, final

from meshcache.clock import MAX_VERSION, NEVER, monotonic, version_at
from meshcache.codec.envelope import MARK, is_error
from meshcache.hashing import PARTITION_SHIFT, key_hash
from meshcache.interrupts import call_locked
from meshcache.store.blocks import BlockRead, read_log, read_snapshot
from meshcache.store.coherence.readers import Readers
from meshcache.store.entries import Entries
from meshcache.store.eviction import BUDGET_MIN, Allocator
from meshcache.store.history import digest_of, written_bits
from meshcache.store.index import MOVING
from meshcache.store.interface import (
    ANY,
    DONE,
    LEFT,
    REMOVED,
    UNSHARED,
    Code,
    Lock,
    Taken,
    format_segment,
)
from meshcache.store.labels import make_label
from meshcache.store.layout import (
    ARRIVING_BIT,
    INCOMPLETE,
    LEAVING_BIT,
    SharedHeader,
    Words,
)
from meshcache.store.leases import LoadLeases, Wake
from meshcache.store.merging import BlockResult, Merger
from meshcache.store.mirror import mirror
from meshcache.store.policy import RANKS
from meshcache.store.record import Entry, hash_of, parcel_key
from meshcache.store.rings import RESERVE, TOO_LARGE
from meshcache.store.scans import scrub, survey, sweep
from meshcache.store.shared import Shared
from meshcache.store.worth import rank_slots
from meshcache.wire.fields import FEW_TAGS
from meshcache.wire.messages import LoadLease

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
    "look_in_segment",
]

Result = TypeVar("Result")
Method = TypeVar("Method", bound=Callable[..., Any])

_PARCEL_SECONDS: Final = 1.0
_U64: Final = 2**64 - 1


LOCKED_WRITES: Final = 256
WOKEN_MAX: Final = 4
"""The most writes, and loads ended by them, under one acquisition of the lock."""


def _under_lock(change: Method) -> Method:
    """Run a method under the segment's lock; return `BUSY` if that is taken."""

    def changed(self: Segment, *arguments: Any) -> Any:
        return self._call_locked(partial(change, self, *arguments), Code.BUSY)

    return cast("Method", changed)


@final
class Segment:
    """One segment, as one process uses it. Thread-safe.

    Args:
        shared: the store's shared part.
        memory: the segment's memory, already formatted.
        lock: excludes the other processes that have mapped it.
        alive: returns whether the process that holds a lease is running.
        wake: called without the lock when leases that were waited for have ended.
        readers: the other hosts that have copies of its entries.

    Attributes:
        get, get_left: those of `Entries`.
        words: the words of the header.
        max_reserved: the bytes up to which the compiled server may grow its rings.
        gauge, gauged: see `native.open_gauge`. What the container takes beyond that
            reading lowers the limit of each of the *sharers*, the store's segments.
    """

    __slots__ = (
        "_abandoned",
        "_allocator",
        "_entries",
        "_holder",
        "_inner",
        "_leases",
        "_lock",
        "_readers",
        "_shared",
        "_wake",
        "gauge",
        "gauged",
        "get",
        "get_left",
        "layout",
        "max_reserved",
        "sharers",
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
        readers: Readers | None = None,
    ) -> None:
        self._readers = readers
        self._shared = shared
        self._entries = entries = Entries(shared, memory)
        self._allocator = Allocator(entries)
        self._leases = LoadLeases(shared, memory, alive)
        self._lock = lock
        self._inner = allocate_lock()
        self._abandoned = False
        self._holder = self.max_reserved = self.gauge = self.gauged = self.sharers = 0
        self._wake = wake
        self.get: Final = entries.get
        self.get_left: Final = entries.get_left
        self.layout: Final = entries.layout
        self.words: Final = entries.words

    @property
    def torn(self) -> int:
        """Reads of this process that missed because writers disturbed every try."""
        return self._entries.torn

    @property
    def moved(self) -> bool:
        """Whether a resize has replaced this segment, which now reads as empty."""
        return bool(self.words[Words.MOVED])

    # --- the lock ----------------------------------------------------------------

    def enter(self) -> bool:
        """Acquire the lock; return False if it is held, even by this thread."""
        me = get_ident()
        (is_mine,) = map(self._inner.acquire, (False,))  # See `interrupts.call_locked`.
        if not is_mine:
            return False
        self._holder = me
        try:
            if not self._lock.try_lock() or self._abandoned or self.words[Words.MOVED]:
                self.leave()
                return False
            self.words[Words.TURNS] = self.words[Words.TURNS] + 1 & _U64
            if self.words[Words.USED_SETS] & MOVING:
                self._entries.index.finish_move()
            if self.words[Words.RELOCATING]:
                self.words[Words.RELOCATING] = 0
        except BaseException:
            self.leave()
            raise
        return True

    def leave(self) -> None:
        """Release this thread's lock, and wake the waiters of the leases that ended."""
        if self._holder != get_ident():
            return
        self._lock.free()
        woken, self._leases.woken = self._leases.woken, []
        self._holder = 0
        self._inner.release()
        for row in woken:
            self._wake(*row)

    def _call_locked(self, change: Callable[[], Result], busy: Result) -> Result:
        return call_locked(self.enter, self.leave, change, busy)

    def abandon(self) -> None:
        """Refuse the lock from now on, because this process has left the store."""
        self._abandoned = True

    # --- writing -----------------------------------------------------------------

    @_under_lock
    def write(  # noqa: PLR0917 - as the compiled one
        self,
        key: bytes,
        hashed: int,
        value: bytes | tuple[bytes | memoryview, ...] | None,
        expires: float,
        now: float,
        wall_ns: int,
        expected: int = ANY,
        deadline: float = NEVER,
    ) -> int:
        """Store *value*, or remove the key if it is None.

        Args:
            key: the full key.
            hashed: its hash.
            value: the encoded value, or its parts, of which the first has the envelope.
            expires: monotonic seconds; an expired value is not stored.
            now: monotonic seconds.
            wall_ns: wall time, for the version.
            expected: the version that must be there now, 0 for none; else `CHANGED`.
            deadline: monotonic seconds, after which the result is `LATE`.

        Returns:
            the write's version, or a `Code` if nothing was done.
        """
        if self._shared.floors[hashed >> PARTITION_SHIFT] >= LEAVING_BIT:
            return Code.AWAY
        entries = self._entries
        if expected != ANY and expected != entries.live_version(key, hashed, now):
            return Code.CHANGED
        if isinstance(value, tuple):
            value = b"".join(value)
        code = self._write(key, hashed, value, expires, now, wall_ns, deadline)
        if code >= Code.VERSION and expected != ANY and value is not None:
            self._allocator.set_rank(key, hashed, RANKS - 1)
        return code

    def write_many(  # noqa: PLR0913, PLR0917 - as the compiled one
        self,
        number: int,
        first: int,
        keys: list[bytes],
        values: Sequence[bytes | None],
        expires: list[float],
        outcomes: bytearray,
        now: float,
        wall_ns: int,
        deadline: float = NEVER,
    ) -> int:
        """Apply the writes of a batch that belong to this segment.

        Args:
            number: this segment's index in the store.
            first: the index to begin with.
            keys: the full keys, of any segment.
            values: the value of each key; None removes it.
            expires: the expiry time of each key.
            outcomes: receives the outcome of each key; it stays `LEFT` if not written.
            now: monotonic seconds.
            wall_ns: wall time.
            deadline: monotonic seconds, after which the keys are `LEFT`.

        Returns:
            the index to continue at: *first* if the lock is taken.
        """
        hashes = [key_hash(key) for key in keys]
        mine = [
            index
            for index in range(first, len(keys))
            if hashes[index] * self._shared.words[SharedHeader.SEGMENTS] >> 64 == number
        ]
        if not mine:
            return len(keys)

        def write_all() -> int:
            self._allocator.worked = 0
            for done, index in enumerate(mine):
                spent = done == LOCKED_WRITES or self._allocator.worked > BUDGET_MIN
                if spent or len(self._leases.woken) == WOKEN_MAX:
                    return index
                write = keys[index], hashes[index], values[index], expires[index]
                outcomes[index] = self._write_item(*write, now, wall_ns, deadline)
            return len(keys)

        return self._call_locked(write_all, first)

    def _write_item(  # noqa: PLR0917
        self,
        key: bytes,
        hashed: int,
        value: bytes | None,
        expires: float,
        now: float,
        wall_ns: int,
        deadline: float,
    ) -> int:
        if self._shared.floors[hashed >> PARTITION_SHIFT] >= LEAVING_BIT:
            return LEFT
        there = self._entries.peek(key, hashed, now) if value is None else None
        if there == MARK:
            return LEFT  # It takes decoding to know whether it is a value.
        if (
            self._write(key, hashed, value, expires, now, wall_ns, deadline)
            < Code.VERSION
        ):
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
        deadline: float,
    ) -> int:
        partition = hashed >> PARTITION_SHIFT
        version = self._draw_version(partition, wall_ns)
        # If this process pauses after the check, a later write invalidates the version.
        if deadline != NEVER and monotonic() > deadline:
            return Code.LATE
        self._shared.written[partition] |= written_bits(hashed)
        if self._readers is not None:
            self._readers.record_write(hashed, now)
        kept = value is not None and expires > now
        if value is not None and kept:
            code = self._allocator.put(key, hashed, Entry(value, version, expires), now)
        else:
            code = self._remove(key, hashed, version, now)
        if code:
            return code
        self._shared.removed[partition] = version
        self._entries.remove_variants(key, hashed)
        row = self._leases.find(hashed)
        if row >= 0:
            # Waiters get the written value. After a delete they still get the load's
            # result, since they asked before the delete.
            if kept:
                self._leases.end(row)
            else:
                self._leases.detach(row)
        self._publish(hashed, version)
        return version

    def _remove(self, key: bytes, hashed: int, version: int, now: float) -> int:
        """Remove *key*; return 0, or why that cannot be done yet.

        With backups, this appends a tombstone (an expired entry) for them to find.
        """
        if self._shared.words[SharedHeader.COPIER]:
            code = self._allocator.put(key, hashed, Entry(b"", version, 0.0), now)
            if code != TOO_LARGE:
                return code
            self.words[Words.UNLOGGED] = self.words[Words.UNLOGGED] + 1 & _U64
        self._entries.remove(key, hashed)
        return 0

    def _publish(self, hashed: int, generation: int) -> None:
        """Invalidate a key in the near caches."""
        partition = hashed >> PARTITION_SHIFT
        self._shared.history.record(partition, digest_of(hashed), generation)

    def _draw_version(self, partition: int, wall_ns: int) -> int:
        """Return a version above every stored version and every invalidation mark."""
        words, shared = self.words, self._shared
        newest = version_at(wall_ns)
        last = words[Words.STAMPED]
        if last >= MAX_VERSION:
            self._entries.reset()  # The word is corrupt.
        elif last >= newest:
            newest = last + 1
        floor = shared.floors[partition] | ARRIVING_BIT  # Above it in either state.
        for least in (shared.words[SharedHeader.NEWEST_MARK], floor):
            if newest < least < MAX_VERSION:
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
        """Store an entry from another host; see `Merger.merge`."""
        entry = Entry(value, version, expires)
        return self._make_merger().merge(key, hashed, entry, now, wall_ns)

    def apply_block(self, block: bytes, position: int, *arguments: Any) -> BlockResult:
        """Store records from another host; see `Merger.apply_block`."""
        apply = partial(self._make_merger().apply_block, block, position, *arguments)
        return self._call_locked(apply, (Code.BUSY, position, 0, 0, 0))

    def _make_merger(self) -> Merger:
        def invalidate(hashed: int, wall_ns: int) -> None:
            self._publish(
                hashed, self._draw_version(hashed >> PARTITION_SHIFT, wall_ns)
            )

        return Merger(self._entries, self._allocator, invalidate)

    def read_snapshot(self, *arguments: Any) -> BlockRead:
        """Return a block of live entries; see `blocks.read_snapshot`."""
        return read_snapshot(self._entries, *arguments)

    def read_log(self, *arguments: Any) -> BlockRead:
        """Return a block of recent writes and deletes; see `blocks.read_log`."""
        return read_log(self._entries, *arguments)

    def rank_slots(self, now: float) -> bytes:
        """Return what the entry in each slot is worth; see `worth.rank_slots`."""
        return rank_slots(self._entries, now)

    def mirror(self, source: Segment, *arguments: Any) -> tuple[int, int, int]:
        """Copy entries to this segment, which is private; see `mirror.mirror`."""
        return mirror(source._entries, self._entries, *arguments)

    def sweep(self, slot: int) -> int:
        """Run a step of `scans.sweep`; return *slot* if the lock is taken."""
        return self._call_locked(lambda: sweep(self._entries, slot), busy=slot)

    def survey(self, now: float) -> int:
        """Run `scans.survey`; return 0 if the lock is taken."""
        return self._call_locked(lambda: survey(self._entries, now), busy=0)

    @_under_lock
    def scrub(self) -> int:
        """Run a step of `scans.scrub`; return `NOTHING` or `BUSY`."""
        scrub(self._entries)
        return Code.NOTHING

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
        """Return the entry of *key*, a new lease to load it, or a lease to wait for.

        Args:
            key: the full key.
            hashed: its hash.
            now: monotonic seconds.
            wall_ns: wall time.
            until: when a lease that is granted ends, in monotonic seconds.
            holder: the id of this process.
            newer_than: the version that the caller wants to refresh.
            tags: the tags that the value will have. A waiter does not join a load if
                one of the first `FEW_TAGS` was invalidated; `finish` checks them all.
            port: of the caller's event loop, 0 for a thread: waiting callers are woken.
        """
        partition = hashed >> PARTITION_SHIFT
        if self._shared.floors[partition] >= LEAVING_BIT:
            return Code.AWAY
        found = self.get(key, hashed, now)
        if found is not None and found.version > newer_than:
            return found
        leases, now_ns, tags = self._leases, int(now * 1e9), tags[:FEW_TAGS]
        row, born = leases.find(hashed), 0
        if row >= 0:
            if leases.is_valid(row, key, hashed, now_ns, tags):
                return leases.join(row, port)
            if leases.is_valid(row, key, hashed, 0, tags):
                # Only overdue: see `LoadLeases.find_replacement`.
                born = leases.version_of(row)
            if leases.is_waited_for(row) and leases.is_running(row, now_ns):
                leases.detach(row)  # Its result may be new enough for its waiters.
            else:
                leases.end(row)
        born = born or self._draw_version(partition, wall_ns)
        label = make_label(key, tags)
        return leases.begin(hashed, now_ns, int(until * 1e9), holder, born, label)

    @_under_lock
    def finish(  # noqa: PLR0917
        self,
        lease: LoadLease,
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
            expires: monotonic seconds; an expired value is not stored.
            now: monotonic seconds.
            wall_ns: wall time.
            parcel: the result for the waiters if nothing is stored.

        Returns:
            the value's version if it was stored, else a `Code`.
        """
        leases = self._leases
        if overdue := lease.has_row and not leases.holds(lease):
            if (replacement := leases.find_replacement(lease, hashed)) is None:
                return Code.NOTHING
            lease = replacement
        code = Code.NOTHING
        if value is not None and expires > now and leases.is_wanted(lease, hashed):
            code = self._fill(lease.version, key, hashed, value, expires, now, wall_ns)
            if RESERVE <= code < Code.VERSION:
                return code
        if lease.has_row and (code >= Code.VERSION or not overdue):
            left = code < Code.VERSION and leases.is_waited_for(lease.row)
            # A waiter may have joined after one of the value's tags was invalidated.
            if left and value is not None:
                left = not self._shared.covers_load(lease.version, key, value)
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
        if born < self._shared.floors[partition]:
            return Code.NOTHING
        if self._shared.covers_load(born, key, value):
            return Code.NOTHING
        before = entries.live_version(key, hashed, now)
        # An error never takes the place of a value, however old.
        if before > born or (before and is_error(value)):
            return Code.NOTHING
        if self._readers is not None:
            self._readers.record_write(hashed, now)  # A copy can outlive its entry.
        code = self._allocator.put(key, hashed, Entry(value, born, expires), now)
        if code:
            return code
        if before:
            # Others may have the old value in their near caches.
            self._publish(hashed, self._draw_version(partition, wall_ns))
        return born

    def _leave_parcel(
        self, token: int, hashed: int, parcel: bytes, now: float, wall_ns: int
    ) -> int:
        name = parcel_key(token, hashed)
        version = self._draw_version(hashed >> PARTITION_SHIFT, wall_ns)
        for content in (parcel, UNSHARED):
            entry = Entry(content, version, now + _PARCEL_SECONDS)
            code = self._allocator.put(name, hash_of(name), entry, now)
            if code != TOO_LARGE:
                break
        return code


def look_in_segment(
    segments: Sequence[Segment], shared: Shared, key: bytes, hashed: int, now: float
) -> Entry | Literal[False] | None:
    """Return a key's entry; None if it does not exist, and False if that is unknown.

    It is unknown if the partition is not wholly here during the read, if the segment
    has been resized, or if writers disturb every try.
    """
    segment, partition = (
        segments[hashed * len(segments) >> 64],
        hashed >> PARTITION_SHIFT,
    )
    floor, torn = shared.floors[partition], segment.torn
    if (entry := segment.get(key, hashed, now)) is not None:
        return entry
    is_moving = (floor | shared.floors[partition]) & INCOMPLETE
    return False if is_moving or segment.moved or segment.torn != torn else None
