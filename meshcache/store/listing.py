"""List the keys of a store incrementally.

A cursor is a position in the index (cursors.py). Unless `max_bytes` changes, a scan
returns every key that exists for its whole duration, though possibly more than once.
"""

from __future__ import annotations

from itertools import compress, count, islice
from mmap import mmap
from typing import Final

from meshcache import native
from meshcache.hashing import PARTITION_SHIFT, key_hash, strip_variant
from meshcache.store.cursors import Scan
from meshcache.store.entries import Entries
from meshcache.store.layout import BACKUP_BIT, UNIT, WAYS
from meshcache.store.record import FIXED_BYTES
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
    slots: memoryview[int], units: memoryview[int], prefix: bytes, limit: int
) -> tuple[int, list[bytes]]:
    """Find up to *limit* keys that begin with *prefix*, apart from their variant.

    Args:
        slots: the bytes of some slots of an index.
        units: the bytes of the records that they refer to.
        prefix: empty for all keys.
        limit: Python also stops after so many keys that do not match.

    Returns:
        how many slots were read; and the keys, whose entries may have ended.
    """
    offsets, keys = slots.cast("I")[::2].tolist(), []
    taken = [*islice(compress(count(), offsets), limit + 1)]
    for slot in taken[:limit]:
        record = units[UNIT * offsets[slot] :]
        if len(record) < FIXED_BYTES:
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
        any_state: whether to include the copies of partitions that others serve.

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
        end, keys = select_keys(slots, units, start, ENTRIES_PER_STEP)
        for key in keys:
            is_internal = prefix == ALL_KEYS and key[:1] <= b"\0"
            hashed = key_hash(key)
            is_copy = store.shared.floors[hashed >> PARTITION_SHIFT] & BACKUP_BIT
            if is_internal or (is_copy and not any_state):
                continue
            if entries.live_version(key, hashed, now) or (
                any_state and entries.get_left(key, hashed, now)
            ):
                found.append(key)
        position = step.encode(slot + end) if slot + end < used else 0

    yield from store.with_segment_lock(number, scan)
    if position:
        return number << shift | position, found
    return (number + 1 << shift if number + 1 < segments else 0), found
