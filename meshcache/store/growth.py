"""Reserving the memory behind a segment's rings, step by step.

If the system has no more memory, a ring is *capped*: its size shrinks to the part that
is reserved. `lift_cap` reverses that. Callers hold the segment's lock.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable
from mmap import mmap
from typing import Final

from meshcache.native import view_shared
from meshcache.store.layout import MAIN, PAGE, UNIT, Layout, Ring, index_end
from meshcache.store.record import pad
from meshcache.store.segment import Code

STEPS: Final = 16
STEP_MIN: Final = 65_536
"""A ring is reserved in `STEPS` steps of at least this size. The first step is minimal,
so that every ring gets some memory even on a nearly full file system."""

STEP_MAX: Final = 2 << 20
"""The largest step. Writers wait while the kernel allocates it."""

_GAP_MAX: Final = 1 << 31
"""Bytes that one padding record can span."""


def _locate(words: memoryview[int], ring: int) -> tuple[int, int]:
    """Return a ring's position in its file, and its configured size."""
    layout = Layout.of(words)
    if ring == MAIN:
        return layout.logs_at + layout.small_bytes, layout.main_bytes
    return layout.logs_at, layout.small_bytes


def _next_reservation(size: int, reserved: int, *, first: bool = False) -> int:
    step = STEP_MIN if first else min(max(size // STEPS, STEP_MIN), STEP_MAX)
    return min(size, reserved + step // UNIT * UNIT)


def grow(words: memoryview[int], ring: int, reserve: Callable[[int, int], bool]) -> int:
    """Reserve more of a ring, or cap it if there is no memory.

    Args:
        words: the segment's header.
        ring: `SMALL` or `MAIN`.
        reserve: takes memory from the system, given its start and end.

    Returns:
        `NOTHING` to retry the write, or `TOO_LARGE` if the ring has no memory at all.
    """
    head, tail, size, reserved = words[ring : ring + 4].tolist()
    if reserved >= size:
        return Code.NOTHING  # Another process was first.
    usable = reserved - (0 if ring == MAIN else index_end(Layout.of(words).sets))
    start = _locate(words, ring)[0]
    wanted = _next_reservation(size, reserved, first=not usable)
    least = _next_reservation(size, reserved, first=True)
    if reserve(start + reserved, start + wanted):
        words[ring + Ring.ROOM] = wanted
    elif least < wanted and reserve(start + reserved, start + least):
        words[ring + Ring.ROOM] = least
    elif usable < STEP_MIN:
        return Code.TOO_LARGE
    elif tail % size + head - tail <= reserved:
        _resize(words, ring, reserved, reserved, gap=0)
    else:
        return Code.TOO_LARGE  # Padding still spans the part that is not reserved.
    return Code.NOTHING


def is_capped(words: memoryview[int], ring: int) -> bool:
    """Return whether a ring has stopped growing below its configured size."""
    size = words[ring + Ring.SIZE]
    return 0 < size == words[ring + Ring.ROOM] < _locate(words, ring)[1]


def lift_cap(memory: mmap, ring: int, reserve: Callable[[int, int], bool]) -> int:
    """Let a capped ring grow again, if its next step can be reserved.

    No entry moves. If the log wraps around the old end, the new part becomes padding
    in the middle of the log.

    Returns:
        the position that the tail must reach before the new part is usable, or 0.
    """
    words = view_shared(memory)[:PAGE].cast("Q")
    head, tail, old_size, _ = words[ring : ring + 4].tolist()
    if not is_capped(words, ring) or not tail <= head <= tail + old_size < 1 << 62:
        return 0
    start, configured = _locate(words, ring)
    size = min(configured, old_size + _GAP_MAX)
    reserved, old_end = _next_reservation(size, old_size), start + old_size
    if not reserve(old_end, start + reserved):
        return 0
    gap = size - old_size if tail % old_size + head - tail > old_size else 0
    if gap:
        memory[old_end : old_end + UNIT] = pad(gap)
    _resize(words, ring, size, reserved, gap=gap)
    return words[ring + Ring.HEAD] // size * size if gap else 0


def _resize(
    words: memoryview[int], ring: int, size: int, reserved: int, *, gap: int
) -> None:
    """Change a ring's size, keeping its records where they are in memory."""
    head, tail, old_size, _ = words[ring : ring + 4].tolist()
    # Positions after the first lap change their meaning. Numbering them above the old
    # head makes a backup that follows the log start over.
    base = 0 if head < old_size else (head // size + 1) * size
    new_tail = base + tail % old_size
    new_head = new_tail + head - tail + gap
    words[ring : ring + 4] = array("Q", [new_head, new_tail, size, reserved])
