"""Merge entries from other hosts into a segment. Callers hold the segment's lock."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Final, TypeAlias, final

from meshcache.clock import MAX_VERSION, version_at
from meshcache.hashing import PARTITION_SHIFT, key_hash
from meshcache.store.entries import Entries
from meshcache.store.eviction import Allocator, Origin
from meshcache.store.history import written_bits
from meshcache.store.interface import Code
from meshcache.store.layout import CLOSED, LEAVING_BIT, SharedHeader, Words
from meshcache.store.partitions import State, floor_of, state_of
from meshcache.store.record import Entry
from meshcache.wire.blocks import LOGGED, OVERSIZED, decode_block

_TRANSIT_NS: Final = 3_000_000_000
"""The sender of an entry may not know of the invalidations of this last period."""

_RECORDS_PER_LOCK: Final = 64

_BLOCK_BYTES_MIN: Final = 1 << 16
"""The least size that a block counts as, so that a tiny store keeps its small ring for
its own log."""

BlockResult: TypeAlias = tuple[int, int, int, int, int]
"""A `Code`, the position reached, the records stored and skipped, and a bit for each
other segment that the block has records for."""


@final
class Merger:
    """Merges into one segment; *invalidate* takes a key's hash and the wall time."""

    def __init__(
        self,
        entries: Entries,
        allocator: Allocator,
        invalidate: Callable[[int, int], None],
    ) -> None:
        self._entries = entries
        self._allocator = allocator
        self._invalidate = invalidate

    def merge(
        self,
        key: bytes,
        hashed: int,
        entry: Entry,
        now: float,
        wall_ns: int,
        *,
        origin: Origin = Origin.PEER,
        read_at: int = 0,
    ) -> int:
        """Store an entry unless it is outdated.

        The greater version wins; in an owned partition an equal one does too. If the
        key is absent but may have been written, the entry must be newer than the
        partition's last write.

        A replica stores a dead entry as a tombstone, to replace the older value. A
        change also removes the key's other variants there, as the write may have done.
        An equal version wins there if it discards or restores the entry, as a merge at
        the owner does. A partition that is leaving is its new owner's replica.

        A backup does not keep tombstones for long. So an absent key is `LATE` if the
        partition has lost an entry that was written since this one was read from the
        owner's store. That was at the version *read_at*, or else at its own.

        Returns:
            the version if it was stored, else a `Code`.
        """
        entries, shared = self._entries, self._entries.shared
        partition, (value, version, expires) = hashed >> PARTITION_SHIFT, entry
        floor = shared.floors[partition]
        if floor == CLOSED:
            return Code.AWAY
        is_replica = floor >= LEAVING_BIT
        if is_replica and origin != Origin.SNAPSHOT:
            entries.remove_variants(key, hashed)
        stored = entries.version_of(key, hashed)
        least = max(stored - 1, 0)
        if not is_replica and not stored:
            written = not written_bits(hashed) & ~shared.written[partition]
            least = shared.removed[partition] * written
        if version <= least or version >= MAX_VERSION:
            return Code.NOTHING
        sent = max(version, version_at(wall_ns - _TRANSIT_NS))
        is_live = (
            expires > now
            and entries.is_valid(version, key, floor_of(floor), value)
            and not shared.covers_arrival(version, sent, key, value)
        )
        is_repeated = is_replica and version == stored
        if not (is_live or is_replica) or (
            is_repeated and is_live == bool(entries.live_version(key, hashed, now))
        ):
            return Code.NOTHING
        is_overtaken = not stored and shared.removed[partition] > max(version, read_at)
        if is_overtaken and is_live and state_of(floor) is State.BACKUP:
            return Code.LATE
        entry = entry if is_live else Entry(b"", version, 0.0)
        if code := self._allocator.put(key, hashed, entry, now, origin):
            return code
        entries.words[Words.STAMPED] = max(entries.words[Words.STAMPED], version)
        if stored and not is_replica:
            self._invalidate(hashed, wall_ns)
        return version

    def _find_origin(self, block: bytes, flags: int) -> Origin:
        if not flags & LOGGED:
            return Origin.SNAPSHOT
        is_large = self._allocator.is_large(max(len(block), _BLOCK_BYTES_MIN))
        return Origin.BACKLOG if is_large else Origin.PEER

    def apply_block(  # noqa: PLR0917 - as the compiled one
        self,
        block: bytes,
        position: int,
        number: int,
        state: int,
        refused: int,
        now: float,
        wall_ns: int,
        read_at: int = MAX_VERSION,
    ) -> BlockResult:
        """Merge some records of a block. Those that do not fit are skipped.

        Args:
            block: see `wire.blocks`.
            position: where to start in it.
            number: this segment's index in the store.
            state: the state bits that a record's partition must have.
            refused: a bit for each code, `LATE` or `RESERVE`, that skips a record.
            now: monotonic seconds.
            wall_ns: wall time.
            read_at: see `merge`.

        Raises:
            ValueError: the block is malformed.
        """
        shared, stored, skipped, others = self._entries.shared, 0, 0, 0
        for record in islice(decode_block(block, position), _RECORDS_PER_LOCK):
            key, value, version, ttl, flags, rank = record
            hashed = key_hash(key)
            segment = hashed * shared.words[SharedHeader.SEGMENTS] >> 64
            word = shared.floors[hashed >> PARTITION_SHIFT]
            if segment != number:
                others |= 1 << segment
            elif word ^ floor_of(word) == state and version >= Code.VERSION:
                entry = Entry(value, version, now + ttl)
                origin = self._find_origin(block, flags)
                code = self.merge(
                    key, hashed, entry, now, wall_ns, origin=origin, read_at=read_at
                )
                if Code.LATE <= code < Code.VERSION and not refused >> code & 1:
                    return code, position, stored, skipped, others
                failed = Code.TOO_LARGE <= code < Code.VERSION
                if failed and state & LEAVING_BIT:
                    self._entries.remove(key, hashed)
                if failed or flags & OVERSIZED:
                    skipped += 1
                else:
                    is_stored = code >= Code.VERSION
                    stored += is_stored
                    is_new = is_stored and not flags & LOGGED
                    self._allocator.adopt_use(key, hashed, rank, is_new=is_new)
            position += record.size
        return Code.NOTHING, position, stored, skipped, others
