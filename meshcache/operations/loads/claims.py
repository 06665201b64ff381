"""Find and release the leases of a call that an exception has ended.

The exception can arrive just as a lease is returned, before any variable has it
(`meshcache.interrupts`). So a call records each request for a lease before making it.
Releasing a lease that has ended does nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeVar, final

from meshcache.engine.ops import EndLoad
from meshcache.hashing import key_hash
from meshcache.operations.steps import SendRequests, Steps
from meshcache.runtime.runtime import Runtime
from meshcache.store.remote_leases import list_own_leases
from meshcache.transport.streams import PeerRequest
from meshcache.wire.messages import LoadLease
from meshcache.wire.requests import (
    LEASED,
    LEASING_KINDS,
    LOAD,
    decode_lease,
    decode_want,
)

Result = TypeVar("Result")


@final
class LeaseClaims:
    """The leases that one call may hold.

    Attributes:
        local: the key, hash and end of each that it has asked this host's store for.
        ended: those that it has ended with an outcome, which may still be on its way.
        silent: the stores that have not taken a result in time. The call leaves their
            other leases to the engine, so that a batch waits only once.
        has_waited: whether it has waited for another caller or another host.
        is_late: whether it has waited in vain for a load during which tags were
            invalidated. It then waits for no other load that began before its call.
    """

    __slots__ = ("_requests", "ended", "has_waited", "is_late", "local", "silent")

    def __init__(self) -> None:
        self.local: list[tuple[bytes, int, float]] = []
        self.ended: list[LoadLease | None] = []
        self.silent: tuple[int, ...] = ()
        self.has_waited = self.is_late = False
        self._requests: list[PeerRequest] = []

    def watch(self, steps: Steps[Result]) -> Steps[Result]:
        """Run *steps*, and record their requests to other hosts."""
        answer = None
        try:
            while True:
                if type(step := steps.send(answer)) is SendRequests:
                    self._requests += step.parts
                answer = yield step
        except StopIteration as done:
            result: Result = done.value
            return result

    def has_met_remote_load(self) -> bool:
        """Return whether its last request was one that waits for a load."""
        return bool(self._requests) and self._requests[-1].kind == LOAD

    def release(self, runtime: Runtime) -> None:
        """Pass each lease on to a waiter, and cancel the unanswered requests."""
        runtime.connections.stop_waiting(self._requests)
        ended = set(self.ended)
        for load in self._list_granted(runtime):
            if load.lease not in ended:
                runtime.end_load(load, None)
        self.clear()

    def clear(self) -> None:
        """Forget the leases, because all have ended."""
        self.local, self.ended, self._requests = [], [], []

    def _list_granted(self, runtime: Runtime) -> Iterator[EndLoad]:
        for key, hashed, until in self.local:
            for own in list_own_leases(runtime.store, hashed, until):
                yield EndLoad(runtime.store.shared.host, own, key, hashed)
        for part in self._requests:
            items = (
                part.reply if part.kind in LEASING_KINDS and part.is_answered else ()
            )
            for want, item in zip(part.strings[1:], items or (), strict=False):
                if item[0] == LEASED and (lease := decode_lease(item[1])):
                    _, key = decode_want(want)
                    yield EndLoad(item[2], lease, key, key_hash(key))
