"""A gateway's port: one process per host holds it, and another takes it over.

A file lock decides which process. The kernel releases the lock however its holder
exits, so the others only need to poll. Sharing the port with `SO_REUSEPORT` instead
would leave clients hanging whenever one worker is paused.
"""

from __future__ import annotations

import errno
import os
import socket
from pathlib import Path
from typing import Final, final

from meshcache.clock import monotonic
from meshcache.config.address import Address
from meshcache.config.runtime_dir import ensure_private_path
from meshcache.config.system import IS_POSIX, fcntl
from meshcache.errors import ConfigError
from meshcache.transport.binding import own_ports

BACKLOG: Final = 1024

_RELEASE_TIMEOUT: Final = 1.0
"""Seconds that the kernel may take to free the port of a process that has exited."""


def open_listener(address: Address) -> socket.socket:
    """Return a socket that listens on *address*."""
    family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
    listener = socket.create_server(address, family=family, backlog=BACKLOG)
    own_ports.add(listener.getsockname()[1])
    return listener


@final
class Port:
    """A port that the processes of one cluster and user share on this host.

    Args:
        setting: the name of the setting, for error messages.
        address: where to listen. Port 0 means any free port, which is not shared.
        folders: the directories of the lock files. The holder has all the locks.
    """

    def __init__(self, setting: str, address: Address, folders: list[Path]) -> None:
        self._setting = setting
        self._address = address
        name = f"{setting}-{str(address).replace('/', '_')}.lock"
        self._paths = [folder / name for folder in folders]
        self._locks: list[int] = []
        self._locked_at = 0.0

    def try_acquire(self) -> socket.socket | None:
        """Return a listening socket, or None while another process has the port.

        Raises:
            ConfigError: another program uses the port, or the address is not local.
        """
        if self._address.port and not self._try_lock():
            return None
        try:
            return open_listener(self._address)
        except OSError as error:
            in_use = error.errno == errno.EADDRINUSE
            if in_use and monotonic() < self._locked_at + _RELEASE_TIMEOUT:
                return None
            self.release()
            why = "another program listens there" if in_use else error.strerror
            raise ConfigError(
                f"{self._setting}={str(self._address)!r}: {why}; choose another address"
            ) from None

    @property
    def locked(self) -> bool:
        """Whether this process holds the lock. The port itself may still be in use."""
        return bool(self._locks)

    def _try_lock(self) -> bool:
        if self.locked or not IS_POSIX:
            return True
        errors = []
        for path in self._paths:
            try:
                ensure_private_path(path.parent)
                flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC
                self._locks.append(os.open(path, flags, 0o600))
                fcntl.flock(self._locks[-1], fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                self.release()
                return False
            except (OSError, ConfigError) as error:
                errors.append(error)
        if len(errors) == len(self._paths):
            self.release()
            raise errors[0]
        self._locked_at = monotonic()
        return True

    def release(self) -> None:
        """Let another process acquire the port. Close the listener first."""
        while self._locks:
            os.close(self._locks.pop())
