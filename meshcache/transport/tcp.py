"""A plain TCP connection for requests, encrypted by TLS where the cluster has a key.

ZeroMQ hands each frame to a thread of its own, at both ends. Here who waits for an
answer is woken by the kernel itself: two wake-ups for an exchange, and not six.
"""

from __future__ import annotations

import errno
import os
import socket as network
import struct
from _socket import socket as Socket  # noqa: N812 - gevent leaves it alone
from contextlib import suppress
from typing import Final, Protocol, final
from weakref import WeakSet

from meshcache.config.address import parse
from meshcache.transport.binding import look_up
from meshcache.transport.channel import channel, report_handshake_failure
from meshcache.transport.keyring import Keyring

__all__ = [
    "CONNECT",
    "TcpSocket",
    "close_in_child",
    "connect",
    "connect_with_keyring",
    "drop_inherited",
]

CONNECT: Final = 0.5
"""Seconds for each step of a connection to be made: a busy node takes its time."""

STALL: Final = 1.0
"""Seconds for which the other end may take nothing of a large frame."""

_held: WeakSet[Holder] = WeakSet()


class Holder(Protocol):
    """What has a descriptor that a fork would copy."""

    def detach(self) -> int:
        """Give up the descriptor, and return it."""


@final
class TcpSocket:
    """One end of a connection. Confined to one thread at a time.

    Args:
        socket: connected.
        key: the cluster's, if it has one.
        most: the largest frame that is taken.
        server: whether this end was connected to.

    Attributes:
        channel: what it sends and receives by.
    """

    def __init__(
        self, socket: Socket, key: bytes | None, most: int, *, server: bool
    ) -> None:
        self._socket = socket
        self.channel: Final = channel(socket, key, most, server=server)
        self.closed = False
        socket.setsockopt(network.IPPROTO_TCP, network.TCP_NODELAY, 1)
        close_in_child(self)

    def fileno(self) -> int:
        """Return the descriptor, which is readable when something has come."""
        return self._socket.fileno()

    def recv(self, flags: int = 0) -> bytes:
        """Return the next frame.

        Raises:
            BlockingIOError: none has come in time; with *flags*, none is there.
            OSError: the connection is lost.
        """
        channel = self.channel
        if channel.unsent:
            channel.flush(1)
        frame = channel.next() if channel.begun else None
        while frame is None:
            frame = channel.take(flags)
        return frame

    def detach(self) -> int:
        """Give up the descriptor, and return it."""
        self.channel.close()
        return self._socket.detach()

    def close(self) -> None:
        """Close it. What the kernel has taken goes out all the same."""
        self.closed = True
        self.channel.close()
        self._socket.close()


def connect(
    address: str, key: bytes | None, most: int, patience: float, within: float = CONNECT
) -> TcpSocket:
    """Return a connection to *address*, of which the other end is a member.

    Args:
        address: host and port.
        key: the cluster's, if it has one.
        most: the largest frame that is taken.
        patience: seconds that `recv` waits.
        within: seconds for each step.

    Raises:
        PermissionError: the handshake failed, as it does with another key.
        OSError: nothing answered in time.
    """
    socket: Socket | None = None
    made = None
    try:
        host, port = parse(address)
        found = look_up(host, port)
        socket = Socket(*found[:3])
        socket.settimeout(None)
        _wait_for(socket, within, network.SO_SNDTIMEO, network.SO_RCVTIMEO)
        socket.connect(found[4])
        made = TcpSocket(socket, key, most, server=False)
        made.channel.shake()
        _wait_for(socket, STALL, network.SO_SNDTIMEO)
        _wait_for(socket, patience, network.SO_RCVTIMEO)
    except (OSError, ValueError) as error:
        if socket is not None:
            socket.close()
        report_handshake_failure(address, error)
        refused = made is not None and not isinstance(error, BlockingIOError)
        code = errno.EACCES if refused else errno.EHOSTUNREACH
        raise OSError(code, f"{address}: {error}") from None
    return made


def connect_with_keyring(
    address: str, keyring: Keyring, most: int, patience: float, within: float
) -> TcpSocket:
    """Call `connect` with each key until a handshake succeeds."""
    keys = keyring.list_keys(address)
    while True:
        key = keys.pop(0)
        try:
            socket = connect(address, key, most, patience, within)
        except PermissionError:
            if not keys:
                raise
        else:
            keyring.remember(address, key)
            return socket


def _wait_for(socket: Socket, seconds: float, *options: int) -> None:
    """Have the kernel end a wait: Python's own time-outs take a call more each time."""
    whole = int(seconds)
    value = struct.pack("@ll", whole, int((seconds - whole) * 1e6))
    for option in options:
        socket.setsockopt(network.SOL_SOCKET, option, value)


def close_in_child(holder: Holder) -> None:
    """Have a forked child close its copy of a descriptor."""
    _held.add(holder)


def drop_inherited() -> None:
    """Close, in a forked child, its copies of all these."""
    for holder in list(_held):
        with suppress(OSError):
            os.close(holder.detach())
