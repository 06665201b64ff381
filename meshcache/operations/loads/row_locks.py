"""Tell a caller that holds row locks whether the load that it waits for may need them.

That load would wait for the caller's commit, and the caller for the load. So a load
leaves a mark in the cache before a statement that can wait for rows. A waiter with
locks looks for it every second, and runs the loader itself once it is there.

A load can also be held up in ways that leave no mark: behind a migration that waits for
the caller, for a connection of its pool, or in another caller's load. So that wait has
a limit of its own.
"""

from __future__ import annotations

from typing import Final
from weakref import WeakKeyDictionary

from xxhash import xxh3_64_hexdigest

from meshcache.clock import NEVER, monotonic
from meshcache.operations.region import Region, open_internal_region
from meshcache.operations.remote.reads import read_one
from meshcache.operations.shielding import detach
from meshcache.operations.steps import Steps
from meshcache.operations.writes import write
from meshcache.runtime.loading.chain import iter_loads
from meshcache.runtime.runtime import Runtime
from meshcache.wire.messages import Change, Verb

CHECK_INTERVAL: Final = 1.0
"""Seconds between a waiter's looks for the mark."""
MAX_WAIT_WITH_LOCKS: Final = 10.0
"""Well below the default `load_timeout`, and the timeouts of connection pools."""
MARK_MS: Final = 600_000
RENEWAL_INTERVAL: Final = 60.0
"""Seconds after which a process leaves a mark again, in case it was lost."""

_marked_at: Final[WeakKeyDictionary[Region, float]] = WeakKeyDictionary()


def _locate_mark(region: Region) -> tuple[Region, bytes, int]:
    marks = open_internal_region(lambda: region.node)
    name = f"locks:{xxh3_64_hexdigest(region.name.encode(errors='surrogatepass'))}"
    return marks, *marks.locate_key(None, name)


def report_row_locks() -> None:
    """Leave a mark for each load around the caller, without waiting."""
    now = monotonic()
    for load in iter_loads():
        region = load.region
        if not isinstance(region, Region) or (runtime := region.runtime) is None:
            continue
        if now >= _marked_at.get(region, -NEVER) + RENEWAL_INTERVAL:
            _marked_at[region] = now
            marks, key, _ = _locate_mark(region)
            steps = write(marks, runtime, Verb.SET, [Change(key, b"1", MARK_MS)])
            detach(marks, runtime, steps, None, ())


def may_need_row_locks(region: Region, runtime: Runtime) -> Steps[bool]:
    """Return False if it is known that no recent load of *region* has locked rows."""
    _, key, hashed = _locate_mark(region)
    found = yield from read_one(runtime, key, hashed, ask_owner=True, waits=False)
    return found is not None
