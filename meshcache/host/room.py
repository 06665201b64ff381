"""Fit a store to the memory that its file system and its container really have.

A segment's index and small ring take a fifth of its layout, and lasting entries need
the main ring. So in a layout that is much larger than the memory, few of them would
fit. Two rules prevent that:

- A store is laid out for the room that there is, and is resized once there is more.
  A lack of room never shrinks it, because that may pass, or concern only one container.
- If the room dwindles afterwards, the segments divide it equally, and their rings in
  proportion. Hashing gives each segment an equal part of a reservation.
"""

from __future__ import annotations

import os
from mmap import mmap
from pathlib import Path
from typing import Final

from meshcache.config.units import show_size
from meshcache.host import memory
from meshcache.host.seals import list_segment_files
from meshcache.store.access import Reserve
from meshcache.store.growth import STEP_MIN
from meshcache.store.layout import MAIN, PAGE, SMALL, Layout, Ring
from meshcache.store.reserves import sum_declared
from meshcache.store.store import Store

SEGMENT_BYTES_MIN: Final = 400_000
"""A store keeps its number of segments, so it cannot shrink below this for each."""

_USUAL_SHARE: Final = 4 / 5
_LARGEST_SHARE: Final = 31 / 32
"""A store takes this share of a room that is too small. The usual one leaves enough for
a resize and for copies. It takes the largest if its reservations need that."""
_LEAST_GAIN: Final = 9 / 8
"""A smaller difference is not worth another layout: the segments divide the room."""
_MB: Final = 1_000_000


def _read_free(folder: Path | None) -> tuple[int, int]:
    """Return the further bytes that the file system and the cgroup allow a store."""
    if folder is None:
        return memory.UNLIMITED, memory.read_free_memory(None)
    # The kernel can write the pages of a disk's files back, and so free them.
    is_charged = memory.is_in_memory(folder)
    in_cgroup = memory.read_free_memory(folder) if is_charged else memory.UNLIMITED
    return memory.read_free_space(folder), in_cgroup


def _measure_room(folder: Path) -> int:
    files = filter(Path.exists, [folder / "shared", *list_segment_files(folder)])
    return sum(512 * path.stat().st_blocks for path in files) + min(_read_free(folder))


def fit_size(folder: Path, wanted: int, present: int) -> int:
    """Return the size for a store of *present* bytes that should have *wanted*."""
    try:
        if wanted <= present or wanted <= _LEAST_GAIN * (room := _measure_room(folder)):
            return wanted
    except OSError:  # The store was removed, or this process has changed its user.
        return wanted
    is_needed = 2 * sum_declared() > _USUAL_SHARE * room
    size = int(room * (_LARGEST_SHARE if is_needed else _USUAL_SHARE)) // _MB * _MB
    return size if size > _LEAST_GAIN * present else present


def fit_private_size(wanted: int) -> tuple[int, bool]:
    """Return the final size of a private store, and whether its memory has a limit."""
    limit = memory.find_tightest_limit(None).size
    size = wanted if wanted <= limit else int(limit * _USUAL_SHARE)
    return size, limit < memory.UNLIMITED


def is_reduced(folder: Path | None, store: Store) -> bool:
    """Return whether the room keeps a store below the size that this process wants."""
    wanted, present = store.wanted_bytes, store.shared.max_bytes
    return folder is not None and fit_size(folder, wanted, present) < wanted


def describe_limit(folder: Path | None) -> str:
    """Return the limit that keeps a store from growing, as the object of a sentence."""
    limit = memory.find_tightest_limit(folder)
    of_container = f"the container's memory limit (now {show_size(limit.size)})"
    if folder is None:
        return of_container
    try:
        (in_files, in_cgroup), usage = _read_free(folder), os.statvfs(folder)
    except OSError:
        return f"the memory for {folder}"
    if limit.usage_file is not None and (in_cgroup < in_files or not limit.free):
        return of_container
    size = show_size(usage.f_blocks * usage.f_frsize)
    return f"the size of the file system at {folder.parents[1]} (now {size})"


def make_ring_reserver(mapped: mmap, path: Path | None, store: Store) -> Reserve:
    """Return a `memory.make_reserver` for a segment of *store*, within its equal part.

    The small ring gets only a step that the main ring could match in proportion.
    `native/reservation.h` has the same rule.
    """
    words = memoryview(mapped)[:PAGE].cast("Q")
    layout, take = Layout.of(words), memory.make_reserver(mapped, path)
    main_at = layout.logs_at + layout.small_bytes
    part = store.divide_room(min(_read_free(path and path.parent)))

    def take_within_part(start: int, end: int) -> bool:
        small, main = words[SMALL + Ring.ROOM], words[MAIN + Ring.ROOM]
        if start < main_at:
            filled = (end - layout.tables_end) / (main_at - layout.tables_end)
            main = max(main, int(filled * layout.main_bytes))
        is_first = (
            start - (layout.tables_end if start < main_at else main_at) < STEP_MIN
        )
        if is_first and path is None:  # A private store is the last resort.
            return True
        return (is_first or small + main + end - start <= part) and take(start, end)

    return take_within_part
