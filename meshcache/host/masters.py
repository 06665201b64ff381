"""Keep workers that drop root from serving what their master has changed.

Such a master has root's store, and cannot join theirs. So the workers create a file in
their store's folder, and lock it for as long as they live. Root's processes put their
*marks* in that file; see `missed`. Marks take effect only in an unused store, so root's
writes fail while the file is locked. An unlocked file keeps nobody from running.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshcache.host.files import is_same_file
from meshcache.host.locks import is_mapped, mark_mapped
from meshcache.host.missed import MASTERS_FILE, put_marks

_FLAGS: Final = os.O_RDWR | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)

_held: dict[Path, int] = {}


def record_root_master(folder: Path) -> None:
    """Show in a store that this process is a worker whose master has used root's."""
    path = folder / MASTERS_FILE
    with suppress(OSError):
        if path not in _held or not is_same_file(path, _held[path]):
            _held[path] = os.open(path, _FLAGS | os.O_CREAT, 0o600)
        mark_mapped(_held[path])


def has_root_master(folder: Path) -> bool:
    """Return whether workers whose master has used root's store have used this one."""
    return os.path.lexists(folder / MASTERS_FILE)


def _open(folder: Path) -> int:
    """Open the workers' file as root. Their user may have put anything at its path."""
    fd = os.open(folder / MASTERS_FILE, _FLAGS)
    found = os.fstat(fd)
    is_theirs = folder.parent.name == f"meshcache-{found.st_uid}"
    if not (is_theirs and stat.S_ISREG(found.st_mode)):
        os.close(fd)
        raise FileNotFoundError(folder / MASTERS_FILE)
    return fd


def has_workers(folder: Path) -> bool:
    """Return whether such workers are running."""
    with suppress(OSError), os.fdopen(_open(folder), "rb") as file:
        return is_mapped(file.fileno())
    return False


def describe_workers(folder: Path) -> str:
    """Return why root cannot write while `has_workers` holds, with the remedy."""
    return (
        f"it runs as root, and its cluster has its store in {folder}, where workers "
        "have dropped root and are running. Run this process as their user, or stop "
        "them first. Start a server as that user instead of giving it --user or --uid. "
        "If they are another application's, set another MESHCACHE_CLUSTER."
    )


def mark_workers_store(folder: Path, marks: Collection[bytes]) -> str:
    """Record a write of root's; return why the workers would still miss it, if so."""
    if has_workers(folder):
        return describe_workers(folder)
    try:
        with os.fdopen(_open(folder), "rb") as file:
            put_marks(file.fileno(), marks)
    except FileNotFoundError:  # The store has been removed.
        return ""
    except OSError as error:
        return f"the store {folder} cannot record it ({error}); remove that directory."
    return describe_workers(folder) if has_workers(folder) else ""
