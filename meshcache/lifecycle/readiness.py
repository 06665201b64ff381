"""Readiness for traffic, and whether a host's data is in place.

*Settled* is the live state, and is false whenever partitions move or hosts merge.
*Ready* means that the host has had its partitions once. A probe reaches any worker of a
pod, including one that has just started, so readiness is recorded in the host store.
"""

from __future__ import annotations

from typing import final

from meshcache.config.timers import READINESS_TIMEOUT
from meshcache.model import State
from meshcache.runtime.runtime import Runtime


@final
class Readiness:
    """The readiness of one node, from its start until it stops. Thread-safe."""

    def __init__(self) -> None:
        self._ready = False
        self._draining = False

    def check(self, runtime: Runtime, *, may_be_apart: bool = False) -> bool:
        """Return whether the node should receive traffic.

        A host *may be apart* if it is alone, and DNS may be hiding others from it.
        """
        if self._ready or self._draining:
            return not self._draining
        shared = runtime.store.shared
        if shared.is_ready:
            runtime.changes.wait_for(lambda: has_joined(runtime), READINESS_TIMEOUT)
        elif not may_be_apart and has_joined(runtime) and runtime.complete:
            shared.mark_opened(ready=True)
        else:
            return False
        self._ready = True
        return not self._draining

    def mark_draining(self) -> None:
        """Report the node as not ready from now on."""
        self._draining = True


def is_settled(runtime: Runtime) -> bool:
    """Return whether no partition is moving or merging, and backups are complete."""
    return has_joined(runtime) and runtime.is_protected


def has_joined(runtime: Runtime, peers: int = 0) -> bool:
    """Return whether the node has met its siblings and at least *peers* members.

    Its partition table must include every member that it knows.
    """
    siblings, members = runtime.siblings, runtime.members()
    if siblings is None:
        return False
    alive = {m.address for m in members if m.state is State.ALIVE}
    # A node stays in the directory for a moment after it has left.
    gone = {m.address for m in members if m.state >= State.DEAD}
    owners = {m.node_id for m in members if m.routable}
    return (
        siblings - gone <= alive
        and runtime.settled
        and len(alive) > peers
        and owners == {m.node_id for m in runtime.table.members}
    )
