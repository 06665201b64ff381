"""Find this process's sockets by their descriptors, whoever has opened them."""

from __future__ import annotations

import errno
import os
import socket
from _socket import socket as Socket  # noqa: N812 - not patched by gevent
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from meshcache.transport.binding import own_ports

_DESCRIPTORS: Final = (Path("/proc/self/fd"), Path("/dev/fd"))
_INTERNET: Final = {socket.AF_INET, socket.AF_INET6}

_UNCHANGED: Final = socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0)
"""For this type, Python does not apply its default timeout to the descriptor."""


def _list_descriptors() -> Iterable[int]:
    for directory in _DESCRIPTORS:
        try:
            return map(int, os.listdir(directory))  # noqa: PTH208 - names
        except OSError as error:
            if error.errno == errno.EMFILE:  # None is left to list them: all are open.
                return range(os.sysconf("SC_OPEN_MAX"))
    return ()


def _find_sockets(is_wanted: Callable[[Socket], bool]) -> list[int]:
    found = []
    for fd in _list_descriptors():
        with suppress(OSError):
            borrowed = Socket(-1, _UNCHANGED, 0, fd)
            try:
                if is_wanted(borrowed):
                    found.append(fd)
            finally:
                borrowed.detach()
    return found


def close_inherited(ports: set[int], addresses: set[str]) -> None:
    """Close the node's sockets in a forked child.

    These are the sockets bound to *ports* or connected to *addresses*. Left open, they
    would keep the ports in use and hide the parent's death from its peers.
    """

    def is_node_socket(each: Socket) -> bool:
        if each.family not in _INTERNET:
            return False
        if each.getsockname()[1] in ports:
            return True
        host, port = each.getpeername()[:2]
        return f"{host}:{port}" in addresses or f"[{host}]:{port}" in addresses

    for fd in _find_sockets(is_node_socket):
        os.close(fd)


def is_listening() -> bool:
    """Return whether this process accepts TCP connections, other than a node's."""
    return bool(
        _find_sockets(
            lambda each: (
                each.family in _INTERNET
                and bool(each.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
                and each.getsockname()[1] not in own_ports
            )
        )
    )
