"""Find out whether a host's ports accept connections, to explain a fault."""

from __future__ import annotations

import _socket
from collections.abc import Iterable
from contextlib import closing
from typing import Final

from meshcache.config.address import parse
from meshcache.transport.binding import resolve_address
from meshcache.transport.routes import routes

CONNECT_TIMEOUT: Final = 2.0


def find_open_port(addresses: Iterable[str]) -> str:
    """Return the first address that accepts a TCP connection.

    Raises:
        OSError: none does. The message has the reason for each.
    """
    errors = []
    for address in dict.fromkeys(addresses):
        try:
            found = resolve_address(*parse(routes.apply(address)))
            # Not `socket`, which gevent may have replaced.
            with closing(_socket.socket(*found[:3])) as probe:
                probe.settimeout(CONNECT_TIMEOUT)
                probe.connect(found[4])
        except OSError as error:
            errors.append(f"{address} ({error.strerror or error})")
        else:
            return address
    raise OSError(f"cannot connect to {', '.join(errors)}")
