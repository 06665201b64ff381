"""Marks in meshcache, through which the stages and the plain backends see each other.

The plain backends know no Redis. So a process with a plain backend leaves the mark
`ALONE`, and looks for the mark `STAGE`, which the stages keep while Redis answers. It
does so in the background, until the mark's host has answered.
"""

from __future__ import annotations

import logging
from typing import Final

from meshcache.logs import Logger
from meshcache.operations.entry import find_stored
from meshcache.operations.reads import read
from meshcache.operations.region import Region, open_internal_region
from meshcache.operations.steps import run
from meshcache.operations.writes import write, write_one
from meshcache.results import Unreached
from meshcache.runtime.runtime import Runtime
from meshcache.wire.fields import NO_EXPIRY
from meshcache.wire.messages import Change, Verb, When

STAGE: Final = "stage"
ALONE: Final = "alone"
MARK_SECONDS: Final = 20
_MARK_MS: Final = 1000 * MARK_SECONDS  # Of `STAGE`. `ALONE` lasts until a sync.

migrating: Final[set[str]] = set()
"""The names of the caches that are in a stage in this process."""

_log = Logger("meshcache.migration")


def _open_marks(region: Region) -> Region:
    # While the default node stops, asking for it would create another one.
    return open_internal_region(lambda: region.node)


def write_mark(region: Region, runtime: Runtime, kind: str, text: str = "") -> None:
    """Set a mark of a cache, or remove it if *text* is empty."""
    marks = _open_marks(region)
    key, _ = marks.locate_key(runtime, f"{kind}:{region.name}")
    item = Change(key, text.encode(), _MARK_MS if kind == STAGE else NO_EXPIRY)
    run(runtime, write_one(marks, runtime, Verb.SET if text else Verb.DELETE, item))


def read_mark(region: Region, runtime: Runtime, kind: str) -> str:
    """Return the text of a mark, which is empty if there is none."""
    marks = _open_marks(region)
    mark = run(runtime, read(marks, runtime, f"{kind}:{region.name}"))
    return "" if mark is None else str(mark.value.decode(errors="replace"))


def check_stage(region: Region, runtime: Runtime) -> None:
    """Mark a cache that this process has in no stage; log an error if Redis answers."""
    if region.name in migrating:
        return
    marks, stage_key = _open_marks(region), f"{STAGE}:{region.name}"
    key, _ = marks.locate_key(runtime, f"{ALONE}:{region.name}")
    # A plain set that fails would delete the mark of an earlier process.
    item = Change(key, b"yes", NO_EXPIRY, when=When.NOTHING)
    if isinstance(run(runtime, write(marks, runtime, Verb.SET, [item]))[0], Unreached):
        region.check = check_stage
    # Unlike `read`, this does not warn if a new worker has yet to meet the mark's host.
    elif stage := run(runtime, find_stored(runtime, marks.name, stage_key)):
        _log.log(
            logging.ERROR,
            "cache %r uses meshcache alone, but other processes were in %.20r just "
            "now. So mesh-first was skipped, and Redis misses the writes and locks of "
            "this process. Finish the deploy quickly, or roll it back and go through "
            "redis-first, meshcache_sync and mesh-first",
            region.name,
            stage.value.decode(errors="replace"),
        )
