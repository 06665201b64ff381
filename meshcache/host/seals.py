"""The seal, which says that a store on disk is whole and can outlast a reboot.

After a power cut, a store's pages are of different ages, and some may have a deleted
value. So the last process of a lone host flushes the files and then writes a seal.
The next process removes the seal durably before it changes anything.

The seal takes the place of the coherence file, which every release replaces when it
opens an unused store. A release that knows no seals therefore breaks them too.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from struct import Struct
from typing import Final, NamedTuple

from xxhash import xxh3_64

from meshcache.clock import monotonic, read_wall_time
from meshcache.config.system import fcntl
from meshcache.store.layout import PAGE, SEGMENTS_MAX

COHERENCE_FILE: Final = "coherence"

_FORMAT: Final = Struct("=ddQ")


class Seal(NamedTuple):
    """Both clocks when a store was sealed, and a digest of them and of its tables."""

    wall_time: float
    monotonic_time: float
    digest: int


def list_segment_files(folder: Path) -> list[Path]:
    """Return the segment files that a store has."""
    return [*filter(Path.exists, (folder / str(n) for n in range(SEGMENTS_MAX)))]


def write_seal(folder: Path) -> None:
    """Flush an unused store and seal it. The caller holds its gate."""
    path = folder / COHERENCE_FILE
    path.unlink(missing_ok=True)  # On a full disk, this makes room for the seal.
    for each in (*list_segment_files(folder), folder / "shared", folder):
        _flush(each)
    times = read_wall_time(), monotonic()
    path.touch(0o600)
    path.write_bytes(_FORMAT.pack(*times, _digest(folder, *times)))
    for each in (path, folder):
        _flush(each)


def has_seal(folder: Path) -> bool:
    """Return whether a store has a seal, which may yet prove invalid."""
    try:
        return (folder / COHERENCE_FILE).stat().st_size == _FORMAT.size
    except OSError:
        return False


def break_seal(folder: Path) -> Seal | None:
    """Remove a store's seal durably, and return it. The caller holds the gate."""
    if not has_seal(folder):
        return None
    path = folder / COHERENCE_FILE
    seal = Seal(*_FORMAT.unpack(path.read_bytes()))
    path.unlink()
    _flush(folder)
    return seal


def is_unchanged(folder: Path, seal: Seal) -> bool:
    """Return whether a store is as it was when it got *seal*."""
    return seal.digest == _digest(folder, seal.wall_time, seal.monotonic_time)


def _digest(folder: Path, wall_time: float, monotonic_time: float) -> int:
    """Hash the parts that every write changes. Records have their own checksums."""
    digest = xxh3_64(_FORMAT.pack(wall_time, monotonic_time, 0))
    digest.update((folder / "shared").read_bytes())
    for path in list_segment_files(folder):
        with path.open("rb") as file:
            digest.update(b"%d %b" % (path.stat().st_size, file.read(PAGE)))
    return digest.intdigest()


def _flush(path: Path) -> None:
    fd = os.open(path, os.O_RDONLY)
    try:
        os.fsync(fd)
        if sys.platform == "darwin":  # Its fsync stops at the drive's cache.
            fcntl.fcntl(fd, fcntl.F_FULLFSYNC)
    finally:
        os.close(fd)
