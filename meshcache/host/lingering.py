"""Find a store that has outlived its processes, and the server that will reuse it.

A server may replace its workers long before a new one uses the cache. So a store keeps
lingering for as long as the server that started its workers runs.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from meshcache.clock import read_wall_time
from meshcache.config.runtime_dir import is_secure
from meshcache.host.memory import is_this_boot
from meshcache.host.seals import has_seal
from meshcache.store.layout import LAYOUT, MAGIC, PAGE, RELEASED_LAYOUTS, SharedHeader

_STATE, _PARENT, _FLAGS, _STARTED = 0, 1, 6, 19
"""Fields of /proc/PID/stat, counted from the one after the process's name."""
_FORKED_WITHOUT_EXEC: Final = 0x40
_PID_BITS: Final = 22
_HEARTBEAT_ALLOWANCE: Final = 60
"""Seconds after its last heartbeat for which a store may still be in use."""


class LingeringStore(NamedTuple):
    """The size of a store, and how much longer it is kept."""

    max_bytes: int
    seconds_left: int


def find_lingering(path: Path) -> LingeringStore | None:
    """Describe the store at *path* if a restarted application would reuse it.

    The store may still be in use. One of an earlier layout counts, as it is migrated.
    """
    now = read_wall_time()
    for words in _read_headers(path):
        left = int(find_expiry(words, now)) - int(now)
        was_alone = words[SharedHeader.OPENED] and words[SharedHeader.HOSTS] <= 1
        if left > 0 and was_alone:
            return LingeringStore(words[SharedHeader.BYTES], left)
    return None


def _read_headers(path: Path) -> Iterator[memoryview[int]]:
    """Yield the shared header of each layout's store, without opening or locking it."""
    for layout in (LAYOUT, *RELEASED_LAYOUTS):
        folder = path.with_name(f"{path.name}.{layout}")
        with suppress(OSError, TypeError, IndexError):
            if not is_secure(folder):
                continue
            with (folder / "shared").open("rb") as file:
                words = memoryview(file.read(PAGE)).cast("Q")
            is_whole = is_this_boot(words[SharedHeader.BOOT]) or has_seal(folder)
            if words.nbytes == PAGE and is_whole:
                yield words


def read_kept_rank(folder: Path, now: float) -> int:
    """Return the rank of any user's store; 0 unless that is in use or lingers."""
    with suppress(OSError, TypeError, IndexError):
        flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK  # It may be anything.
        with os.fdopen(os.open(folder / "shared", flags), "rb", buffering=0) as file:
            words = memoryview(file.read(PAGE)).cast("Q")
        is_kept = find_expiry(words, now) + _HEARTBEAT_ALLOWANCE > now
        if is_kept and is_this_boot(words[SharedHeader.BOOT]):
            return max(words[SharedHeader.RANK], 1)
    return 0


def find_expiry(words: memoryview[int], now: float) -> float:
    """Return the wall time until which the store with this shared header is kept."""
    used_at, linger = float(words[SharedHeader.LIVED]), words[SharedHeader.LINGER]
    return (now if linger and has_server(words) else used_at) + linger


def has_server(words: memoryview[int]) -> bool:
    """Return whether the server that this shared header names is still running."""
    server = words[SharedHeader.SERVER] if words[SharedHeader.MAGIC] == MAGIC else 0
    is_known = bool(server) and is_this_boot(words[SharedHeader.BOOT])
    return is_known and server == _identify(server % 2**_PID_BITS)


def identify_server() -> int:
    """Return an id of the parent, if this process is one of its workers; else 0."""
    multiprocessing = sys.modules.get("multiprocessing")
    with suppress(OSError, ValueError, IndexError):
        is_spawned = multiprocessing is not None and multiprocessing.parent_process()
        is_forked = int(_read_status("self")[_FLAGS]) & _FORKED_WITHOUT_EXEC
        if (is_spawned or is_forked) and _is_like_parent():
            return _identify(os.getppid())
    return 0


def _is_like_parent() -> bool:
    """Tell a worker from a daemon, which is forked too, but whose parent is init."""
    try:
        return Path(f"/proc/{os.getppid()}/exe").samefile("/proc/self/exe")
    except PermissionError:  # One of the two has dropped root.
        return os.getsid(os.getppid()) == os.getsid(0)


def list_workers(
    among: Iterable[int | None] | None = None, *, only_younger: bool = False
) -> dict[int, float]:
    """Return the other workers of this process's server: their ages by their pids.

    Ages are in seconds. This reads a file for each process of the machine, or for each
    pid *among* the given ones. *only_younger* leaves out those forked before this one.
    """
    if not identify_server():
        return {}
    now, tick = time.clock_gettime(time.CLOCK_BOOTTIME), os.sysconf("SC_CLK_TCK")
    ages: dict[int, float] = {}
    pids = os.listdir("/proc") if among is None else (os.getpid(), *among)  # noqa: PTH208 - names
    for process in filter(str.isdigit, map(str, pids)):
        with suppress(OSError, ValueError, IndexError):
            status = _read_status(process)
            if int(status[_PARENT]) == os.getppid() and status[_STATE] != b"Z":
                ages[int(process)] = now - int(status[_STARTED]) / tick
    own = ages.pop(os.getpid(), now)
    return {pid: age for pid, age in ages.items() if age < own or not only_younger}


def _identify(pid: int) -> int:
    """Return a number that no later process with this pid has; 0 if it has exited."""
    with suppress(OSError, ValueError, IndexError):
        status = _read_status(str(pid))
        if status[_STATE] != b"Z":
            return (int(status[_STARTED]) << _PID_BITS | pid) % 2**64
    return 0


def _read_status(process: str) -> list[bytes]:
    return Path(f"/proc/{process}/stat").read_bytes().rpartition(b")")[2].split()
