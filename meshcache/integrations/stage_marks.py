"""Notice a site that goes to meshcache alone while Redis still answers some processes.

The plain backends know no Redis. So the stages in which Redis answers keep a mark in
meshcache, and a process with a plain backend looks for it once, in the background.
"""

from __future__ import annotations

import logging
from typing import Final

from meshcache.logs import Logger
from meshcache.operations.reads import read
from meshcache.operations.region import Region, open_internal_region
from meshcache.operations.steps import run
from meshcache.operations.writes import write_one
from meshcache.runtime.runtime import Runtime
from meshcache.wire.messages import Item, Verb

__all__: list[str] = []

MARK_SECONDS: Final = 20

migrating: Final[set[str]] = set()
"""The names of the caches that are in a stage in this process."""

_log = Logger("meshcache.migration")


def mark_stage(region: Region, runtime: Runtime, stage: str) -> None:
    """Record for `MARK_SECONDS` that Redis answers for a cache."""
    marks = open_internal_region(region.node)
    key, _ = marks.locate_key(runtime, f"stage:{region.name}")
    item = Item(key, stage.encode(), 1000 * MARK_SECONDS)
    run(runtime, write_one(marks, runtime, Verb.SET, item))


def remove_mark(region: Region, runtime: Runtime) -> None:
    """Record that Redis no longer answers for a cache."""
    marks = open_internal_region(region.node)
    key, _ = marks.locate_key(runtime, f"stage:{region.name}")
    run(runtime, write_one(marks, runtime, Verb.DELETE, Item(key, b"", 0)))


def check_stage(region: Region, runtime: Runtime) -> None:
    """Log an error if Redis answers for a cache that this process has in no stage."""
    if region.name in migrating:
        return
    mark = run(
        runtime,
        read(open_internal_region(region.node), runtime, f"stage:{region.name}"),
    )
    if mark is not None:
        _log.log(
            logging.ERROR,
            "cache %r uses meshcache alone, but other processes were in %.20r just "
            "now. So mesh-first was skipped, and Redis misses the writes and locks of "
            "this process. Finish the deploy quickly, or roll it back and go through "
            "redis-first, meshcache_sync and mesh-first",
            region.name,
            mark.value.decode(errors="replace"),
        )
