"""Create, map and remove the files of a store.

Every layout keeps the `locks` file and the header words `BOOT`, `LIVED` and `LINGER` in
the same place, so any release can tell whether another release's store is still needed.
"""

from __future__ import annotations

import errno
import os
import stat
import sys
import time
from contextlib import suppress
from mmap import mmap
from pathlib import Path
from typing import Final

from meshcache.clock import NEVER, monotonic
from meshcache.config.runtime_dir import is_secure
from meshcache.host import discards
from meshcache.host.lingering import find_expiry
from meshcache.host.locks import GATE, Locks, mark_mapped
from meshcache.host.memory import (
    is_this_boot,
    make_reserver,
    map_file,
    read_free_memory,
    reserve,
)
from meshcache.host.seals import has_seal
from meshcache.store.layout import PAGE, RELEASED_LAYOUTS, SharedHeader

GATE_TIMEOUT: Final = 5.0
"""Seconds to wait while other processes enter or leave a store."""
BUSY_GATE_TIMEOUT: Final = 120.0
"""The same limit at startup, while a process may be copying or flushing a store."""

_MADV_RANDOM: Final = 1
_MODE: Final = stat.S_IRUSR | stat.S_IWUSR
_OPEN: Final = os.O_RDWR | getattr(os, "O_NOFOLLOW", 0)
_OTHERS: Final = stat.S_IRWXG | stat.S_IRWXO


def open_locks(store: Path, flags: int = 0) -> Locks:
    """Open a store's lock file. Closing it releases all of this process's locks."""
    return Locks(os.open(store / "locks", _OPEN | flags, _MODE))


def create(path: Path, size: int, reserved: int) -> mmap:
    """Create and map a file that only this user can read."""
    fd = os.open(path, _OPEN | os.O_CREAT | os.O_EXCL, _MODE)
    try:
        os.fchmod(fd, _MODE)  # The umask may have removed bits.
        # Large writes would put large pages into a disk's cache; see `_map`.
        if not (is_on_disk := _is_on_disk(fd)):
            reserve(fd, 0, reserved, read_free_memory(path.parent))
        os.ftruncate(fd, size)
        memory = _map(fd, size)
        if is_on_disk and not make_reserver(memory, path)(0, reserved):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return memory
    finally:
        os.close(fd)


def _is_on_disk(fd: int) -> bool:
    return sys.platform == "linux" and bool(os.major(os.fstat(fd).st_dev))


def _map(fd: int, size: int) -> mmap:
    """Map a file. On a disk, ask for small pages, since each is written back whole."""
    memory = map_file(fd, size)
    mark_mapped(fd)
    if _is_on_disk(fd):
        with suppress(OSError):
            memory.madvise(_MADV_RANDOM)
    return memory


def create_once(path: Path, size: int) -> None:
    """Create a file of zeros atomically, unless another process does so first."""
    draft = path.with_suffix(f".{os.urandom(8).hex()}")
    try:
        create(draft, size, size).close()
        with suppress(FileExistsError):
            os.link(draft, path)
    finally:
        draft.unlink(missing_ok=True)


def remove_unfinished_copies(store: Path) -> None:
    """Remove the segments that a killed process has left in the middle of a resize."""
    for path in store.glob("[0-9]*.*.new"):
        path.unlink(missing_ok=True)


def map_existing(path: Path, size: int | None = None) -> mmap:
    """Map a file after checking its owner, permissions and size."""
    fd = os.open(path, _OPEN)
    try:
        found = os.fstat(fd)
        ours = stat.S_ISREG(found.st_mode) and found.st_uid == os.geteuid()
        if not ours or found.st_mode & _OTHERS:
            raise ValueError(
                f"{path.name} is not a regular file that only this user can access"
            )
        if size not in (None, found.st_size):
            raise ValueError(
                f"{path.name} does not have the size that this release expects"
            )
        return _map(fd, found.st_size)
    finally:
        os.close(fd)


def acquire_gate(locks: Locks, busy_timeout: float = 0.0) -> bool:
    """Acquire the lock for entering and leaving a store; False on timeout.

    While the holder is running rather than paused, wait up to *busy_timeout* seconds.
    One whose state is unknown, as on macOS, gets the time of a rebuild.
    """
    start = active = monotonic()
    while not locks.try_lock(GATE):
        now = monotonic()
        if now > active + GATE_TIMEOUT:
            return False
        is_late = active + GATE_TIMEOUT / 2 < now < start + busy_timeout
        may_rebuild = is_late and now < start + 3 * GATE_TIMEOUT
        if (is_late and locks.is_slow(GATE)) or (
            may_rebuild and not locks.is_stopped(GATE)
        ):
            active = now
        time.sleep(0.001)
    return True


def is_same_file(path: Path, fd: int) -> bool:
    """Return whether *path* still names the open file *fd*."""
    with suppress(OSError):
        return os.path.samestat(path.lstat(), os.fstat(fd))
    return False


def remove_store(path: Path) -> None:
    """Remove a store. The caller holds its gate.

    `locks` is removed last: after that, another process may create a store there.
    """
    others = [each for each in path.iterdir() if each.name != "locks"]
    for each in (*others, path / "locks"):
        with suppress(OSError):
            each.unlink()
    with suppress(OSError):
        path.rmdir()


def remove_if_unused(path: Path, now: float, superseded: str = "") -> bool:
    """Remove a store that has no process and whose linger ended before *now*.

    If it is *superseded*, for that reason, this process logs the warning.
    This process must not be using the store; see `open_locks`.
    """
    locks = open_locks(path)
    try:
        if not locks.try_lock(GATE) or locks.has_users():
            return False
        if not is_same_file(path / "locks", locks.fd):
            return False  # Already removed, and another process is creating the next.
        reason = discards.DAMAGED
        with suppress(OSError, ValueError, TypeError, IndexError):
            words = memoryview(map_existing(path / "shared"))[:PAGE].cast("Q")
            is_whole = is_this_boot(words[SharedHeader.BOOT]) or has_seal(path)
            if is_whole and now <= find_expiry(words, now):
                return False
            reason = discards.EXPIRED if is_whole else discards.UNSEALED
        entries = discards.count_entries(path)
        if superseded:
            discards.warn_of_discard(path, entries, superseded)
        elif not discards.leave_note(path, entries, reason):
            discards.warn_of_discard(path, entries, reason)
        remove_store(path)
        return True
    finally:
        locks.close()


def remove_other_layouts(path: Path) -> None:
    """Remove this cluster's lingering stores of other layouts than that at *path*.

    They miss every invalidation from now on, so a rollback must not find them. Those of
    earlier releases are merged first, and removed by leftovers.py.
    """
    kept = {f".{layout}" for layout in RELEASED_LAYOUTS} | {path.suffix}
    with suppress(OSError):
        for other in path.parent.iterdir():
            is_other = other.suffix[1:].isdigit() and other.suffix not in kept
            if other.stem == path.stem and is_other:
                with suppress(OSError):
                    if is_secure(other):
                        remove_if_unused(other, NEVER, discards.OTHER_RELEASE)
