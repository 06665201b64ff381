"""List the keys of a store incrementally.

A cursor is a position in the index (cursors.py). Unless `max_bytes` changes, a scan
returns every key that exists for its whole duration, though possibly more than once.
"""

from __future__ import annotations

from functools import partial
from itertools import compress, count, islice
from mmap import mmap
from typing import Final

from meshcache import native
from meshcache.hashing import PARTITION_SHIFT, key_hash, strip_variant
from meshcache.store.cursors import Scan
from meshcache.store.entries import Entries
from meshcache.store.layout import BACKUP_BIT, UNIT, WAYS
from meshcache.store.record import FIXED, FIXED_BYTES
from meshcache.store.store import Store, StoreSteps

ALL_KEYS: Final = b"\0\0"
"""The prefix that selects every cache. An empty one is not valid on the wire."""

ENTRIES_PER_STEP: Final = 1024
"""Keys to return for one acquisition of a segment's lock."""

SLOTS_PER_STEP: Final = 262_144
"""Slots to scan in one call."""

_CURSOR_BITS: Final = 34
"""A cursor has the segment in its highest bits, and the position in the rest."""


@native.select_keys
def select_keys(
    slots: memoryview[int],
    units: memoryview[int],
    prefix: bytes,
    limit: int,
    now: float,
) -> tuple[int, list[bytes]]:
    """Find up to *limit* keys that begin with *prefix*, apart from their variant.

    Args:
        slots: the bytes of some slots of an index.
        units: the bytes of the records that they refer to.
        prefix: empty for all keys.
        limit: Python also stops after so many keys that do not match.
        now: monotonic seconds. Expired entries are left out, and so are tombstones.

    Returns:
        how many slots were read; and the keys, whose entries may be invalidated.
    """
    offsets, keys = slots.cast("I")[::2].tolist(), []
    taken = [*islice(compress(count(), offsets), limit + 1)]
    for slot in taken[:limit]:
        record = units[UNIT * offsets[slot] :]
        if len(record) < FIXED_BYTES or FIXED.unpack_from(record)[-1] <= now:
            continue
        length = record[:UNIT].cast("Q")[0] >> 16 & 0xFFFF
        key = record[FIXED_BYTES : FIXED_BYTES + length].tobytes()
        if len(key) == length and strip_variant(key).startswith(prefix):
            keys.append(key)
    return taken[limit] if len(taken) > limit else len(offsets), keys


def list_keys(
    store: Store, prefix: bytes, cursor: int, now: float, *, any_state: bool = False
) -> StoreSteps[tuple[int, list[bytes]]]:
    """Return some of the keys that begin with *prefix*.

    Args:
        store: the store to scan.
        prefix: of full keys without their variant, or `ALL_KEYS`.
        cursor: 0, or the cursor from the previous call.
        now: monotonic seconds.
        any_state: whether to include the copies of partitions that others serve, and
            invalidated entries. That saves a lookup for each key.

    Returns:
        the next cursor, 0 after the last key; and the keys.

    Raises:
        LockUnavailable: a paused process holds the lock.
    """
    segments, shift = len(store.segments), store.shift - 64 + _CURSOR_BITS
    number, position = cursor >> shift, cursor & (1 << shift) - 1
    if number >= segments:
        return 0, []
    found: list[bytes] = []
    start = b"" if prefix == ALL_KEYS else prefix

    def is_listed(entries: Entries, key: bytes) -> bool:
        hashed = key_hash(key)
        is_copy = store.shared.floors[hashed >> PARTITION_SHIFT] & BACKUP_BIT
        return not is_copy and bool(entries.live_version(key, hashed, now))

    def scan() -> None:
        nonlocal position
        memory = store.headers[number].obj
        assert isinstance(memory, mmap)
        entries = Entries(store.shared, memory)
        step = Scan(entries.words, shift, now)
        slot, used = step.decode(position) or 0, entries.index.count_sets() * WAYS
        whole, layout = memoryview(memory), entries.layout
        slots = whole[layout.index_at :][
            8 * slot : 8 * min(slot + SLOTS_PER_STEP, used)
        ]
        units = whole[layout.units_at : layout.total]
        end, keys = select_keys(slots, units, start, ENTRIES_PER_STEP, now)
        if prefix == ALL_KEYS:
            keys = [key for key in keys if key[:1] > b"\0"]  # The others are internal.
        found.extend(keys if any_state else filter(partial(is_listed, entries), keys))
        position = step.encode(slot + end) if slot + end < used else 0

    yield from store.with_segment_lock(number, scan)
    if position:
        return number << shift | position, found
    return (number + 1 << shift if number + 1 < segments else 0), found
