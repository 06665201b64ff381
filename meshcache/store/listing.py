"""List the keys of a store incrementally.

A cursor is a position in the index (cursors.py). Unless `max_bytes` changes, a scan
returns every key that exists for its whole duration, though possibly more than once.
"""

from __future__ import annotations

from mmap import mmap
from typing import Final

from meshcache.hashing import key_hash, strip_variant
from meshcache.store.cursors import Scan
from meshcache.store.entries import Entries
from meshcache.store.layout import WAYS
from meshcache.store.store import Store, StoreSteps

ALL_KEYS: Final = b"\0\0"
"""The prefix that selects every cache. An empty one is not valid on the wire."""

ENTRIES_PER_STEP: Final = 1024
"""Entries to check under one acquisition of a segment's lock."""

SLOTS_PER_STEP: Final = 65_536
"""Slots to scan in one call."""

_CURSOR_BITS: Final = 34
"""A cursor has the segment in its highest bits, and the position in the rest."""


def _matches(key: bytes, prefix: bytes) -> bool:
    if prefix == ALL_KEYS:
        return key[:1] > b"\0"  # Not the store's internal records.
    return strip_variant(key).startswith(prefix)


def list_keys(
    store: Store, prefix: bytes, cursor: int, now: float, *, any_state: bool = False
) -> StoreSteps[tuple[int, list[bytes]]]:
    """Return some of the keys that begin with *prefix*.

    Args:
        store: the store to scan.
        prefix: of full keys without their variant, or `ALL_KEYS`.
        cursor: 0, or the cursor from the previous call.
        now: monotonic seconds.
        any_state: whether to include partitions that this host does not serve.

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

    def scan() -> None:
        nonlocal position
        memory = store.headers[number].obj
        assert isinstance(memory, mmap)
        entries = Entries(store.shared, memory)
        step = Scan(entries.words, shift, now)
        slot, used = step.decode(position) or 0, entries.index.count_sets() * WAYS
        offsets = entries.offsets[slot : min(slot + SLOTS_PER_STEP, used)].tolist()
        taken = [at for at, offset in enumerate(offsets) if offset]
        end = taken[ENTRIES_PER_STEP] if len(taken) > ENTRIES_PER_STEP else len(offsets)
        for at in taken[:ENTRIES_PER_STEP]:
            key = entries.key_at(offsets[at])
            if _matches(key, prefix) and (
                entries.live_version(key, hashed := key_hash(key), now)
                or (any_state and entries.get_left(key, hashed, now))
            ):
                found.append(key)
        position = step.encode(slot + end) if slot + end < used else 0

    yield from store.with_segment_lock(number, scan)
    if position:
        return number << shift | position, found
    return (number + 1 << shift if number + 1 < segments else 0), found
