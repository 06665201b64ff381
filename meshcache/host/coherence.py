"""Create and map the coherence file, and decide how much memory copies may take."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from mmap import mmap
from pathlib import Path
from typing import Final

from meshcache.host.files import create, map_existing
from meshcache.host.memory import allocate_private, make_reserver, read_free_bytes
from meshcache.host.seals import COHERENCE_FILE
from meshcache.logs import Logger
from meshcache.store.coherence.copies import SCORES_BYTES, CopyScores, CopySpace
from meshcache.store.coherence.tables import COPIES_AT, CoherenceTables
from meshcache.store.layout import PAGE

COPY_BYTES: Final = 32_000_000
"""The default of the setting `copy_bytes`."""
MIN_SHARED_BYTES: Final = 1 << 20
"""With less shared memory than this to spare, each process keeps its own copies."""
MAX_PRIVATE_BYTES: Final = 16_000_000

_log = Logger("meshcache.store", defer=True)


def create_coherence(directory: Path, copy_bytes: int, store_bytes: int) -> None:
    """Create an empty file, with as much for copies as a full store leaves free."""
    path = directory / COHERENCE_FILE
    path.unlink(missing_ok=True)
    used = sum(512 * file.stat().st_blocks for file in directory.iterdir())
    spare = read_free_bytes(directory) - max(store_bytes - used, 0) - COPIES_AT
    size = min(copy_bytes, spare)
    if size < min(copy_bytes, MIN_SHARED_BYTES):
        size = 0
    create(path, COPIES_AT + size, PAGE).close()


def open_coherence(
    directory: Path | None,
    segments: int,
    copy_bytes: int,
    count_unreserved: Callable[[], int],
) -> tuple[CoherenceTables, CopySpace]:
    """Map the coherence file of the store in *directory*; None for a private store.

    *count_unreserved* returns the bytes by which the store may still grow.
    """
    if directory is None:
        tables = CoherenceTables(allocate_private(COPIES_AT), segments)
        return tables, _allocate_private_space(copy_bytes)
    path = directory / COHERENCE_FILE
    memory = map_existing(path)
    if len(memory) < COPIES_AT:
        raise ValueError("the store is damaged; stop its processes to replace it")

    def reserve(start: int, end: int) -> bool:
        return make_reserver(memory, path)(start, end)

    def reserve_tables(start: int, end: int) -> bool:
        if not (is_reserved := reserve(start, end)):
            _log.warning(
                "no memory is left in %s for the tables of copies, so every read of "
                "another host's key asks that host; free %d bytes there",
                directory,
                end - start,
            )
        return is_reserved

    def reserve_spare(start: int, end: int) -> bool:
        spare = read_free_bytes(directory) - count_unreserved()
        return end - start <= spare and reserve(start, end)

    tables = CoherenceTables(memory, segments, reserve_tables)
    if len(memory) == COPIES_AT:
        return tables, _allocate_private_space(min(copy_bytes, MAX_PRIVATE_BYTES))
    return tables, CopySpace(
        memory,
        COPIES_AT,
        tables.header,
        reserve_spare,
        CopyScores(partial(_map_scores, directory)),
    )


def _allocate_private_space(size: int) -> CopySpace:
    memory: mmap = allocate_private(PAGE + size)
    header = memoryview(memory)[:PAGE].cast("Q")
    return CopySpace(
        memory,
        PAGE,
        header,
        lambda _start, _end: True,
        CopyScores(partial(_map_scores, None)),
    )


def _map_scores(directory: Path | None) -> memoryview[int]:
    """Map the host's table of scores, or else return a private one."""
    if directory is not None:
        with suppress(OSError, ValueError), (directory / "scores").open("ab+") as file:
            if os.fstat(file.fileno()).st_size < SCORES_BYTES:
                file.write(bytes(SCORES_BYTES))  # This reserves the memory.
                file.flush()
            return memoryview(mmap(file.fileno(), SCORES_BYTES)).cast("I")
    return memoryview(bytearray(SCORES_BYTES)).cast("I")
