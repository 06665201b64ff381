"""Giving a host's store another size while its processes use it.

The greatest `max_bytes` of the processes that live there counts. When that changes, the
segments are replaced one after the other: under the lock of the old one, a file of the
new size takes what is worth keeping and then the old one's name. A process that finds
the old one moved opens the new one (`Store.follow`).
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from mmap import mmap
from pathlib import Path
from typing import Final

from meshcache.clock import monotonic, time_ns
from meshcache.host.files import create, pass_gate
from meshcache.host.locks import GATE, LIVES_AT, SEGMENTS_AT
from meshcache.host.pressure import lift_caps
from meshcache.host.stores import Place
from meshcache.store.entries import Entries
from meshcache.store.layout import (
    MAIN,
    OFFSETS_AT,
    PAGE,
    SEGMENTS_MAX,
    SMALL,
    Layout,
    Ring,
    Words,
)
from meshcache.store.layout import Shared as Part
from meshcache.store.ranking import keys
from meshcache.store.record import hash_of
from meshcache.store.segment import Code, format_segment
from meshcache.store.store import Stuck

__all__ = ["fit"]

COPYING: Final = 0.2
"""Seconds for which the writers of one segment may wait. What was read most is copied
first; what is left then is lost."""

_VERSIONS: Final = 1 << 24
"""More than the entries that are copied within that time."""

_SEGMENT_BYTES_MIN: Final = 400_000
"""A store keeps its number of segments, so it cannot shrink below this for each."""

_LOOK: Final = 256
"""Entries between two looks at the clock."""

_log = logging.getLogger("meshcache.store")


def fit(place: Place) -> None:
    """Give the store the size that its living processes want, if it has another."""
    lift_caps(place)
    shared = place.store.shared
    wanted = max(place.processes(), default=0)
    if wanted in {0, shared.words[Part.BYTES]} or not place.path or not place.locks:
        return
    if not pass_gate(place.locks):
        return
    try:
        # Another process may have done it just now, or some of it.
        place.store.follow()
        if wanted != shared.words[Part.BYTES]:
            count = len(place.store.segments)
            layout = Layout.for_bytes(max(wanted, count * _SEGMENT_BYTES_MIN), count)
            for number in range(count):
                _replace(place, place.path, number, layout)
            _log.info("the store has %d bytes now: %s", wanted, place.path)
            shared.words[Part.BYTES] = wanted
    except (OSError, Stuck) as error:
        _log.warning("the store could not get %d bytes: %r", wanted, error)
    finally:
        place.locks.free(GATE)


def _replace(place: Place, path: Path, number: int, layout: Layout) -> None:
    """Let a segment of that layout take the place of one."""
    store, fresh = place.store, path / f"{number}.new"
    fresh.unlink(missing_ok=True)
    old = store.headers[number]
    rooms = old[SMALL + Ring.ROOM] + old[MAIN + Ring.ROOM]
    reserved = min(layout.total, layout.logs_at + rooms)
    memory = create(fresh, layout.total, reserved)
    byte = old[Words.LOCK] + SEGMENTS_MAX
    byte = byte if byte < LIVES_AT else SEGMENTS_AT + number
    format_segment(memory, layout, reserved=False, lock=byte)
    words = memoryview(memory)[:PAGE].cast("Q")
    room = reserved - layout.logs_at
    words[SMALL + Ring.ROOM] = min(room, layout.small_bytes)
    words[MAIN + Ring.ROOM] = room - words[SMALL + Ring.ROOM]
    write = place.open(number, memory)[0].write

    before = place.memory(number)
    index = slice(OFFSETS_AT, Layout.of(old).prints_at)

    def move() -> None:
        # Each version is used once: what is copied gets those that are left out here.
        # So marks that come meanwhile are above it, and later writes above them.
        newest = max(old[Words.STAMPED], store.shared.words[Part.VOID])
        words[Words.STAMPED] = newest
        old[Words.STAMPED] = newest + _VERSIONS
        _copy(place, number, before, write, words)
        words[Words.STAMPED] = max(words[Words.STAMPED], old[Words.STAMPED])
        words[Words.TOKENS] = old[Words.TOKENS]
        rows = store.rows[number]
        for at in range(len(rows)):
            rows[at] = 0  # Callers that wait for a load ask again.
        # Nobody reads there what others may replace here from now on.
        before[index] = bytes(index.stop - index.start)
        fresh.replace(path / str(number))
        old[Words.MOVED] = 1

    for pause in store.locked(number, move):
        time.sleep(pause)
    store.follow()


def _copy(
    place: Place,
    number: int,
    memory: mmap,
    write: Callable[..., int],
    words: memoryview[int],
) -> None:
    """Store what a segment has once more, the most read first."""
    store, turns = place.store, place.store.headers[number]
    began, wall = monotonic(), time_ns()
    for count, key in enumerate(keys(Entries(store.shared, memory))):
        if not count % _LOOK:
            # Nobody is to think that this process stands still.
            turns[Words.TURNS] += 1
            if monotonic() > began + COPYING:
                return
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
                return  # No more memory is reserved.
            if store.gets[number](key, hashed, began) is None:
                # It was cleared between the look and the copy.
                write(key, hashed, None, 0.0, began, wall)
