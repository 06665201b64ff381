"""Create and map the recovery file, which lies beside a store's segments."""

from __future__ import annotations

from mmap import mmap
from pathlib import Path

from meshcache.host.files import create_once, map_existing
from meshcache.host.memory import allocate_private
from meshcache.logs import Logger
from meshcache.store.layout import SharedHeader
from meshcache.store.recovery.state import recovery_bytes
from meshcache.store.store import Store

_log = Logger("meshcache.store", defer=True)


def map_recovery(store: Store, directory: Path | None) -> mmap:
    """Return the recovery memory of a store; private if it has no *directory*."""
    size = recovery_bytes(store.shared.words[SharedHeader.BYTES])
    if directory is None:
        return allocate_private(size)
    path = directory / f"recovery-{store.shared.host:016x}"
    try:
        if not path.exists():
            _create(path, size)
        memory = map_existing(path)
        if len(memory) >= recovery_bytes(0):
            return memory
        problem: object = "the file is truncated"
    except (OSError, ValueError) as error:
        problem = error
    _log.warning(
        "Cannot share the invalidation outbox %s: %s. Undelivered invalidations will "
        "be lost if this process is killed. Free %d bytes there, or set arena_dir.",
        path,
        problem,
        size,
    )
    return allocate_private(size)


def _create(path: Path, size: int) -> None:
    """Create the file atomically, and remove those of earlier stores."""
    for other in path.parent.glob("recovery-*"):
        if other.stem != path.name:
            other.unlink(missing_ok=True)
    create_once(path, size)
