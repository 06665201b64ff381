"""Deliver outcomes and state changes from the I/O thread to waiting callers.

A thread blocks on a lock, a greenlet polls one, and a task awaits a future. All futures
of one loop that complete in one turn share a single `call_soon_threadsafe`.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, TypeAlias, final

from meshcache.clock import monotonic
from meshcache.engine.ops import Closed, Outcome
from meshcache.logs import Logger
from meshcache.threads import (
    SafeCondition,
    allocate_lock,
    await_lock,
    is_patched,
)

if TYPE_CHECKING:
    import asyncio


_log = Logger("meshcache.runtime", defer=True)


@final
class SyncTicket:
    """The outcome for one waiting thread, or for a greenlet if *green*."""

    __slots__ = ("_green", "_lock", "_outcome")

    def __init__(self, *, green: bool = False) -> None:
        self._green = green
        self._outcome: Outcome = Closed()
        self._lock = allocate_lock()
        self._lock.acquire()

    def resolve(self, outcome: Outcome) -> None:
        """Deliver *outcome*. Called once, by the I/O thread."""
        self._outcome = outcome
        self._lock.release()

    def wait(self, timeout: float) -> Outcome:
        """Wait for the outcome; return `Closed` after *timeout* seconds.

        The engine completes every operation, so a timeout means a dead I/O thread.
        """
        if self._green:
            await_lock(self._lock, timeout)
        else:
            self._lock.acquire(timeout=timeout)
        return self._outcome


@final
class AsyncTicket:
    """One outcome for one waiting task."""

    __slots__ = ("future", "loop", "outcome")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self.future: asyncio.Future[Outcome] = loop.create_future()
        self.outcome: Outcome = Closed()

    def settle(self) -> None:
        """Resolve the future. Runs on the loop's thread."""
        if not self.future.done():
            self.future.set_result(self.outcome)


Ticket: TypeAlias = SyncTicket | AsyncTicket


@final
class Wakeups:
    """Completed tickets, batched into one wake-up per loop. Confined to one thread."""

    __slots__ = ("_by_loop",)

    def __init__(self) -> None:
        self._by_loop: dict[asyncio.AbstractEventLoop, list[AsyncTicket]] = {}

    def add(self, ticket: AsyncTicket, outcome: Outcome) -> None:
        """Resolve *ticket* at the next `flush`."""
        ticket.outcome = outcome
        self._by_loop.setdefault(ticket.loop, []).append(ticket)

    def flush(self) -> list[AsyncTicket]:
        """Wake each loop that has outcomes; return the tickets of closed loops."""
        gone: list[AsyncTicket] = []
        if self._by_loop:
            by_loop, self._by_loop = self._by_loop, {}
            for loop, tickets in by_loop.items():
                try:
                    loop.call_soon_threadsafe(_settle, tickets)
                except RuntimeError:
                    _log.debug(
                        "an event loop was closed while %d of its requests were "
                        "pending",
                        len(tickets),
                    )
                    gone += tickets
        return gone


def _settle(tickets: list[AsyncTicket]) -> None:
    for ticket in tickets:
        ticket.settle()


# --- Wait for state changes on the I/O thread, from threads or greenlets ------------

POLL_INTERVAL: Final = 0.002
"""Seconds between the checks of a greenlet, which other threads cannot wake."""


@final
class ChangeNotifier:
    """A condition variable that also works for greenlets. Thread-safe."""

    __slots__ = ("_changed",)

    def __init__(self) -> None:
        self._changed = None if is_patched("threading") else SafeCondition()

    def notify_all(self) -> None:
        """Wake all waiters."""
        if self._changed is not None:
            with self._changed:
                self._changed.notify_all()

    def wait(self, timeout: float) -> None:
        """Wait for the next notification."""
        if self._changed is None:
            time.sleep(min(timeout, POLL_INTERVAL))
            return
        with self._changed:
            self._changed.wait(timeout)

    def wait_for(self, holds: Callable[[], bool], timeout: float) -> bool:
        """Wait until a condition is true; return False after *timeout* seconds."""
        if self._changed is not None:
            with self._changed:
                return self._changed.wait_for(holds, timeout)
        end = monotonic() + timeout
        while not holds():
            if monotonic() > end:
                return False
            time.sleep(POLL_INTERVAL)
        return True
