"""A TCP connection for requests, with TLS if the cluster has a key.

ZeroMQ passes each frame through its own thread at both ends. Here the kernel wakes the
caller directly, so an exchange takes two wake-ups instead of six.
"""

from __future__ import annotations

import errno
import os
import socket as network
import struct
import sys
from _socket import socket as Socket  # noqa: N812 - not patched by gevent
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Protocol, final
from weakref import WeakSet

from meshcache.clock import monotonic
from meshcache.config.address import parse
from meshcache.config.system import fcntl, termios
from meshcache.forks import delay_forks
from meshcache.threads import wait_for_socket
from meshcache.transport.binding import resolve_address
from meshcache.transport.channel import (
    Channel,
    create_channel,
    report_handshake_failure,
)
from meshcache.transport.keys import Keyring
from meshcache.transport.routes import routes

CONNECT_TIMEOUT: Final = 0.5
"""Seconds for the TCP connection, which the kernel accepts even for a busy process."""

HANDSHAKE_TIMEOUT: Final = 5.0
"""Seconds of silence that end a handshake. Another one would only add to the work."""

_TCP_OPTIONS: Final = {
    "TCP_NODELAY": 1,
    # Keep-alives stop a firewall from forgetting an idle connection.
    "TCP_KEEPIDLE": 15,
    "TCP_KEEPALIVE": 15,  # The same on macOS.
    "TCP_KEEPINTVL": 5,
    "TCP_KEEPCNT": 3,
}

_holders: WeakSet[Holder] = WeakSet()


class Holder(Protocol):
    """An object with a descriptor that a fork would copy."""

    def detach(self) -> int:
        """Give up the descriptor, and return it."""


@final
class TcpSocket:
    """One end of a connection. Confined to one thread at a time.

    Args:
        socket: a connected socket.
        key: the cluster key; None for an insecure cluster.
        max_frame: the size of the largest frame that is accepted.
        server: whether this end accepted the connection.

    Attributes:
        channel: sends and receives the frames.
        patience: seconds that `recv` waits.
    """

    def __init__(
        self, socket: Socket, key: bytes | None, max_frame: int, *, server: bool
    ) -> None:
        self._socket = socket
        with delay_forks():
            channel = create_channel(socket, key, max_frame, server=server)
        self.channel: Final = channel
        self.closed = False
        self.patience = 0.0
        socket.setsockopt(network.SOL_SOCKET, network.SO_KEEPALIVE, 1)
        for name, value in _TCP_OPTIONS.items():
            if (option := getattr(network, name, None)) is not None:
                socket.setsockopt(network.IPPROTO_TCP, option, value)
        close_in_child(self)

    def fileno(self) -> int:
        """Return the descriptor."""
        return self._socket.fileno()

    @property
    def is_delivering(self) -> bool:
        """Whether the other end has yet to acknowledge some data. Only Linux tells."""
        if sys.platform == "linux":
            with suppress(OSError, ValueError):
                return any(fcntl.ioctl(self.fileno(), termios.TIOCOUTQ, bytes(4)))
        return False

    def set_first_wait(self, seconds: float) -> None:
        """Set how long compiled code, which does not use `recv`, waits for a reply."""
        with suppress(OSError):  # The next request notices a broken connection.
            _set_timeout(self._socket, seconds, network.SO_RCVTIMEO)

    def send(self, frame: bytes, flags: int = 0) -> None:
        """Send a frame. What the peer does not take in time is left for `recv` to send.

        Raises:
            OSError: the connection is lost.
        """
        # Python's own sockets would restart their timeout after each signal.
        with suppress(BlockingIOError):
            self.channel.send(frame, flags or isinstance(self.channel, Channel))

    def wait(self, until: float = 0.0) -> bool:
        """Wait until `recv` can make progress; return False if that takes too long."""
        fd, is_sending = self.fileno(), bool(self.channel.unsent)
        seconds = max(self.patience, until - monotonic())
        return fd < 0 or wait_for_socket(fd, seconds, is_sending=is_sending)

    def recv(self, flags: int = 0, until: float = 0.0) -> bytes:
        """Return the next frame. Wait for `patience`, or *until* a later time.

        Raises:
            BlockingIOError: no frame arrived in time or, with *flags*, none is ready.
            OSError: the connection is lost.
        """
        channel = self.channel
        frame = channel.next() if channel.begun else None
        while frame is None:
            if channel.unsent:
                channel.flush(1)
            # This reads once more after a timeout, as it may have waited for the GIL.
            is_last = flags or not self.wait(until)
            try:
                frame = channel.take(1)
            except BlockingIOError:
                if is_last:
                    raise
        return frame

    def detach(self) -> int:
        """Give up the descriptor, and return it."""
        self.channel.close()
        return self._socket.detach()

    def close(self) -> None:
        """Close the connection. The kernel still sends the data that it has."""
        self.closed = True
        self.channel.close()
        self._socket.close()


def connect(
    address: str,
    key: bytes | None,
    max_frame: int,
    patience: float,
    within: float = CONNECT_TIMEOUT,
    *,
    is_unwanted: Callable[[float], bool] = lambda _silence: False,
) -> TcpSocket:
    """Connect to *address*, and complete the TLS handshake if there is a key.

    Args:
        address: host and port.
        key: the cluster key; None for an insecure cluster.
        max_frame: the size of the largest frame that is accepted.
        patience: seconds that `recv` waits.
        within: seconds for the TCP connection.
        is_unwanted: asked with the seconds for which the handshake has been silent;
            ends it if it returns True.

    Raises:
        PermissionError: the handshake failed, as it does with another key.
        TimeoutError: the port is open, but its process is silent.
        OSError: the port cannot be reached.
    """
    socket: Socket | None = None
    connection = None
    try:
        host, port = parse(routes.apply(address))
        found = resolve_address(host, port)
        socket = Socket(*found[:3])
        # gVisor and macOS do not apply SO_SNDTIMEO to connect().
        socket.settimeout(within)
        socket.connect(found[4])
        socket.settimeout(None)
        _set_timeout(socket, patience, network.SO_SNDTIMEO, network.SO_RCVTIMEO)
        connection = TcpSocket(socket, key, max_frame, server=False)
        connection.patience = patience
        socket.setblocking(False)
        _shake_hands(connection, is_unwanted)
        _require_open(socket)
        socket.setblocking(True)
    except (OSError, ValueError) as error:
        if socket is not None:
            socket.close()
        report_handshake_failure(address, error)
        code = errno.EHOSTUNREACH
        if connection is not None:
            is_silent = isinstance(error, BlockingIOError)
            code = errno.ETIMEDOUT if is_silent else errno.EACCES
        raise OSError(code, f"{address}: {error}") from None
    return connection


def _shake_hands(connection: TcpSocket, is_unwanted: Callable[[float], bool]) -> None:
    """Wait outside OpenSSL, so that a silent peer does not delay a fork."""
    silence = 0.0
    while True:
        with suppress(BlockingIOError), delay_forks():
            return connection.channel.shake()
        while not connection.wait():
            silence += connection.patience
            if silence >= HANDSHAKE_TIMEOUT or is_unwanted(silence):
                raise BlockingIOError(errno.EAGAIN, "the handshake got no answer")


def _require_open(socket: Socket) -> None:
    """Raise if the server has closed before the handshake's end, without a goodbye.

    A write on that connection would be in doubt.
    """
    with suppress(BlockingIOError):
        if not socket.recv(1, network.MSG_PEEK):
            raise ConnectionResetError(errno.ECONNRESET, "the other end has closed")


def connect_with_keyring(
    address: str,
    keyring: Keyring,
    max_frame: int,
    patience: float,
    *,
    is_unwanted: Callable[[float], bool],
) -> TcpSocket:
    """Call `connect` with each key until a handshake succeeds."""
    keys = keyring.list_keys(address)
    while True:
        key = keys.pop(0)
        try:
            socket = connect(address, key, max_frame, patience, is_unwanted=is_unwanted)
        except PermissionError:
            if not keys:
                raise
        else:
            keyring.remember(address, key)
            return socket


def _set_timeout(socket: Socket, seconds: float, *options: int) -> None:
    """Set a kernel timeout. Python's timeouts cost an extra system call each time."""
    whole = int(seconds)
    value = struct.pack("@ll", whole, int((seconds - whole) * 1e6))
    for option in options:
        socket.setsockopt(network.SOL_SOCKET, option, value)


def close_in_child(holder: Holder) -> None:
    """Have a forked child close its copy of a descriptor."""
    _holders.add(holder)


def drop_inherited() -> None:
    """Close the registered descriptors in a forked child."""
    for holder in list(_holders):
        with suppress(OSError, ValueError):  # gevent raises that for a closed socket.
            os.close(holder.detach())
