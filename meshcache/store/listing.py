"""List the keys of a store incrementally.

A cursor is a position in the index (cursors.py). Unless `max_bytes` changes, a scan
returns every key that exists for its whole duration, though possibly more than once.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from itertools import compress, count, islice
from mmap import mmap
from typing import Final

from meshcache import native
from meshcache.hashing import PARTITION_SHIFT, key_hash, strip_variant
from meshcache.patterns import compile_glob, find_literal_part
from meshcache.store.cursors import Scan
from meshcache.store.entries import Entries
from meshcache.store.index import Index
from meshcache.store.layout import BACKUP_BIT, UNIT, WAYS, Layout
from meshcache.store.record import FIXED, FIXED_BYTES
from meshcache.store.store import Store, StoreSteps

ALL_KEYS: Final = b"\0\0"
"""The prefix that selects every cache. An empty one is not valid on the wire."""

ENTRIES_PER_STEP: Final = 1024
"""Keys to return from one call."""

SLOTS_PER_STEP: Final = 1 << (21 if native.built else 18)
"""Slots to scan in one call. A few milliseconds pass if most are empty."""

_MAX_MATCH_WORK: Final = 1 << 25
"""The most bytes of keys, times bytes of globs, to match at once. The worst glob then
takes some tens of milliseconds, during which a host answers no probe."""

_CURSOR_BITS: Final = 34
"""A cursor has the segment in its highest bits, and the position in the rest."""


@native.select_keys
def select_keys(  # noqa: PLR0917
    slots: memoryview[int],
    units: memoryview[int],
    prefix: bytes,
    limit: int,
    now: float,
    parts: tuple[bytes, ...],
) -> tuple[int, list[bytes]]:
    """Find up to *limit* keys that begin with *prefix*, apart from their variant.

    Args:
        slots: the bytes of some slots of an index.
        units: the bytes of the records that they refer to.
        prefix: empty for all keys.
        limit: Python also stops after reading so many keys, and C after 32 times that.
        now: monotonic seconds. Expired entries are left out, and so are tombstones.
        parts: a key must also contain one of these.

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
        has_prefix = len(key) == length and strip_variant(key).startswith(prefix)
        if has_prefix and any(map(key.__contains__, parts)):
            keys.append(key)
    return taken[limit] if len(taken) > limit else len(offsets), keys


@lru_cache(16)
def _plan_match(
    prefix: bytes, globs: tuple[bytes, ...]
) -> tuple[tuple[bytes, ...], Callable[[bytes], object]]:
    """Return the *parts* for `select_keys`, and the test of the keys that it finds."""
    if globs:
        parts = tuple(find_literal_part(glob, prefix) for glob in globs)
        return parts, compile_glob(*globs).fullmatch
    # The other keys are internal.
    return (b"",), (lambda key: key[:1] > b"\0") if prefix == ALL_KEYS else bool


def list_keys(
    store: Store,
    prefix: bytes,
    cursor: int,
    now: float,
    *,
    globs: tuple[bytes, ...] = (),
    any_state: bool = False,
    unfed: bytes = b"",
) -> StoreSteps[tuple[int, list[bytes]]]:
    """Return some of the keys that begin with *prefix*.

    Args:
        store: the store to scan.
        prefix: of full keys without their variant, or `ALL_KEYS`.
        cursor: 0, or the cursor from the previous call.
        now: monotonic seconds.
        globs: if there are any, a full key must match one of them. No other entry is
            looked up, unless matching may take so long that it is left to the caller.
        any_state: whether to include the copies of partitions that others serve, and
            invalidated entries. That saves a lookup for each key.
        unfed: the set of the backups to include, because their owner may be dead.

    Returns:
        the next cursor, 0 after the last key; and the keys.

    Raises:
        LockUnavailable: a paused process holds the lock.
    """
    segments, shift = len(store.segments), store.shift - 64 + _CURSOR_BITS
    number, position = cursor >> shift, cursor & (1 << shift) - 1
    start = b"" if prefix == ALL_KEYS else prefix
    parts, matches = _plan_match(prefix, globs)
    keys_left, slots_left, work = ENTRIES_PER_STEP, SLOTS_PER_STEP, 0
    keys: list[bytes] = []
    found: list[bytes] = []

    def select() -> None:
        nonlocal position, keys, keys_left, slots_left
        header, memory = store.headers[number], _get_memory(store, number)
        step = Scan(header, shift, now)
        slot, used = step.decode(position) or 0, Index(memory).count_sets() * WAYS
        whole, layout = memoryview(memory), Layout.of(header)
        slots = whole[layout.index_at :][8 * slot : 8 * min(slot + slots_left, used)]
        units = whole[layout.units_at : layout.total]
        end, keys = select_keys(slots, units, start, keys_left, now, parts)
        position = step.encode(slot + end) if slot + end < used else 0
        keys_left, slots_left = keys_left - len(keys), slots_left - end

    def add_served() -> None:
        entries = Entries(store.shared, _get_memory(store, number))
        for key, hashed in zip(keys, map(key_hash, keys), strict=True):
            if _lists(store, hashed, unfed) and entries.live_version(key, hashed, now):
                found.append(key)

    while number < segments and keys_left > 0 and slots_left > 0:
        yield from store.with_segment_lock(number, select)
        work += sum(map(len, keys)) * sum(map(len, globs))
        # A glob can be slow, so it holds no lock.
        keys = [*filter(matches, keys)] if work <= _MAX_MATCH_WORK else keys
        if any_state:
            found += keys
        elif keys:
            yield from store.with_segment_lock(number, add_served)
        if position:
            break
        number += 1
    return (number << shift | position if number < segments else 0), found


def _lists(store: Store, hashed: int, unfed: bytes) -> bool:
    partition = hashed >> PARTITION_SHIFT
    is_copy = store.shared.floors[partition] & BACKUP_BIT
    return not is_copy or bool(unfed and unfed[partition])


def _get_memory(store: Store, number: int) -> mmap:
    memory = store.headers[number].obj
    assert isinstance(memory, mmap)
    return memory
