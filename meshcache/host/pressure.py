"""Report a store that is too small, and let one grow again after a shortage."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshcache.clock import monotonic
from meshcache.config.units import show_size
from meshcache.host.idle import describe_idle_stores
from meshcache.host.room import describe_limit, is_reduced, make_ring_reserver
from meshcache.host.stores import StoreHandle
from meshcache.logs import Logger
from meshcache.store.accounts import hash_cache
from meshcache.store.counters import Counted
from meshcache.store.displaced import count_displaced, count_evictions, take_displaced
from meshcache.store.entries import Entries
from meshcache.store.eviction import Allocator
from meshcache.store.growth import is_capped, lift_cap
from meshcache.store.layout import MAIN, SMALL, Layout, Ring, SharedHeader, Words
from meshcache.store.reserves import renew_reservations
from meshcache.store.store import LockUnavailable, Store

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
_REPORTED, _NEXT_REPORT = range(2)

_log = Logger("meshcache.store", defer=True)


def manage_memory(handle: StoreHandle) -> None:
    """Renew reservations, lift caps, and warn of a full store. Call it regularly."""
    store, limit = handle.store, find_limit(handle)
    renew_reservations(store, monotonic())
    lift_caps(handle)
    # An observer, which asks for no memory, leaves the warning to the application.
    if handle.path is None or store.wanted_bytes:
        if limit is None:
            warn_if_too_small(store, monotonic())
        else:
            _warn_of_limit(handle, monotonic(), limit)
        warn_if_displaced(store, monotonic(), limit)
        warn_if_reserved_evicted(store, monotonic(), limit)


def find_limit(handle: StoreHandle) -> str | None:
    """Return the name of what keeps the store below `max_bytes`, if anything does."""
    store, path = handle.store, handle.path
    is_short = any(map(has_cap, store.headers)) or is_reduced(path, store)
    return describe_limit(path) if is_short else None


def _describe_max_bytes(store: Store) -> str:
    return f"max_bytes (now {show_size(store.shared.max_bytes)})"


def _warn_of_limit(handle: StoreHandle, now: float, limit: str) -> None:
    store = handle.store
    words, second = store.shared.words, int(max(now, 0))
    if second >= words[SharedHeader.LIMIT_QUIET_UNTIL]:
        words[SharedHeader.LIMIT_QUIET_UNTIL] = second + WARNING_INTERVAL
        _log.warning(
            "This host's store cannot grow to max_bytes (%s), so it evicts earlier. "
            "Raise %s, or lower max_bytes.%s This is logged at most once a day.",
            show_size(max(store.wanted_bytes, store.shared.max_bytes)),
            limit,
            describe_idle_stores(handle.path) if handle.path else "",
        )


def warn_if_displaced(store: Store, now: float, limit: str | None = None) -> None:
    """Warn, once for the host, when a handover has ended that did not fit."""
    if count := take_displaced(store, now):
        _log.warning(
            "The entries that this host has received from others did not all fit: it "
            "evicted %d, the least read first. If they are still needed, raise "
            "%s, or keep more hosts.",
            count,
            limit or _describe_max_bytes(store),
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


def warn_if_reserved_evicted(
    store: Store, now: float, limit: str | None = None
) -> None:
    """Warn, at most once an hour for the host, if reserved entries were evicted."""
    state, second = store.shared.words[SharedHeader.RESERVED_LOSS :], int(max(now, 0))
    evicted = sum(h[Words.COUNTERS + Counted.RESERVED] for h in store.headers)
    state[_REPORTED] = min(state[_REPORTED], evicted)  # A resize resets the counters.
    if evicted == state[_REPORTED] or second < state[_NEXT_REPORT]:
        return
    count, state[_REPORTED] = evicted - state[_REPORTED], evicted
    state[_NEXT_REPORT] = second + WINDOW_SECONDS
    reserving, usage = store.shared.reservations[::3].tolist(), store.usage()
    names = (name for name in usage if hash_cache(name.encode()) in reserving)
    worst = max(names, key=lambda name: usage[name].evictions, default="")
    if limit is None:
        _log.warning(
            "This host has evicted %d live entries of caches that reserve memory, most "
            "of them from %r. Raise that cache's reserve=, and keep %s at twice all "
            "reservations or more. If its entries are under 250 bytes, raising "
            "max_bytes alone may be enough. This is logged at most once an hour.",
            count,
            worst,
            _describe_max_bytes(store),
        )
    else:
        _log.warning(
            "This host has evicted %d live entries of caches that reserve memory, most "
            "of them from %r. Raise %s, and that cache's reserve= if it has outgrown "
            "that. This is logged at most once an hour.",
            count,
            worst,
            limit,
        )


def has_cap(header: memoryview[int]) -> bool:
    """Return whether a ring of a segment has found no memory to grow into."""
    return is_capped(header, SMALL) or is_capped(header, MAIN)


def lift_caps(handle: StoreHandle) -> None:
    """Lift the caps of all rings for which there is memory now. Call it regularly."""
    steps = MAX_STEPS
    for number, header in enumerate(handle.store.headers):
        if has_cap(header) and steps:
            with suppress(
                OSError, ValueError, LockUnavailable
            ):  # The next call tries again.
                steps -= _lift_segment(handle, handle.path, number, steps)


def _lift_segment(
    handle: StoreHandle, folder: Path | None, number: int, max_steps: int
) -> int:
    """Lift a segment's caps, and compact the main ring up to its new part.

    Writers would reach that part too, but would evict entries on their way.
    Returns the number of steps taken.
    """
    store, header = handle.store, handle.store.headers[number]
    memory = handle.memory(number)
    reserve = make_ring_reserver(memory, folder and folder / str(number), store)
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
