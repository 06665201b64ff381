"""A poll over ZeroMQ sockets whose cost does not grow with the silent ones.

`zmq_poll` asks every socket for its events before and after it sleeps, with system
calls for each. A socket's descriptor signals every change, except those that a use of
the socket has consumed. So it is enough to ask those that have signalled or were used.
"""

from __future__ import annotations

from typing import Any, Final, final

import zmq

from meshcache.clock import SYSTEM_CLOCK
from meshcache.threads import new_poller

MAX_WAIT: Final = 60.0

_EVENTS, _FD, _IN = int(zmq.EVENTS), int(zmq.FD), int(zmq.POLLIN)
_monotonic: Final = SYSTEM_CLOCK[0]  # A test may have frozen the other.
_get_option: Final = zmq.backend.Socket.get


@final
class Poller:
    """Watches sockets and plain descriptors. Confined to the I/O thread.

    Attributes:
        used: the sockets to ask at the next poll. Those that a poll has returned are in
            it. Add any other after sending, receiving or binding on it.
    """

    def __init__(self) -> None:
        self._system = new_poller()
        self._units_per_second = 1 if hasattr(self._system, "close") else 1000
        self._by_descriptor: dict[int, Any] = {}
        self._wanted: dict[Any, int] = {}
        self.used: set[Any] = set()

    def register(self, socket: Any, events: int) -> None:
        """Watch a socket or a descriptor, or change its *events*."""
        is_plain = isinstance(socket, int)
        if socket not in self._wanted:
            descriptor: Any = socket if is_plain else _get_option(socket, _FD)
            self._system.register(descriptor, _IN)
            self._by_descriptor[descriptor] = socket
        self._wanted[socket] = int(events)
        if not is_plain:
            self.used.add(socket)

    def unregister(self, socket: Any) -> None:
        """Stop watching a socket. Call this before closing it."""
        descriptor: Any = _get_option(socket, _FD)
        self._system.unregister(descriptor)
        del self._by_descriptor[descriptor], self._wanted[socket]
        self.used.discard(socket)

    def poll(self, timeout: float | None) -> dict[Any, int]:
        """Return the events of all that is ready within *timeout* seconds."""
        ready: dict[Any, int] = {}
        used, self.used = self.used, set()
        for socket in used & self._wanted.keys():
            self._ask(socket, ready)
        left = 0.0 if ready else MAX_WAIT if timeout is None else max(timeout, 0.0)
        end = _monotonic() + left
        while signalled := self._system.poll(left * self._units_per_second):
            for descriptor, _ in signalled:
                if isinstance(socket := self._by_descriptor[descriptor], int):
                    ready[socket] = _IN
                else:
                    self._ask(socket, ready)
            if ready or (left := end - _monotonic()) <= 0:
                break
        return ready

    def _ask(self, socket: Any, ready: dict[Any, int]) -> None:
        events: Any = _get_option(socket, _EVENTS)
        if events := events & self._wanted[socket]:
            ready[socket] = events
            self.used.add(socket)

    def close(self) -> None:
        """Close the descriptor that epoll has."""
        if hasattr(self._system, "close"):
            self._system.close()
