"""Wake threads, event loops and nodes in other processes.

A thread that waits for a load sleeps on the first word of the lease (a futex). An event
loop or node listens on a loopback port for an empty datagram. Waiters also poll, so a
missing futex or a lost datagram only costs a few milliseconds.
"""

from __future__ import annotations

import platform
import socket
import struct
import sys
import time
from _socket import socket as Socket  # noqa: N812 - gevent leaves it alone
from collections.abc import Callable
from contextlib import suppress
from ctypes import CDLL, c_char, c_char_p, c_int, c_long, c_uint32, c_void_p
from ctypes import addressof as _addressof
from functools import cache
from mmap import mmap
from typing import Any, Final, final

_FUTEX_SYSCALLS: Final = {"x86_64": 202, "aarch64": 98}
"""The system call `futex` of Linux."""
_WAIT, _WAKE = 0, 1
_WAKE_ALL: Final = 0x7FFF_FFFF

POLL_INTERVAL: Final = 0.005
"""Seconds between polls where threads cannot be woken."""


@cache
def _futex() -> Callable[..., Any] | None:
    """Return the futex system call, or None if this system lacks it."""
    number = _FUTEX_SYSCALLS.get(platform.machine())
    if not sys.platform.startswith("linux") or number is None:
        return None
    call = CDLL(None).syscall
    call.argtypes = [c_long, c_void_p, c_int, c_uint32, c_char_p]
    return lambda *arguments: call(number, *arguments)


@final
class Sleepers:
    """Lets threads of any process sleep on words of shared memory.

    Args:
        memory: the shared memory.
        greenlets: whether threads are greenlets, which must not block.
    """

    __slots__ = ("_address", "_call", "_held")

    def __init__(self, memory: mmap, *, greenlets: bool) -> None:
        self._held = c_char.from_buffer(memory)
        self._address = _addressof(self._held)
        self._call = None if greenlets else _futex()

    def sleep(self, at: int, value: int, seconds: float) -> None:
        """Sleep while the word at that position has *value*, for at most *seconds*."""
        if self._call is None:
            time.sleep(min(seconds, POLL_INTERVAL))
            return
        whole = int(seconds)
        limit = struct.pack("ll", whole, int((seconds - whole) * 1e9))
        self._call(self._address + at, _WAIT, value & 0xFFFF_FFFF, limit)

    def wake(self, at: int) -> None:
        """Wake every thread that sleeps on that word."""
        if self._call is not None:
            self._call(self._address + at, _WAKE, _WAKE_ALL, None)


@final
class Port:
    """A loopback port on which a process receives wake-ups. Thread-safe."""

    __slots__ = ("number", "socket")

    def __init__(self) -> None:
        self.socket: Final = Socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.socket.setblocking(False)
        self.socket.bind(("127.0.0.1", 0))
        self.number: Final[int] = self.socket.getsockname()[1]

    def drain(self) -> None:
        """Discard the pending wake-ups."""
        with suppress(OSError):
            while True:
                self.socket.recv(1)

    def close(self) -> None:
        """Close the port."""
        self.socket.close()


@final
class Waker:
    """Sends wake-ups to ports, opening its socket on first use. Thread-safe."""

    __slots__ = ("_sockets",)

    def __init__(self) -> None:
        self._sockets: list[Socket] = []
        """One socket, or more if several threads have used it first at once."""

    def wake(self, port: int) -> None:
        """Wake the process that listens at *port*, if there is one."""
        with suppress(OSError):
            if not self._sockets:
                sender = Socket(socket.AF_INET, socket.SOCK_DGRAM)
                sender.setblocking(False)
                self._sockets.append(sender)
            self._sockets[0].sendto(b"", ("127.0.0.1", port))

    def close(self) -> None:
        """Close the sockets."""
        for sender in self._sockets:
            sender.close()
