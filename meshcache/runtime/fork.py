"""Detach a forked child from its parent's node.

A child inherits memory and descriptors but no threads, so its copy of the node cannot
work and would keep the ports open. The child closes it at once, and starts a new node
on first use.

`os.register_at_fork` cannot be undone, so one handler serves a weak set of objects.
"""

from __future__ import annotations

import os
import socket
import stat
from _socket import socket as Socket  # noqa: N812 - not patched by gevent
from contextlib import closing, suppress
from pathlib import Path
from typing import Final, Protocol
from weakref import WeakSet

_DESCRIPTORS: Final = (Path("/proc/self/fd"), Path("/dev/fd"))


class Forkable(Protocol):
    """An object that must be reset in a forked child."""

    def after_fork_in_child(self) -> None:
        """Release the parent's resources. Must not wait for any lock."""


_watched: WeakSet[Forkable] = WeakSet()


def watch_forks(thing: Forkable) -> None:
    """Notify *thing* in forked children for as long as it exists."""
    _watched.add(thing)


def _in_child() -> None:
    for thing in list(_watched):
        thing.after_fork_in_child()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_in_child)


def close_inherited(ports: set[int], addresses: set[str]) -> int:
    """Close the node's sockets in a forked child, and return their number.

    These are the sockets bound to *ports* or connected to *addresses*. Left open, they
    would keep the ports in use and hide the parent's death from its peers.
    """
    directory = next((d for d in _DESCRIPTORS if d.is_dir()), None)
    if directory is None:
        return 0
    closed = 0
    for name in os.listdir(directory):  # noqa: PTH208 - names are all it takes
        fd = int(name)
        with suppress(OSError):
            if stat.S_ISSOCK(os.fstat(fd).st_mode) and _is_node_socket(
                fd, ports, addresses
            ):
                os.close(fd)
                closed += 1
    return closed


def _is_node_socket(fd: int, ports: set[int], addresses: set[str]) -> bool:
    with closing(Socket(fileno=os.dup(fd))) as copy:
        if copy.family not in {socket.AF_INET, socket.AF_INET6}:
            return False
        if copy.getsockname()[1] in ports:
            return True
        host, port = copy.getpeername()[:2]
        return f"{host}:{port}" in addresses or f"[{host}]:{port}" in addresses
