"""Close ZeroMQ connections that send too much without completing a message.

libzmq buffers a message until its last part arrives. It limits the size of a part but
not their number, and reads the first part before the handshake. So this module asks the
kernel how many bytes each connection has received. Outgoing connections are checked
too, because an untrusted peer may have supplied the address.

With a cluster key, a client may send only a handshake until it has proved the key;
CURVE sends more than a greeting only to such clients. The total size of incomplete
messages is limited as well.

Only Linux reports the byte counts. Elsewhere only the handshake's duration is limited.
"""

from __future__ import annotations

import _socket
import errno
import struct
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from operator import attrgetter
from typing import Final, TypeAlias, final

import zmq

from meshcache.clock import monotonic
from meshcache.transport import monitors
from meshcache.transport.descriptors import HARD_RESERVE_DIVISOR, Descriptors
from meshcache.transport.traffic import Traffic

Socket: TypeAlias = "zmq.Socket[bytes]"

CHECK_INTERVAL: Final = 0.05
"""Seconds between checks while data is arriving."""

IDLE_CHECK_INTERVAL: Final = 0.5
"""Seconds between checks otherwise."""

GREETING_BYTES: Final = 64
"""Bytes that libzmq sends to every client (ZMTP 3.1, 3.2)."""

MAX_HANDSHAKE_BYTES: Final = 1024
"""More bytes than a client needs to prove that it has the key."""

MAX_PARTIAL_MESSAGES: Final = 16
"""The limit for all incomplete messages, in multiples of the largest message."""

OVERHEAD_BYTES: Final = 1 << 20
"""An allowance for protocol traffic between two messages."""

_get_partial: Final = attrgetter("partial")
_INFO: Final = int(getattr(_socket, "TCP_INFO", 0))
_COUNTS: Final = struct.Struct("=120xQQ")
"""Of Linux's `tcp_info`: the bytes that the other end has acknowledged, and sent."""


@final
class _BorrowedSocket(_socket.socket):  # gevent patches `socket.socket`.
    """A descriptor of libzmq, which may be closed or reused at any time."""

    __slots__ = ()
    __del__ = _socket.socket.detach


@final
@dataclass(slots=True, eq=False)
class _Connection:
    """The state of one connection.

    Attributes:
        ports: one end must have one of these; otherwise the descriptor was reused.
        authenticated: whether it may send more than a handshake.
        messages: the messages received.
        known: the messages received at the last check.
        since: the bytes received when a check last found a new message.
        seen: the bytes received at the last check.
        partial: the bytes of a message that stayed incomplete between two checks.
    """

    socket: _BorrowedSocket
    ports: Collection[int]
    authenticated: bool
    messages: int = 0
    known: int = 0
    since: int = 0
    seen: int = 0
    partial: int = 0


@final
class Inflow:
    """Watches all ZeroMQ connections of a node. Confined to the I/O thread.

    Args:
        descriptors: connections are refused while these are scarce.
        largest: the size of the largest valid message.
        traffic: the transport's counters.
        guarded: whether the cluster has a key.

    Attributes:
        ports: the ports that the node listens at.
    """

    def __init__(
        self,
        descriptors: Descriptors,
        largest: int,
        traffic: Traffic,
        *,
        guarded: bool,
    ) -> None:
        self.ports: set[int] = set()
        self._guarded = guarded
        self._descriptors = descriptors
        self._traffic = traffic
        self._max_bytes = largest + OVERHEAD_BYTES
        self._monitor: Socket | None = None
        self._connections: dict[int, _Connection] = {}
        self._checked_at = 0.0
        self._busy = False

    def watch(self, listener: Socket) -> Socket:
        """Return a monitor that reports the connections to *listener*.

        The authenticator cannot: it never sees clients without the secret.
        """
        self._monitor = monitor = listener.get_monitor_socket(monitors.LISTENER_EVENTS)
        return monitor

    def connected(self, descriptor: int, port: int) -> None:
        """Record an outgoing connection to *port*."""
        with suppress(OSError):
            socket = _BorrowedSocket(fileno=descriptor)
            self._connections[descriptor] = _Connection(
                socket, {port}, authenticated=True
            )

    def close(self) -> None:
        """Close the monitor."""
        if self._monitor is not None:
            self._monitor.close(0)

    def record_message(self, descriptor: int) -> None:
        """Record the arrival of a message on a connection."""
        connection = self._connections.get(descriptor)
        if connection is not None:
            connection.messages += 1

    def limit_timeout(self, longest: float | None) -> float | None:
        """Return the poll timeout, at most *longest*, until the next check."""
        if not self._busy:
            return longest
        return CHECK_INTERVAL if longest is None else min(longest, CHECK_INTERVAL)

    def check_connections(self, ready: Collection[object]) -> None:
        """Read the monitor if it is *ready*, and close connections over the limits."""
        if self._monitor is not None and self._monitor in ready:
            self._read_monitor(self._monitor)
        now = monotonic()
        if self._connections and now - self._checked_at >= (
            CHECK_INTERVAL if self._busy else IDLE_CHECK_INTERVAL
        ):
            self._checked_at = now
            self._busy = False
            for descriptor, connection in list(self._connections.items()):
                self._measure(descriptor, connection)
            self._enforce_total_limit()

    def _read_monitor(self, monitor: Socket) -> None:
        while monitors.has_event(monitor):
            accepted = monitors.next_accepted(monitor)
            if accepted is None:
                self._traffic.refused_keys += 1
            else:
                with suppress(OSError):
                    self._accept(_BorrowedSocket(fileno=accepted))

    def _accept(self, socket: _BorrowedSocket) -> None:
        connection = _Connection(socket, self.ports, not self._guarded)
        if self._descriptors.are_scarce(HARD_RESERVE_DIVISOR):
            _shut_down(connection)
        else:
            self._connections[socket.fileno()] = connection
            self._busy = True

    def _measure(self, descriptor: int, connection: _Connection) -> None:
        """Update a connection's counts, and close it if it is over its limit."""
        try:
            info = connection.socket.getsockopt(
                _socket.IPPROTO_TCP, _INFO, _COUNTS.size
            )
            sent, received = _COUNTS.unpack(info)
            if received == connection.since and connection.authenticated:
                return  # Nothing has come since its last message.
            if received > connection.since + _find_allowance(connection):
                _check_ports(connection)  # Only now, because that releases the GIL.
        except (OSError, struct.error):
            del self._connections[descriptor]
            return
        connection.authenticated |= sent > GREETING_BYTES
        # Wait for a second check, so a stalled thread can read complete messages.
        if connection.messages != connection.known:
            connection.known, connection.since = connection.messages, received
            connection.partial = 0
        else:
            connection.partial = connection.seen - connection.since
            limit = self._max_bytes if connection.authenticated else MAX_HANDSHAKE_BYTES
            if connection.partial > limit:
                self._close_flooding(descriptor)
        self._busy |= (
            not connection.authenticated
            or received > connection.seen + MAX_HANDSHAKE_BYTES
        )
        connection.seen = received

    def _enforce_total_limit(self) -> None:
        """Close the connections with the largest partial messages until all fit."""
        partial = sum(map(_get_partial, self._connections.values()))
        while partial > MAX_PARTIAL_MESSAGES * self._max_bytes:
            descriptor = max(
                self._connections, key=lambda each: self._connections[each].partial
            )
            partial -= self._connections[descriptor].partial
            self._close_flooding(descriptor)

    def _close_flooding(self, descriptor: int) -> None:
        self._traffic.endless += 1
        connection = self._connections[descriptor]
        connection.partial = 0
        _shut_down(connection)


def _find_allowance(connection: _Connection) -> int:
    """Return a number of bytes that is too low to matter for any limit."""
    return OVERHEAD_BYTES // 16 if connection.authenticated else MAX_HANDSHAKE_BYTES


def _shut_down(connection: _Connection) -> None:
    with suppress(OSError):
        _check_ports(connection)
        connection.socket.shutdown(_socket.SHUT_RDWR)


def _check_ports(connection: _Connection) -> None:
    """Raise OSError if the descriptor has been closed, or reused for another file."""
    socket, ports = _BorrowedSocket(fileno=connection.socket.fileno()), connection.ports
    if socket.family not in {_socket.AF_INET, _socket.AF_INET6} or not (
        socket.getsockname()[1] in ports or socket.getpeername()[1] in ports
    ):
        raise OSError(errno.EBADF, "the descriptor is no longer a peer connection")
