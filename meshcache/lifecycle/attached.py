"""The interfaces through which a node sees its caches and its runner."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import TYPE_CHECKING, Any, Protocol

from meshcache.clock import NEVER
from meshcache.lifecycle.maintenance import Maintenance
from meshcache.runtime.metrics.counters import ReadCounters
from meshcache.store.near import NearEntry

if TYPE_CHECKING:
    from meshcache.runtime.runtime import Runtime


class Attached(Protocol):
    """A cache that is rebound whenever its node restarts."""

    @property
    def name(self) -> str:
        """The cache's name."""

    @property
    def counters(self) -> ReadCounters:
        """The cache's counters."""

    @property
    def entries(self) -> dict[Hashable, NearEntry]:
        """The cache's near entries."""

    def rebind(self, runtime: Runtime | None) -> None:
        """Use *runtime* from now on; with None, look it up on next use."""


class Monitor(Protocol):
    """Compares the memoized functions of a running node with other workers'."""

    def poll(self, regions: Sequence[Attached]) -> None:
        """Start the comparisons that are due, without blocking."""

    def has_work(self) -> bool:
        """Return whether the next `poll` has something to do."""

    def finish(self) -> None:
        """Do what must not be left undone when the node stops."""

    def describe(self) -> dict[str, list[str]]:
        """Return the names that differ from another worker's, by function."""

    def list_models(self) -> dict[str, list[str]]:
        """Return the models that `depends_on` lists, by function."""


class Runner(Protocol):
    """Owns the threads and sockets behind a runtime, from start to shutdown."""

    runtime: Runtime
    maintenance: Maintenance
    """Its tasks run only if the runner has sockets."""
    has_sockets: bool
    leave_timeout: float = NEVER

    def begin_serving(self) -> None:
        """Take keys, now that the process is known to serve."""
        return

    @property
    def may_be_apart(self) -> bool:
        """Whether this host is alone, perhaps only because DNS is behind."""
        return False

    def stats(self) -> dict[str, Any]:
        """Return the runtime's counters, and those of the transport."""

    def stop(self, timeout: float) -> bool:
        """End the threads and leave the store; return False on timeout."""

    def abandon_after_fork(self) -> None:
        """Close inherited sockets in a forked child."""
