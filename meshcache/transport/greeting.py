"""Tell a node that rejects a handshake from a port with no node behind it.

ZeroMQ reports both as a connection that the peer closed. A node first sends the
signature of ZMTP, which a proxy without a route or another program does not.
"""

from __future__ import annotations

from _socket import socket as Socket  # noqa: N812 - not patched by gevent
from contextlib import closing
from typing import Final

from meshcache.config.address import parse
from meshcache.transport.binding import resolve_address

_SIGNATURE_START: Final = b"\xff"
_TIMEOUT: Final = 2.0


def is_greeted(address: str) -> bool:
    """Return whether a ZeroMQ socket answers at *address*. This blocks."""
    try:
        found = resolve_address(*parse(address))
        with closing(Socket(*found[:3])) as probe:
            probe.settimeout(_TIMEOUT)
            probe.connect(found[4])
            return probe.recv(1) == _SIGNATURE_START
    except (OSError, ValueError):
        return False
