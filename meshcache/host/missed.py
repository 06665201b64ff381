"""Keep a lingering store from serving what a disabled process has invalidated.

With `MESHCACHE_DISABLE`, a process opens no store. So each of its writes leaves a
*mark* in the store's folder: the time, in a slot of a sparse file that a hash of the
cache's name chooses. The next process that finds the store unused removes the earlier
entries of those caches. It also removes those with tags, which may be built on them.
A write to the database costs only the results that depend on tables.

Each session has a mark of its own, in the second half of the file, so that a command
beside a live site does not log all users out. Two marks that share a slot cost entries,
and never give an old value.
"""

from __future__ import annotations

import os
from array import array
from collections.abc import Iterable
from contextlib import suppress
from mmap import mmap
from pathlib import Path
from typing import Final, cast

from xxhash import xxh3_64_intdigest

from meshcache.clock import monotonic, time_ns, version_at
from meshcache.codec.envelope import EVERY_TABLE, tags_of
from meshcache.config.runtime_dir import is_secure
from meshcache.hashing import PARTITIONS, key_hash, list_caches, strip_variant
from meshcache.logs import Logger
from meshcache.store.accounts import is_session
from meshcache.store.entries import Entries
from meshcache.store.layout import LAYOUT, RELEASED_LAYOUTS
from meshcache.store.partitions import pack
from meshcache.store.store import Store

MARKS_FILE: Final = "missed"
MASTERS_FILE: Final = "root-master"
"""Has the marks of root's processes; see `masters`."""
TAGS_MARK: Final = b"tags"
TABLES_MARK: Final = b"tables"

_SESSION_MARK: Final = b"session "
_SLOTS: Final = 65_536
"""In each half of the file."""
_SLOT_BYTES: Final = 8
_MARGIN_NS: Final = 60 * 10**9
"""A mark also covers somewhat later versions, since those can be ahead of the clock."""
_STEP_BYTES: Final = 1 << 20

_log = Logger("meshcache.store", defer=True)


def mark_key(key: bytes) -> bytes:
    """Return the mark for a write of a full key."""
    if is_session(key):
        return _SESSION_MARK + strip_variant(key)
    return b"key " + list_caches(key)[0]


def mark_cache(name: str) -> bytes:
    """Return the mark for all entries of a cache, or of a memoized function."""
    return b"cache " + name.encode(errors="surrogatepass")


def _find_slot(mark: bytes) -> int:
    first = _SLOTS if mark.startswith(_SESSION_MARK) else 0
    return first + xxh3_64_intdigest(mark) % _SLOTS


_TABLES_SLOT: Final = _find_slot(TABLES_MARK)


def put_marks(fd: int, marks: Iterable[bytes]) -> None:
    """Write *marks* to an open file of marks."""
    marks = {*marks}
    slots = set(map(_find_slot, marks))
    if _TABLES_SLOT in map(_find_slot, marks - {TABLES_MARK}):
        slots.add(_find_slot(TAGS_MARK))
    version = array("Q", [version_at(time_ns() + _MARGIN_NS)])
    for slot in slots:
        os.pwrite(fd, version, _SLOT_BYTES * slot)


def write_marks(path: Path, marks: Iterable[bytes]) -> None:
    """Mark the store at *path*, which lacks the layout number, if there is one.

    Raises:
        OSError: the store exists, and cannot be marked.
    """
    marks = {*marks}
    for layout in (LAYOUT, *RELEASED_LAYOUTS):
        folder = path.with_name(f"{path.name}.{layout}")
        if not is_secure(folder):
            continue
        with suppress(FileNotFoundError):  # The store has just been removed.
            fd = os.open(folder / MARKS_FILE, os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                put_marks(fd, marks)
            finally:
                os.close(fd)


def apply_marks(store: Store, folder: Path) -> None:
    """Remove the marked entries from a store that no other process uses."""
    with suppress(FileNotFoundError):
        _apply_file(store, folder / MARKS_FILE, "a process with MESHCACHE_DISABLE")
        (folder / MARKS_FILE).unlink()
    with suppress(FileNotFoundError):
        _apply_file(store, folder / MASTERS_FILE, "a process that runs as root")
        os.truncate(folder / MASTERS_FILE, 0)


def _apply_file(store: Store, path: Path, writer: str) -> None:
    if not (data := path.read_bytes()):
        return
    size = 2 * _SLOTS * _SLOT_BYTES
    versions = array("Q", data[:size].ljust(size, b"\0"))
    if removed := _remove_marked(store, versions):
        _log.warning(
            "Removed %d entries of the store %s, because %s has written to their "
            "caches, tags or tables.",
            removed,
            path.parent,
            writer,
        )


def _remove_marked(store: Store, versions: array[int]) -> int:
    memories = (cast("mmap", header.obj) for header in store.headers)
    segments = [Entries(store.shared, memory) for memory in memories]
    partitions = pack(range(PARTITIONS))
    for_tags = max(versions[:_TABLES_SLOT] + versions[_TABLES_SLOT + 1 :])
    for_tables = max(versions)
    cursor = removed = 0
    while True:
        cursor, entries = store.walk(cursor, partitions, monotonic(), _STEP_BYTES)
        for key, value, version, _ in entries:
            marked = _find_latest(key, versions)
            if tags := tags_of(value):
                marked = max(marked, for_tables if EVERY_TABLE in tags else for_tags)
            if version <= marked:
                hashed = key_hash(key)
                segments[hashed >> store.shift].remove(key, hashed)
                removed += 1
        if not cursor:
            return removed


def _find_latest(key: bytes, versions: array[int]) -> int:
    marks = mark_key(key), *(b"cache " + name for name in list_caches(key))
    return max(versions[_find_slot(mark)] for mark in marks)
