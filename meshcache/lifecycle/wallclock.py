"""Keep a host's versions in step with time when a machine's date is wrong.

Versions never go back. So once a host has had a date in the future, or has received
versions from a host that had one, its versions stay ahead of its clock. They would then
only count writes, whereas merges compare them with the times of failures. Such a host
therefore keeps the later date, and advances it at the pace of the monotonic clock.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, final

from meshcache.clock import monotonic, time_ns, time_of, version_at
from meshcache.store.store import LockUnavailable, Store

MAX_LEAD_NS: Final = 60 * 10**9
"""A clock that is less than this behind the versions is left to catch up."""

MIN_STEP_NS: Final = 10**8
"""A smaller change of the offset may be a pause between reading the two clocks."""


@final
class WallClock:
    """The wall time of one node's engine.

    Attributes:
        offset_ns: that time minus the monotonic time.
    """

    def __init__(self) -> None:
        self.offset_ns = time_ns() - int(monotonic() * 1e9)

    def has_stepped(self) -> bool:
        """Return whether the machine's clock differs from this one."""
        offset_ns = time_ns() - int(monotonic() * 1e9)
        return abs(offset_ns - self.offset_ns) >= MIN_STEP_NS

    def update(self, store: Store) -> bool:
        """Follow the machine's clock or the store; return whether the offset moved."""
        wall_ns = time_ns()
        newest_ns = time_of(store.new_version(wall_ns))
        now_ns = int(monotonic() * 1e9)
        offset_ns = wall_ns - now_ns
        if newest_ns > wall_ns + MAX_LEAD_NS:
            offset_ns = max(self.offset_ns, newest_ns - now_ns)
            version = version_at(now_ns + offset_ns)
            steps = store.with_shared_lock(
                lambda: store.shared.advance_versions(version)
            )
            with suppress(LockUnavailable):
                next(steps, None)  # If the lock is taken, the next update will do.
        if abs(offset_ns - self.offset_ns) < MIN_STEP_NS:
            return False
        self.offset_ns = offset_ns
        return True
