"""Reading many entries of a segment without its lock, for handovers and backups.

`native/segment.h` has compiled twins of `walk` and `news`.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import compress, count

from meshcache.codec.envelope import tags_of
from meshcache.hashing import PARTITION_SHIFT, VARIANT, key_hash
from meshcache.store.accounts import PINNED
from meshcache.store.entries import Entries
from meshcache.store.layout import SMALL, UNIT, Ring
from meshcache.store.policy import RANK_SHIFT
from meshcache.store.record import (
    FIXED_BYTES,
    PAD,
    RELOCATED,
    Carried,
    account_of,
    extent,
)

__all__ = ["keys", "news", "walk"]


def walk(  # noqa: PLR0917 - as the compiled one
    entries: Entries, use: int, first: int, partitions: bytes, now: float, most: int
) -> tuple[int, list[Carried]]:
    """Return live entries of some partitions, including those that are leaving.

    Args:
        entries: of one segment.
        use: only entries whose rank is one below this; 0 for all.
        first: the slot to start at.
        partitions: a bit for each.
        now: monotonic seconds.
        most: the number of bytes after which to stop.

    Returns:
        the slot to continue at, and the entries.
    """
    found: list[Carried] = []
    for slot in compress(count(first), entries.offsets[first:]):
        if use and (entries.uses[slot] >> RANK_SHIFT) + 1 != use:
            continue
        offset = entries.offsets[slot]
        carried = _carry(entries, offset, partitions, now)
        if carried is None and entries.offsets[slot] != offset:
            carried = _carry(entries, entries.offsets[slot], partitions, now)
        if carried is not None:
            found.append(carried)
            most -= FIXED_BYTES + len(carried[0]) + len(carried[1])
            if most <= 0:
                return slot + 1, found
    return entries.layout.slots, found


def news(  # noqa: PLR0917 - as the compiled one
    entries: Entries, ring: int, start: int, end: int, partitions: bytes, most: int
) -> tuple[int, list[Carried]]:
    """Return the writes that were appended to a ring, except superseded ones.

    Entries that were evicted or invalidated since are included, the latter as
    tombstones, because the replica may hold an older value.

    Args:
        entries: of one segment.
        ring: `SMALL` or `MAIN`.
        start: the position to start at.
        end: a position of the ring's head that was read under the lock.
        partitions: a bit for each.
        most: the number of bytes after which to stop.

    Returns:
        the position reached, or 0 if the log was overwritten; and the entries.
    """
    log = entries.small if ring == SMALL else entries.main
    found, at, whole = list[Carried](), start, log.words[Ring.SIZE]
    while at < end and most > 0 and 0 < whole <= entries.layout.total:
        offset = log.first + at % whole // UNIT
        meta = entries.metas[offset]
        length = extent(meta)
        if not UNIT <= length <= whole - at % whole or length % UNIT:
            return 0, []
        at += length
        if meta & (RELOCATED | PAD):
            continue
        if carried := _carry(entries, offset, partitions, 0.0, tombstones=True):
            found.append(carried)
            most -= FIXED_BYTES + len(carried[0]) + len(carried[1])
    if log.words[Ring.TAIL] > start or log.words[Ring.HEAD] < at:
        return 0, []
    return at, found


def _carry(
    entries: Entries,
    offset: int,
    partitions: bytes,
    now: float,
    *,
    tombstones: bool = False,
) -> Carried | None:
    """Return the record at *offset* as it is sent; None if it is not to be sent."""
    key = entries.key_at(offset)
    hashed = key_hash(key)
    partition = hashed >> PARTITION_SHIFT
    if not key or not key[0] or not partitions[partition >> 3] >> (partition & 7) & 1:
        return None
    forgotten = entries.shared.tags.forgotten
    gone = entries.slot_of(hashed, offset) < 0
    entry, floor = entries.copy(offset, key), entries.floor(hashed)
    if entry is None or entry.version < floor:
        return None
    if gone and entries.version_of(key, hashed) not in {0, entry.version}:
        return None
    # A record outside the index is not scrubbed, and a write to another variant may be
    # what removed it.
    if (
        entry.expires > now
        and entries.is_valid(entry.version, key, floor, entry.value)
        and not (gone and key[:1] == VARIANT)
        and not (
            tags_of(entry.value)
            and (gone or forgotten != entries.shared.tags.forgotten)
        )
    ):
        return key, *entry
    return (key, b"", entry.version, 0.0) if tombstones else None


def keys(entries: Entries) -> Iterator[bytes]:
    """Yield the keys of all entries, dead or live, the most valuable first."""
    offsets, uses = entries.offsets.tolist(), entries.uses.tolist()
    scores = [(entries.policy.score(use), -use) for use in range(256)]
    slots = [slot for slot in compress(count(), offsets) if offsets[slot] < entries.end]
    slots.sort(key=lambda slot: scores[uses[slot]])
    if entries.accounts.pinned_bytes:
        slots.sort(key=lambda slot: account_of(entries.metas[offsets[slot]]) != PINNED)
    for slot in slots:
        yield entries.key_at(offsets[slot])
