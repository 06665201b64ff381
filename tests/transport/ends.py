"""The connections that this process has accepted, as the kernel shows them."""

import os
import socket
import time

from meshcache.config.address import parse
from meshcache.lifecycle.sockets import _find_sockets


def list_accepted(address: str) -> list[int]:
    """Return the descriptors of the connections to *address*."""
    port = parse(address).port
    return _find_sockets(
        lambda each: each.getsockname()[1:2] == (port,) and bool(each.getpeername())
    )


def break_accepted(address: str) -> None:
    """Break the connections to *address*."""
    for descriptor in list_accepted(address):
        with socket.socket(fileno=os.dup(descriptor)) as twin:
            twin.shutdown(socket.SHUT_RDWR)


def can_connect(connections, address: str) -> bool:
    """Return whether the handshake with a data port succeeds."""
    pool, end = connections._pool, time.monotonic() + 30
    dial = pool.grow(address)
    while address in pool.dials and time.monotonic() < end:
        time.sleep(0.001)
    return dial.error is None and bool(pool.idle[address])
