"""Arguments, results and setup that the Python and the compiled segment share."""

from __future__ import annotations

from mmap import mmap
from typing import Final, Protocol, TypeAlias

from meshcache.store.layout import (
    MAGIC,
    MAIN,
    PAGE,
    SMALL,
    Layout,
    Ring,
    Words,
    index_end,
)
from meshcache.store.record import Entry
from meshcache.store.rings import RESERVE, TOO_LARGE
from meshcache.wire.messages import LoadLease

ANY: Final = 2**64 - 1
"""The expected version of an unconditional write."""

UNSHARED: Final = b"?"
"""The parcel that tells waiters to load for themselves: the value did not fit."""

OUTDATED: Final = b"~"
"""The first byte of a parcel whose value was invalidated during its load."""

LEFT: Final = 0
DONE: Final = 1
REMOVED: Final = 2
"""Outcomes of a write in a batch: not done, done, or done and a value was removed."""

Taken: TypeAlias = Entry | LoadLease | int
"""The result of `Segment.take`: the entry, a lease, or a `Code`."""


class Code:
    """Results of a write other than a version. Every version is greater."""

    NOTHING: Final = 0  # The lease had ended, or the value was invalidated.
    BUSY: Final = 1  # The lock is taken: retry.
    AWAY: Final = 2  # This host does not own the partition.
    CHANGED: Final = 3  # The stored version is not the expected one.
    TOO_LARGE: Final = TOO_LARGE
    LATE: Final = 5  # The write's deadline has passed, or it may be outdated.
    RESERVE: Final = RESERVE  # Plus the number of the ring that needs more memory.
    VERSION: Final = 1 << 16  # Every code is below this.


class Lock(Protocol):
    """A lock that the processes of a host share.

    Attributes:
        holder: the thread of this process that holds it, or 0.
        mutex: the part that excludes the threads of this process.
    """

    holder: int
    mutex: object

    def try_lock(self) -> bool:
        """Acquire the lock if it is free."""

    def free(self) -> None:
        """Release the lock. Harmless if this thread does not hold it."""

    def is_slow(self) -> bool:
        """Return whether the holder is runnable, rather than paused."""


def format_segment(
    memory: mmap, layout: Layout, *, reserved: bool, lock: int = 0, grows: bool = False
) -> None:
    """Make zeroed *memory* an empty segment.

    *reserved* says whether memory already backs all of the rings; otherwise it is
    reserved step by step. *lock* is the byte that is locked for it. An index that
    *grows* begins with the fewest sets. That of a resize must not, since copying
    entries into it splits no set.
    """
    words = memoryview(memory)[:PAGE].cast("Q")
    words[Words.SETS] = layout.sets
    words[Words.USED_SETS] = layout.sets >> layout.levels if grows else layout.sets
    words[Words.LEVELS] = layout.levels
    words[Words.LEASE_ROWS] = layout.lease_rows
    words[Words.INDEX_END] = index_end(layout.sets)
    words[Words.SMALL_BYTES] = layout.small_bytes
    words[Words.MAIN_BYTES] = layout.main_bytes
    for ring, size in ((SMALL, layout.small_bytes), (MAIN, layout.main_bytes)):
        words[ring + Ring.SIZE] = size
        words[ring + Ring.ROOM] = size if reserved else 0
    if not reserved:
        words[SMALL + Ring.ROOM] = index_end(layout.sets)
    words[Words.LOCK] = lock
    words[Words.MAGIC] = MAGIC
