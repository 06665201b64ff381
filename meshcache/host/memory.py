"""Mapping and reserving memory, within the limits of the container.

File space is reserved before use, because touching a page that the file system cannot
supply kills the process with SIGBUS. The store also stays below the container's memory
limit, at which the kernel would kill a process.
"""

from __future__ import annotations

import errno
import mmap
import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple, final

from xxhash import xxh3_64_intdigest

from meshcache import native
from meshcache.host import cgroups
from meshcache.store.layout import Words
from meshcache.store.store import Store

_KEPT_FREE: Final = 10
"""The store leaves this fraction, 1/N, of a container's memory to the application."""


_BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
_PROCESS: Final = Path("/proc/self")
_HOST_TIME_NAMESPACE: Final = 0xEFFFFFFA
"""The inode of Linux's initial time namespace, PROC_TIME_INIT_INO."""
_MOUNTS: Final = Path("/proc/self/mountinfo")
_CHUNK: Final = 1 << 20
UNLIMITED: Final = 1 << 60
_POPULATE: Final = 23
"""MADV_POPULATE_WRITE of Linux 5.14, which Python has no name for."""


def read_boot_id() -> int:
    """Return a number for this boot of this host and its clock; 0 if there is none.

    Two processes with the same number can compare `monotonic` times.
    """
    return _hash_boot(_describe_clock())


def is_this_boot(boot_id: int) -> bool:
    """Return whether a store of any release has this boot and clock.

    Releases 0.1 and 0.2 identify a clock by its time namespace instead of its offsets.
    """
    return boot_id in {read_boot_id(), _hash_boot(_name_time_namespace("time"))}


def _describe_clock() -> bytes:
    """Identify the clock by its offsets, as containers get a time namespace each."""
    namespace = _name_time_namespace("time")
    # The kernel shows the offsets of the namespace that children will get.
    if namespace and namespace == _name_time_namespace("time_for_children"):
        with suppress(OSError):
            offsets = (_PROCESS / "timens_offsets").read_bytes()
            if any(digit in offsets for digit in b"123456789"):
                return offsets
            # The id that earlier releases compute on the host, so they keep our store.
            return b" %d" % _HOST_TIME_NAMESPACE
    return namespace


def _name_time_namespace(link: str) -> bytes:
    try:
        return b" %d" % (_PROCESS / "ns" / link).stat().st_ino
    except OSError:  # Linux before 5.6 has none.
        return b""


def identify_kernel() -> bytes:
    """Return an id that all containers of a running machine share; empty if unknown."""
    found = b""
    with suppress(OSError):
        found = _BOOT_ID.read_bytes().strip()
    if sys.platform == "darwin":
        found = _darwin_boot()
    return found


def _hash_boot(clock: bytes) -> int:
    found = identify_kernel()
    return xxh3_64_intdigest(found + clock) or 1 if found else 0


def _darwin_boot() -> bytes:  # pragma: no cover - macOS
    from ctypes import CDLL, byref, c_size_t, create_string_buffer  # noqa: PLC0415

    # Not kern.boottime, which moves whenever the clock is set.
    value = create_string_buffer(256)
    length = byref(c_size_t(256))
    failed = CDLL(None).sysctlbyname(
        b"kern.bootsessionuuid", value, length, None, c_size_t(0)
    )
    return b"" if failed else value.value


def allocate_private(size: int) -> mmap.mmap:
    """Return zeroed memory that is private to this process."""
    if not hasattr(mmap, "MAP_PRIVATE"):  # Windows
        return mmap.mmap(-1, size)
    return mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)


def map_file(fd: int, size: int) -> mmap.mmap:
    """Return the first *size* bytes of an open file as memory shared with others.

    The memory outlives the file's name and, from Python 3.13 on, needs no descriptor.
    """
    if sys.version_info >= (3, 13):
        return mmap.mmap(fd, size, trackfd=False)
    else:  # noqa: RET505 - mypy would call what follows unreachable from 3.13 on
        return mmap.mmap(fd, size)


def reserve(fd: int, start: int, end: int, left: int) -> None:
    """Allocate an unused range of a file, if it fits in *left* bytes.

    Raises:
        OSError: the container or the file system is full.
    """
    _check(end - start, left)
    # Write zeros, because `fallocate` is not reliable on every file system.
    for at in range(start, end, _CHUNK):
        size = min(_CHUNK, end - at)
        if os.pwrite(fd, bytes(size), at) != size:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def make_reserver(memory: mmap.mmap, path: Path | None) -> Callable[[int, int], bool]:
    """Return a function that allocates a range of a mapped file, or returns False.

    The function runs under a lock, so the container's limit is read beforehand.
    Private memory has no *path*.
    """
    left = read_free_memory(path and path.parent)

    def take(start: int, end: int) -> bool:
        try:
            _check(end - start, left)
            if not _populate(memory, start, end) and path is not None:
                fd = os.open(path, os.O_RDWR | getattr(os, "O_NOFOLLOW", 0))
                try:
                    reserve(fd, start, end, left)
                finally:
                    os.close(fd)
        except OSError:
            return False
        return True

    return take


def _check(size: int, left: int) -> None:
    if size > left:
        text = f"only {left} bytes are left of this container's memory"
        raise OSError(errno.ENOMEM, text)


def _populate(memory: mmap.mmap, start: int, end: int) -> bool:
    """Have the kernel allocate a range; return whether it supports that.

    This keeps the GIL, and needs no path, which a process that has changed its user
    could not open.

    Raises:
        OSError: the file system is full.
    """
    if not sys.platform.startswith("linux"):
        return False
    try:
        for at in range(start - start % mmap.PAGESIZE, end, _CHUNK):
            memory.madvise(_POPULATE, at, min(_CHUNK, end - at))
    except OSError as error:
        if error.errno == errno.EINVAL:
            return False
        # Touching the range would have raised SIGBUS.
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)) from error
    return True


def read_free_memory(store: Path | None) -> int:
    """Return how many bytes the container may still use for the store in a folder."""
    return find_tightest_limit(store).free


def read_free_bytes(store: Path) -> int:
    """Return what both the file system and the container can still give a store."""
    return min(read_free_space(store), read_free_memory(store))


def read_free_space(store: Path) -> int:
    """Return the free bytes of a store's file system."""
    try:
        usage = os.statvfs(store)
    except OSError:  # The store was removed, or this process has changed its user.
        return UNLIMITED
    # ramfs, and a tmpfs without a limit, report a size of 0.
    return usage.f_bavail * usage.f_frsize if usage.f_blocks else UNLIMITED


class Limit(NamedTuple):
    """A cgroup's limit, the bytes that it leaves a store, and the file of its usage."""

    size: int = UNLIMITED
    free: int = UNLIMITED
    usage_file: Path | None = None


def find_tightest_limit(store: Path | None) -> Limit:
    """Return the limit that leaves the least to a folder's store, or a private one.

    A store that survives a restart of its container stays charged to the pod, whose
    cgroup a container cannot see. So a container counts all of the store as its own.
    """
    tightest = Limit()
    for folder, most, used in _limits():
        with suppress(OSError, ValueError):
            own = int((folder / most).read_text())  # It is "max" if there is none.
            sizes = _read_memory_stat(folder)
            # cgroup v1 reports the least limit of the ancestors, even hidden ones.
            limit = min(own, sizes.get("hierarchical_memory_limit", own))
            if limit >= UNLIMITED:
                continue
            taken = int((folder / used).read_text()) - _count_reclaimable(sizes)
            is_container = folder in {cgroups.MOUNT, cgroups.MOUNT / "memory"}
            if store is not None and is_container and "shmem" in sizes:
                taken += max(0, _measure_store(store) - sizes["shmem"])
            if (free := limit - limit // _KEPT_FREE - max(0, taken)) < tightest.free:
                tightest = Limit(limit, free, folder / used)
    return tightest._replace(free=max(0, tightest.free))


@final
class GrowthAllowance:
    """Tells the compiled server how far it may grow the store in *folder* by itself.

    That server cannot work out the container's limit, and Python may be stuck when it
    needs memory. So Python tells it what is free now, and each time that the store is
    about to grow, the server subtracts what the container has taken since. That counts
    the store's own growth twice, which leaves half of the free memory to Python.
    """

    def __init__(self, store: Store, folder: Path | None) -> None:
        self._store = store
        self._folder = folder
        self._segments = store.segments

    def is_outdated(self) -> bool:
        """Return whether the store was resized since the last renewal."""
        is_moved = any(header[Words.MOVED] for header in self._store.headers)
        return is_moved or self._segments is not self._store.segments

    def renew(self) -> None:
        """Measure the free memory again."""
        store = self._store
        self._segments = store.segments
        if not self._folder:
            return
        usage, gauge = find_tightest_limit(self._folder).usage_file, (0, 0)
        if usage is not None:
            stat = usage.with_name("memory.stat")
            gauge = native.open_gauge(os.fsencode(usage), os.fsencode(stat))
        # After the gauge, so that no growth falls between the two.
        store.allow_growth(read_free_bytes(self._folder), *gauge)


def _measure_store(store: Path) -> int:
    """Return the memory that the files of a store take, with those of older layouts."""
    total = 0
    with suppress(OSError):
        if is_in_memory(store):
            for folder in store.parent.iterdir():
                if folder.stem == store.stem and folder.is_dir():
                    for file in folder.iterdir():
                        with suppress(FileNotFoundError):
                            total += 512 * file.stat().st_blocks
    return total


def is_in_memory(store: Path) -> bool:
    """Return whether a store's folder is known to be on a tmpfs."""
    with suppress(OSError):
        return _is_in_memory(store.stat().st_dev)
    return False


@lru_cache(maxsize=8)
def _is_in_memory(device: int) -> bool:
    number = f" {os.major(device)}:{os.minor(device)} "
    mounts = _MOUNTS.read_text(errors="replace").splitlines()
    return any(number in line and " - tmpfs " in line for line in mounts)


def _read_memory_stat(folder: Path) -> dict[str, int]:
    try:
        stat = dict(map(str.split, (folder / "memory.stat").read_text().splitlines()))
        # cgroup v1 reports the sums over all children as "total_".
        return {name.removeprefix("total_"): int(size) for name, size in stat.items()}
    except (OSError, ValueError):
        return {}


def _count_reclaimable(sizes: dict[str, int]) -> int:
    """Return a cgroup's page cache and slab, which the kernel frees on demand.

    It writes dirty pages back first. The file lists exclude shared memory, and
    therefore the store itself.
    """
    cached = sizes.get("inactive_file", 0) + sizes.get("active_file", 0)
    return cached + sizes.get("slab_reclaimable", 0)


def _limits() -> list[tuple[Path, str, str]]:
    """Return the files that may have limits: cgroup v2, v1, and their parents."""
    found: list[tuple[Path, str, str]] = []
    for folder, is_v2 in cgroups.list_cgroups("memory"):
        if is_v2:  # Beyond memory.high, the kernel throttles the processes.
            maxima, used = ["memory.max", "memory.high"], "memory.current"
        else:
            maxima, used = ["memory.limit_in_bytes"], "memory.usage_in_bytes"
        found += ((folder, most, used) for most in maxima)
    return found
