"""Convert a lingering store of layout 7 to the current layout.

Records, offsets and fingerprints have the same format in both. So each segment file is
moved to the new directory and its rings are shifted to make space for the new tables.
That keeps every entry of a full store and needs no second copy in memory.

The old store becomes invalid before the first change, and the new one becomes valid
after the last. A process that is killed in between leaves an empty cache.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable
from mmap import mmap
from pathlib import Path
from typing import Final

from meshcache.config.runtime_dir import is_secure
from meshcache.host.files import (
    acquire_gate,
    create,
    is_same_file,
    map_existing,
    open_locks,
    remove_store,
)
from meshcache.host.locks import SEGMENTS_AT
from meshcache.host.memory import make_reserver, read_boot_id
from meshcache.store import layout as at
from meshcache.store.layout import MAGIC, MAIN, PAGE, SMALL, Layout, Ring, Words
from meshcache.store.layout import Shared as Part
from meshcache.store.policy import AGE_MAX, RANK_SHIFT, RANKS
from meshcache.store.segment import Segment
from meshcache.store.shared import Shared
from meshcache.store.tags import State

__all__ = ["migrate"]

_OLD_MAGIC: Final = int.from_bytes(b"mcstore\5", "little")
_OLD_SHARED_BYTES: Final = 619_008
"""The old shared part is a prefix of the new one."""
_OLD_SEGMENTS: Final = 4

_USES: Final = bytes([0, *(rank << RANK_SHIFT | 1 for rank in range(RANKS))]).ljust(
    256, bytes([AGE_MAX])
)
"""Maps old use bytes: 0 was free, 1 to 4 counted reads, and the rest were ghosts."""

_log = logging.getLogger("meshcache.store")


def migrate(path: Path, open_segment: Callable[[mmap, mmap], Segment]) -> bool:
    """Move a reusable store of layout 7 to *path*; return whether there was one.

    Args:
        path: the new store's directory. The caller holds its gate.
        open_segment: returns a segment, given the shared memory and its own.
    """
    old = path.with_suffix(".7")
    if not (old / "shared").exists() or not is_secure(old):
        return False
    try:
        locks = open_locks(old)
        try:
            idle = acquire_gate(locks) and not locks.has_users()
            if not idle or not is_same_file(old / "locks", locks.fd):
                return False
            return _convert(old, path, open_segment)
        finally:
            locks.close()
    except (OSError, ValueError, TypeError, IndexError) as error:
        _log.warning(
            "could not migrate %s; starting with an empty store: %s", old, error
        )
        return False


def _convert(
    old: Path, new: Path, open_segment: Callable[[mmap, mmap], Segment]
) -> bool:
    try:
        before = map_existing(old / "shared", _OLD_SHARED_BYTES)[:]
        words = memoryview(before).cast("Q")
        expired = time.time() > words[Part.LIVED] + words[Part.LINGER]
        if expired or (words[Part.MAGIC], words[Part.BOOT]) != (
            _OLD_MAGIC,
            read_boot_id(),
        ):
            return False
        if not words[Part.OPENED] or words[Part.HOSTS] > 1:
            return False  # Other hosts may have changed its keys since.
        (old / "shared").unlink()
        (new / "shared").unlink(missing_ok=True)
        shared = _convert_shared(before, new / "shared")
        for name in map(str, range(_OLD_SEGMENTS)):
            memory = _convert_segment((old / name).replace(new / name))
            header = memoryview(memory)[:PAGE].cast("Q")
            header[Words.LOCK] = SEGMENTS_AT + int(name)
            segment = open_segment(shared.memory, memory)
            while header[Words.SCRUB_SLOT] < Layout.of(header).slots:
                if segment.scrub():
                    raise ValueError(f"segment {name} is damaged")
        shared.tags.state[State.UNSCRUBBED] = 0
        shared.words[Part.MAGIC] = MAGIC
        return True
    finally:
        remove_store(old)


def _convert_shared(before: bytes, path: Path) -> Shared:
    """Create the shared part, without its magic number."""
    size = at.shared_bytes(memoryview(before).cast("Q")[Part.BYTES])
    memory = create(path, size, size)
    memory[8 : len(before)] = before[8:]
    shared = Shared(memory)
    written = shared.written.cast("B")
    written[:] = b"\xff" * len(written)
    shared.words[Part.SEGMENTS] = _OLD_SEGMENTS
    shared.words[Part.TAG_ROWS] = (size - at.RECENT_TAGS_AT) // 32
    # Layout 7 has only the sketch of its tag invalidations. The scrub applies it.
    for word in (State.FORGOTTEN, State.UNSCRUBBED):
        shared.tags.state[word] = shared.words[Part.TAGGED]
    return shared


def _convert_segment(path: Path) -> mmap:
    """Insert the tagged bits and the accounts between a segment's index and rings."""
    words = memoryview(map_existing(path)[:PAGE]).cast("Q")
    layout = Layout.of(words)
    shift = layout.logs_at - layout.tagged_at
    if words[Words.MAGIC] != _OLD_MAGIC or path.stat().st_size + shift != layout.total:
        raise ValueError(f"segment {path.name} is damaged")
    os.truncate(path, layout.total)
    memory = map_existing(path)
    reserve = make_reserver(memory, path)
    for ring, skipped in ((MAIN, layout.small_bytes), (SMALL, 0)):
        start, size = layout.tagged_at + skipped, words[ring + Ring.ROOM]
        if not reserve(start + size, start + size + shift):
            raise OSError("not enough shared memory to convert the store's segments")
        memory.move(start + shift, start, size)
    uses = slice(layout.uses_at, layout.tagged_at)
    memory[uses] = memory[uses].translate(_USES)
    # The scrub visits every slot, and moves each entry from garbage to its account.
    tagged = b"\xff" * (layout.slots // 8)
    memory[layout.tagged_at : layout.logs_at] = tagged.ljust(shift, b"\0")
    header = memoryview(memory)[:PAGE].cast("Q")
    header[Words.GARBAGE] = words[MAIN + Ring.HEAD] - words[MAIN + Ring.TAIL]
    header[Words.MAGIC] = MAGIC
    return memory
