"""Resize a host's store while its processes use it.

The largest `max_bytes` among them applies. Segments are replaced one at a time: under
the old segment's lock, its entries are copied to a new file, which then takes its name.
Other processes see that the old one has moved, and open the new one (`follow_resizes`).
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import compress, count
from mmap import mmap
from pathlib import Path
from typing import Final

from meshcache.clock import monotonic, time_ns
from meshcache.config.units import show_size
from meshcache.host.discards import warn_of_discard
from meshcache.host.files import acquire_gate, create
from meshcache.host.locks import GATE, PROCESSES_AT, SEGMENTS_AT
from meshcache.host.memory import make_reserver
from meshcache.host.stores import StoreHandle
from meshcache.logs import Logger
from meshcache.native import view_shared
from meshcache.store.accounts import PINNED
from meshcache.store.counters import Counted
from meshcache.store.displaced import count_displaced, count_evictions, take_displaced
from meshcache.store.entries import Entries
from meshcache.store.eviction import Allocator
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
from meshcache.store.reservation import is_capped, lift_cap
from meshcache.store.reserves import renew_reservations
from meshcache.store.segment import Code, format_segment
from meshcache.store.store import LockUnavailable, Store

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
    manage_memory(handle)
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


# --- Report a store that is too small, and let one grow again after a shortage ------

RECORDS_PER_STEP: Final = 128
"""Records to compact while the segment's lock is held."""
MAX_STEPS: Final = 512
"""Steps for each call. In a very large store, ordinary writes do the remainder."""
STEP_PAUSE: Final = 0.001
"""Seconds between steps, in which writers can take the lock."""

WINDOW_SECONDS: Final = 3600
EVICTED_PART: Final = 10
"""A store is too small if it evicts this part of its entries within the window."""
WARNING_INTERVAL: Final = 86_400

_WINDOW_END, _EVICTED_BEFORE, _QUIET_UNTIL = range(3)


def manage_memory(handle: StoreHandle) -> None:
    """Renew reservations, lift caps, and warn of a full store. Call it regularly."""
    store = handle.store
    renew_reservations(store, monotonic())
    lift_caps(handle)
    # An observer, which asks for no memory, leaves the warning to the application.
    if handle.path is None or store.shared.processes[4 * (store.me & 0xFFFF) + 1]:
        warn_if_displaced(store, monotonic())
        warn_if_too_small(store, monotonic())


def warn_if_displaced(store: Store, now: float) -> None:
    """Warn, once for the host, when a handover has ended that did not fit."""
    if count := take_displaced(store, now):
        _log.warning(
            "The entries that this host has received from others did not all fit: it "
            "evicted %d, the least read first. If they are still needed, raise "
            "max_bytes (now %s), or keep more hosts.",
            count,
            show_size(store.shared.max_bytes),
        )


def warn_if_too_small(store: Store, now: float) -> None:
    """Warn, once a day for the host, if many live entries are evicted."""
    state = store.shared.words[SharedHeader.PRESSURE :]
    held = sum(header[Words.COUNTERS + Counted.ENTRIES] for header in store.headers)
    evicted = count_evictions(store) - count_displaced(store)
    if 2 * held < sum(Layout.of(header).slots for header in store.headers):
        # The variants of one call share a set of the index, however empty the store is.
        evicted -= sum(h[Words.COUNTERS + Counted.CONFLICTS] for h in store.headers)
    evicted = max(evicted, 0)
    recent, second = evicted - state[_EVICTED_BEFORE], int(max(now, 0))
    if second >= state[_WINDOW_END] or recent < 0:  # A resize resets the counters.
        state[_WINDOW_END], state[_EVICTED_BEFORE] = second + WINDOW_SECONDS, evicted
    if recent * EVICTED_PART <= held or second < state[_QUIET_UNTIL]:
        return
    state[_QUIET_UNTIL] = second + WARNING_INTERVAL
    usage = store.usage()
    _log.warning(
        "This host's store is full, and has evicted %d entries that had not expired; "
        "so far %r has lost the most. If they are still needed, raise max_bytes (now "
        "%s), or give the caches that must keep their entries reserve=. This is logged "
        "at most once a day.",
        recent,
        max(usage, key=lambda name: usage[name].evictions, default=""),
        show_size(store.shared.max_bytes),
    )


def has_cap(header: memoryview[int]) -> bool:
    """Return whether a ring of a segment has found no memory to grow into."""
    return is_capped(header, SMALL) or is_capped(header, MAIN)


def lift_caps(handle: StoreHandle) -> None:
    """Lift the caps of all rings for which there is memory now. Call it regularly."""
    steps = MAX_STEPS
    for number, header in enumerate(handle.store.headers):
        if has_cap(header) and steps and handle.path is not None:
            with suppress(
                OSError, ValueError, LockUnavailable
            ):  # The next call tries again.
                steps -= _lift_segment(handle, handle.path, number, steps)


def _lift_segment(
    handle: StoreHandle, folder: Path, number: int, max_steps: int
) -> int:
    """Lift a segment's caps, and compact the main ring up to its new part.

    Writers would reach that part too, but would evict entries on their way.
    Returns the number of steps taken.
    """
    store, header = handle.store, handle.store.headers[number]
    memory = handle.memory(number)
    reserve = make_reserver(memory, folder / str(number), warn=False)
    allocator = Allocator(Entries(store.shared, memory))
    target = 0

    def run_step() -> None:
        nonlocal target
        if store.headers[number] is not header:
            raise LockUnavailable  # The store was resized meanwhile.
        if not target:
            target = lift_cap(memory, MAIN, reserve)
            lift_cap(memory, SMALL, reserve)
        allocator.compact(target, RECORDS_PER_STEP, monotonic())

    for step in range(1, max_steps + 1):
        for pause in store.with_segment_lock(number, run_step):
            time.sleep(pause)
        if header[MAIN + Ring.TAIL] >= target:
            return step
        time.sleep(STEP_PAUSE)
    return max_steps


# --- List the keys of a segment by their value to the eviction policy ---------------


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
