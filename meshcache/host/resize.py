"""Resize a host's store while its processes use it.

The largest `max_bytes` among them applies. Segments are replaced one at a time: under
the old segment's lock, its entries are copied to a new file, which then takes its name.
Other processes see that the old one has moved, and open the new one (`follow_resizes`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from itertools import compress, count
from mmap import mmap
from pathlib import Path
from typing import Final

from meshcache.clock import monotonic, time_ns
from meshcache.host.discards import warn_of_discard
from meshcache.host.files import acquire_gate, create
from meshcache.host.locks import GATE, PROCESSES_AT, SEGMENTS_AT
from meshcache.host.stores import StoreHandle
from meshcache.logs import Logger
from meshcache.native import view_shared
from meshcache.store.accounts import PINNED
from meshcache.store.counters import Counted
from meshcache.store.entries import Entries
from meshcache.store.index import Index
from meshcache.store.layout import (
    CLOSED,
    COPY,
    LEAVING_BIT,
    MAIN,
    PAGE,
    SEGMENTS_MAX,
    SET_BYTES,
    SMALL,
    WAYS,
    Layout,
    Ring,
    SharedHeader,
    Words,
)
from meshcache.store.record import ACCOUNT_SHIFT, account_of, hash_of
from meshcache.store.segment import Code, format_segment
from meshcache.store.store import LockUnavailable

COPY_SECONDS: Final = 0.2
"""CPU time for copying one segment. Entries that are not copied by then are lost.

A wait for the CPU does not count, as a reload is just when a host is short of it.
"""

_VERSIONS: Final = 1 << 24
"""More than the entries that are copied within that time."""

_SEGMENT_BYTES_MIN: Final = 400_000
"""A store keeps its number of segments, so it cannot shrink below this for each."""

_CLOCK_INTERVAL: Final = 256
"""Entries between two checks of the clock."""

_log = Logger("meshcache.store", defer=True)


def resize_if_needed(handle: StoreHandle) -> None:
    """Resize the store if its processes ask for another size."""
    handle.adopt_size()
    shared = handle.store.shared
    wanted = max(handle.processes(), default=0)
    if wanted in {0, shared.max_bytes} or not handle.path or not handle.locks:
        return
    if not shared.is_opened and min(shared.floors) >= LEAVING_BIT:
        return  # The entries of a lingering store cannot be read until it is reopened.
    if not acquire_gate(handle.locks):
        return
    try:
        # Another process may have done it just now, or some of it.
        handle.store.follow_resizes()
        if wanted != shared.max_bytes:
            count = len(handle.store.segments)
            # Loads in progress still look at their rows, so the table cannot shrink.
            rows = max(header[Words.LEASE_ROWS] for header in handle.store.headers)
            size = max(wanted, count * _SEGMENT_BYTES_MIN)
            layout = Layout.for_bytes(size, count, rows)
            lost = sum(_replace(handle, handle.path, n, layout) for n in range(count))
            warn_of_discard(handle.path, lost, "a resize had no time or room for them")
            _log.info("resized the store to %d bytes: %s", wanted, handle.path)
            shared.max_bytes = wanted
    except (OSError, LockUnavailable) as error:
        _log.warning(
            "could not resize the store to %d bytes: %r; free some shared memory, or "
            "lower max_bytes",
            wanted,
            error,
        )
    finally:
        handle.locks.free(GATE)


def _replace(handle: StoreHandle, path: Path, number: int, layout: Layout) -> int:
    """Replace a segment with one of that layout; return how many entries are lost."""
    store, fresh = handle.store, path / f"{number}.new"
    fresh.unlink(missing_ok=True)
    old = store.headers[number]
    rooms = old[SMALL + Ring.ROOM] + old[MAIN + Ring.ROOM] - old[Words.INDEX_END]
    reserved = min(layout.total, layout.tables_end + rooms)
    memory = create(fresh, layout.total, reserved)
    byte = old[Words.LOCK] + SEGMENTS_MAX
    byte = byte if byte < PROCESSES_AT else SEGMENTS_AT + number
    format_segment(memory, layout, reserved=False, lock=byte)
    words = memoryview(memory)[:PAGE].cast("Q")
    room = reserved - layout.logs_at
    words[SMALL + Ring.ROOM] = min(room, layout.small_bytes)
    words[MAIN + Ring.ROOM] = room - words[SMALL + Ring.ROOM]
    segment, _, _, lock = handle.open(number, memory)

    before, lost = handle.memory(number), 0

    def move() -> None:
        nonlocal lost
        # Reserve versions for the moved entries, so that concurrent marks and later
        # writes are above them.
        newest = max(old[Words.STAMPED], store.shared.words[SharedHeader.NEWEST_MARK])
        words[Words.STAMPED] = newest
        old[Words.STAMPED] = newest + _VERSIONS
        lost = _copy(handle, number, before, segment.write, words)
        words[Words.STAMPED] = max(words[Words.STAMPED], old[Words.STAMPED])
        words[Words.TOKENS] = old[Words.TOKENS]
        _drop_replicas(handle, number)
        rows = store.rows[number]
        for at in range(len(rows)):
            rows[at] = 0  # Callers that wait for a load ask again.
        start, size = Layout.of(old).index_at, SET_BYTES * Index(before).count_sets()
        index, empty = view_shared(before)[start : start + size], bytes(size)
        # A miss in the old file must not count before it is marked, nor a hit after
        # the new one was written. These locks hold off this process and the others.
        with store.following:
            if not lock.try_lock():
                raise LockUnavailable
            try:
                fresh.replace(path / str(number))
                old[Words.MOVED] = 1
                index[:] = empty
            finally:
                lock.free()

    for pause in store.with_segment_lock(number, move):
        time.sleep(pause)
    store.follow_resizes()
    return lost


def _drop_replicas(handle: StoreHandle, number: int) -> None:
    """Close a segment's replicas, which are not copied. Their owners resend them."""
    floors = handle.store.shared.floors
    count = len(floors) // len(handle.store.segments)
    for partition in range(number * count, (number + 1) * count):
        if floors[partition] >= COPY:
            floors[partition] = CLOSED


def _copy(
    handle: StoreHandle,
    number: int,
    memory: mmap,
    write: Callable[..., int],
    words: memoryview[int],
) -> int:
    """Copy a segment's live entries, the best first; return about how many are left."""
    store, turns = handle.store, handle.store.headers[number]
    began, wall, end = monotonic(), time_ns(), time.thread_time() + COPY_SECONDS
    total, skipped = turns[Words.COUNTERS + Counted.ENTRIES], 0
    for copied, key in enumerate(rank_keys(Entries(store.shared, memory))):
        if not copied % _CLOCK_INTERVAL:
            # Show waiting writers that this process is not paused.
            turns[Words.TURNS] += 1
            if time.thread_time() > end:
                return skipped + total - copied
        hashed = hash_of(key)
        found = store.gets[number](key, hashed, began)
        # Stop short of evicting, which would remove the best entries first.
        used = words[MAIN + Ring.HEAD] - words[MAIN + Ring.TAIL]
        if (
            found is not None
            and used + len(found.value) < 0.98 * words[MAIN + Ring.SIZE]
        ):
            code = write(key, hashed, found.value, found.expires, began, wall)
            if code != Code.TOO_LARGE and code < Code.VERSION:
                return skipped + total - copied  # No more memory is reserved.
            if store.gets[number](key, hashed, began) is None:
                # It was cleared between the read and the copy.
                write(key, hashed, None, 0.0, began, wall)
        else:
            skipped += found is not None
    return skipped


def rank_keys(entries: Entries) -> Iterator[bytes]:
    """Yield the keys of all entries, dead or live, the most valuable first."""
    used = entries.index.count_sets() * WAYS
    offsets, uses = entries.offsets[:used].tolist(), entries.uses[:used].tolist()
    scores = {use: (entries.policy.score(use), -use) for use in set(uses)}
    slots = [slot for slot in compress(count(), offsets) if offsets[slot] < entries.end]
    slots.sort(key=lambda slot: scores[uses[slot]])
    is_protected, metas = entries.accounts.is_protected, entries.metas
    if rows := {row for row in range(256) if is_protected(row << ACCOUNT_SHIFT)}:
        slots.sort(key=lambda slot: account_of(metas[offsets[slot]]) not in rows)
    if entries.accounts.pinned_bytes:
        slots.sort(key=lambda slot: account_of(metas[offsets[slot]]) != PINNED)
    for slot in slots:
        yield entries.key_at(offsets[slot])
