"""Wake tasks that wait for a load in any process of this host.

Each event loop has a UDP port, to which the process that ends a lease sends a datagram.
The loop also polls, because datagrams can be lost and a lease records few ports.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple, final
from weakref import WeakKeyDictionary, finalize

from meshcache.clock import monotonic
from meshcache.host.wakeups import Port
from meshcache.store.store import Store
from meshcache.wire.messages import LoadLease

if TYPE_CHECKING:
    import asyncio


POLL_INTERVAL: Final = 0.02
"""Seconds between the checks of a loop that was not woken."""


class _Waiting(NamedTuple):
    store: Store
    lease: LoadLease
    hashed: int
    until: float


@final
class _Loop:
    """The waiting tasks of one event loop. Confined to its thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._waiting: dict[asyncio.Future[None], _Waiting] = {}
        self._polling = False  # Not the handle: it would keep the loop alive.
        self.port: Port | None = None
        with suppress(OSError, NotImplementedError):
            port = Port()
            try:
                loop.add_reader(port.socket, self._woken)
            except BaseException:
                port.close()
                raise
            self.port = port

    def _woken(self) -> None:
        if self.port is not None:
            self.port.drain()
        self._resume_tasks()

    def _resume_tasks(self) -> None:
        """Resume the tasks whose lease has ended or whose timeout has passed."""
        now = monotonic()
        for future, (store, lease, hashed, until) in list(self._waiting.items()):
            if store.has_load_ended(lease, hashed) or now >= until:
                del self._waiting[future]
                if not future.done():
                    future.set_result(None)

    def _schedule_poll(self, loop: asyncio.AbstractEventLoop) -> None:
        self._resume_tasks()
        self._polling = bool(self._waiting)
        if self._polling:
            loop.call_later(POLL_INTERVAL, self._schedule_poll, loop)

    def close(self, loop: asyncio.AbstractEventLoop) -> None:
        """Resume all waiting tasks, and close the port."""
        for future in list(self._waiting):
            if not future.done():
                future.set_result(None)
        if self.port is not None:
            if not loop.is_closed():
                loop.remove_reader(self.port.socket)
            self.port.close()

    async def wait(self, loop: asyncio.AbstractEventLoop, waiting: _Waiting) -> None:
        """Wait until a lease has ended."""
        future = loop.create_future()
        self._waiting[future] = waiting
        if not self._polling:
            self._polling = True
            loop.call_later(POLL_INTERVAL, self._schedule_poll, loop)
        try:
            await future
        finally:
            self._waiting.pop(future, None)


@final
class Waiters:
    """The event loops of this process that have waited for a load. Thread-safe."""

    __slots__ = ("_loops",)

    def __init__(self) -> None:
        self._loops: WeakKeyDictionary[asyncio.AbstractEventLoop, _Loop] = (
            WeakKeyDictionary()
        )

    def close(self) -> None:
        """Close all ports."""
        for loop, mine in list(self._loops.items()):
            try:
                loop.call_soon_threadsafe(mine.close, loop)
            except RuntimeError:  # The loop is closed, so it has no waiters.
                mine.close(loop)

    async def wait(
        self, store: Store, lease: LoadLease, hashed: int, port: int, seconds: float
    ) -> int:
        """Wait until another caller's lease ends; return the running loop's port.

        Return at once if that is not *port*, so that the caller can register it.
        """
        import asyncio  # noqa: PLC0415 - only tasks need it

        loop = asyncio.get_running_loop()
        mine = self._loops.get(loop)
        if mine is None:
            mine = self._loops[loop] = _Loop(loop)
            if mine.port is not None:
                finalize(loop, mine.port.close).atexit = False
        known = 0 if mine.port is None else mine.port.number
        if known == port:
            until = monotonic() + seconds
            await mine.wait(loop, _Waiting(store, lease, hashed, until))
        return known
