"""Read a segment's snapshot and change log as blocks, without its lock.

`native/blocks.h` has the compiled versions.
"""

from __future__ import annotations

from itertools import compress, count
from typing import Final, NamedTuple, TypeAlias, final

from meshcache.codec.envelope import tags_of
from meshcache.hashing import PARTITION_SHIFT, VARIANT, key_hash
from meshcache.store.entries import Entries
from meshcache.store.layout import SMALL, UNIT, WAYS, Ring
from meshcache.store.record import PAD, RELOCATED, extent
from meshcache.wire.blocks import HEADER_BYTES, LOGGED, OVERSIZED, BlockRecord

LOG_LOST: Final = -1

SLOTS_PER_READ: Final = 1 << 18

BlockRead: TypeAlias = tuple[int, bytes, int, int]
"""The position reached, the block, and how many records and oversized ones it has."""


class Selection(NamedTuple):
    """What goes into a block.

    Attributes:
        partitions: a bitmap of the partitions.
        now: monotonic seconds.
        max_bytes: of the block, unless it has only one record.
        max_value: larger values are replaced by tombstones.
    """

    partitions: bytes
    now: float
    max_bytes: int
    max_value: int = 2**32 - 1


def read_snapshot(
    entries: Entries, selection: Selection, first: int, ranks: bytes, rank: int
) -> BlockRead:
    """Return live entries from slot *first* on, in partitions of any state.

    If *ranks* has a byte for each slot, only the slots of that *rank* are read.
    """
    block = _BlockWriter(entries, selection, 0)
    end = min(first + SLOTS_PER_READ, entries.index.count_sets() * WAYS)
    is_ranked = len(ranks) == entries.layout.slots
    for slot in compress(count(first), entries.offsets[first:end]):
        if is_ranked and ranks[slot] != rank:
            continue
        offset = entries.offsets[slot]
        if not block.add(offset) and entries.offsets[slot] != offset:
            block.add(entries.offsets[slot])  # It was just relocated.
        if block.is_full:
            return block.finish(slot)
    # Counted again, as a split may have moved entries past the end.
    is_done = end >= entries.index.count_sets() * WAYS
    return block.finish(entries.layout.slots if is_done else end)


def read_log(
    entries: Entries, selection: Selection, ring: int, start: int, end: int
) -> BlockRead:
    """Return the writes between two positions of a ring, except superseded ones.

    Entries that were evicted or invalidated since are included, the latter as
    tombstones, because the replica may hold an older value. *end* must have been read
    under the lock. The position reached is `LOG_LOST` if the ring was overwritten.
    """
    log = entries.small if ring == SMALL else entries.main
    block, lost = _BlockWriter(entries, selection, LOGGED), (LOG_LOST, b"", 0, 0)
    position, size = start, log.words[Ring.SIZE]
    limit = entries.layout.small_bytes if ring == SMALL else entries.layout.main_bytes
    if not 0 < size <= limit or start % UNIT or end > log.words[Ring.HEAD]:
        return lost
    while position < end and log.words[Ring.TAIL] <= start:
        offset = log.first + position % size // UNIT
        meta = entries.metas[offset]
        length = extent(meta)
        if not UNIT <= length <= size - position % size or length % UNIT:
            return lost
        if not meta & (RELOCATED | PAD):
            block.add(offset)
        if block.is_full:
            break
        position += length
    if log.words[Ring.TAIL] > start or log.words[Ring.HEAD] < position:
        return lost
    return block.finish(position)


@final
class _BlockWriter:
    def __init__(self, entries: Entries, selection: Selection, flags: int) -> None:
        self._entries = entries
        self._selection = selection
        self._flags = flags
        self._records: list[bytes] = []
        self._size = self._oversized = 0
        self.is_full = False

    def finish(self, position: int) -> BlockRead:
        return position, b"".join(self._records), len(self._records), self._oversized

    def add(self, offset: int) -> bool:
        """Append the record at *offset* if it is selected and fits; return whether."""
        entries = self._entries
        partitions, now, max_bytes, max_value = self._selection
        key = entries.key_at(offset)
        hashed = key_hash(key)
        partition = hashed >> PARTITION_SHIFT
        if not (key and key[0] and partitions[partition >> 3] >> (partition & 7) & 1):
            return False
        forgotten = entries.shared.tags.exact_from
        slot = entries.slot_of(hashed, offset)
        entry, floor = entries.copy(offset, key), entries.floor(hashed)
        # A snapshot may have read the offset from memory that the index has given up.
        if entry is None or (slot < 0 and not self._flags):
            return False
        value, version, expires = entry
        if slot < 0 and (current := entries.find(key, hashed)[1]):
            if entries.stamp_at(current)[0] != version:
                return False
            # A merge discards and restores entries without a new version, and the log
            # does not show which came last. So the record in the index is sent.
            if indexed := entries.copy(current, key):
                slot = entries.slot_of(hashed, current)
                value, version, expires = indexed
        if self._size and self._size + HEADER_BYTES + len(key) + len(value) > max_bytes:
            self.is_full = True
            return False
        # A record outside the index is not scrubbed or swept, and a write to another
        # variant may be what removed it.
        is_live = (
            expires > now
            and entries.is_valid(version, key, floor, value)
            and not (slot < 0 and key[:1] == VARIANT)
            and not (
                (slot < 0 or forgotten != entries.shared.tags.exact_from)
                and (tags_of(value) or entries.shared.covers_key(version, key))
            )
        )
        if version < floor or not (is_live or self._flags):
            return False
        if is_live and len(value) <= max_value:
            rank = 0 if slot < 0 else entries.policy.encode_use(entries.uses[slot])
            record = BlockRecord(key, value, version, expires - now, self._flags, rank)
        else:
            flags = self._flags | (OVERSIZED if is_live else 0)
            record = BlockRecord(key, b"", version, 0.0, flags)
            self._oversized += is_live
        self._records.append(record.encode())
        self._size += record.size
        return True
