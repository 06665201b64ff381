"""The interface through which a node sees its caches."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import TYPE_CHECKING, Protocol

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

    def has_retries(self) -> bool:
        """Return whether the next `poll` has something to try again."""

    def describe(self) -> dict[str, list[str]]:
        """Return the names that differ from another worker's, by function."""
