"""Show the other users of a machine that a cluster is running.

They cannot look into its store. So a process that serves holds a shared lock on a
*sign*: an empty file beside the users' folders, which everybody can read. Its name has
a hash of the cluster's name, the process's rank and its user. A sign counts only while
it is locked, so one that a killed process has left behind misleads nobody.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import Final, final

from xxhash import xxh3_64_hexdigest

from meshcache.config import Config
from meshcache.host.files import is_same_file
from meshcache.host.locks import is_mapped, mark_mapped
from meshcache.host.projects import find_working_project
from meshcache.model import Rank
from meshcache.threads import allocate_lock

_PREFIX: Final = "meshcache.running"
_MODE: Final = 0o644


def _name_signs(config: Config) -> str | None:
    """Return how the names of a cluster's signs begin; None if it can have none.

    Any two programs may use the default name, so their project counts with that.
    """
    project = find_working_project() if config.cluster == "default" else ""
    if project is None:
        return None
    digest = xxh3_64_hexdigest(os.fsencode(f"{config.cluster}\0{project}"))
    return f"{_PREFIX}.{digest}"


def _open(path: Path, flags: int = 0) -> int:
    """Open a path at which another user may have put anything."""
    return os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | flags, _MODE)


def find_other_user(base: Path, config: Config, above: int) -> int | None:
    """Return another user who runs the cluster, with a rank that is *above* ours."""
    if (name := _name_signs(config)) is None:
        return None
    for rank in Rank:
        for path in base.glob(f"{name}.{rank.value}.*") if rank > above else ():
            with suppress(OSError), os.fdopen(_open(path), "rb") as file:
                user = os.fstat(file.fileno()).st_uid
                if user != os.geteuid() and is_mapped(file.fileno()):
                    return user
    return None


def _remove_unlocked(base: Path) -> None:
    for path in base.glob(f"{_PREFIX}.*.{os.geteuid()}"):
        with suppress(OSError), os.fdopen(_open(path), "rb") as file:
            if not is_mapped(file.fileno()):
                path.unlink()


@final
class Sign:
    """One node's share of its cluster's sign. Thread-safe.

    Args:
        base: the directory that has the users' folders.
        config: the node's settings.
    """

    def __init__(self, base: Path, config: Config) -> None:
        self._base = base
        self._name = _name_signs(config)
        self._lock = allocate_lock()
        self._fd: int | None = None

    def show(self, rank: int) -> None:
        """Hold the sign of *rank*. Repeat this, since a sibling may remove its file."""
        with self._lock, suppress(OSError):  # A full disk must not stop a node.
            if self._name is None or rank < Rank.SERVING:
                return
            path = self._base / f"{self._name}.{rank:d}.{os.geteuid()}"
            if self._fd is None or not is_same_file(path, self._fd):
                self.close()
                self._fd = _open(path, os.O_CREAT)
                if os.fstat(self._fd).st_uid == os.geteuid():
                    os.fchmod(self._fd, _MODE)  # Whatever the umask is.
            mark_mapped(self._fd)

    def remove(self) -> None:
        """Let go for good, and remove this user's signs that no process holds."""
        with self._lock, suppress(OSError):  # The process may have dropped root.
            self._name = None
            if self._fd is not None:
                self.close()
                _remove_unlocked(self._base)

    def close(self) -> None:
        """Close the file. In a forked child, that leaves the parent's lock alone."""
        fd, self._fd = self._fd, None
        if fd is not None:
            os.close(fd)
