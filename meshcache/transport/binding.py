"""Bind listening sockets, and find this machine's address.

This runs on the node's own threads, so it uses only functions that gevent does not
patch. Two threads that create their first gevent hub at the same time can deadlock.
"""

from __future__ import annotations

import errno
import socket
import sys
from _socket import getaddrinfo  # not patched by gevent
from _socket import socket as Socket  # noqa: N812 - not patched by gevent
from collections import Counter
from collections.abc import Sequence
from contextlib import closing, suppress
from ipaddress import ip_address
from typing import Any, Final, NamedTuple, TypeAlias

from meshcache.config.address import Address, parse
from meshcache.errors import ConfigError

AddressInfo: TypeAlias = tuple[int, int, int, str, Any]
"""Family, type, protocol, canonical name, and the address."""


BACKLOG: Final = 512


own_ports: Final[set[int]] = set()
"""The ports on which this process's nodes and gateways have listened."""

SEGMENT_BYTES: Final = 1220
"""The data of a TCP packet of 1,280 bytes, which IPv6 requires every path to carry.

A listener announces this limit and both ends keep to it, so a tunnel that drops larger
packets without notice stalls no connection."""

_IPV6_ADDR_PREFERENCES: Final = 72
_IPV6_PREFER_SRC_PUBLIC: Final = 2
"""Linux's values for RFC 5014, which Python has no names for."""


class _Listener(Socket):
    """A socket that can be weakly referenced, as `close_in_child` requires."""


def listen(host: str, port: int) -> Socket | None:
    """Return a non-blocking TCP listener; None if *port* is in use.

    Raises:
        OSError: the address cannot be listened on for another reason.
    """
    found = resolve_address(host, port)
    listener = _Listener(*found[:3])
    try:
        listener.setblocking(False)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if listener.family == socket.AF_INET6:  # "::" includes IPv4 on every system.
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        if not ip_address(found[4][0]).is_loopback:
            with suppress(OSError):  # Some systems allow it only on a connection.
                listener.setsockopt(
                    socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES
                )
        listener.bind(found[4])
        own_ports.add(listener.getsockname()[1])
        listener.listen(BACKLOG)
    except OSError as error:
        listener.close()
        if error.errno == errno.EADDRINUSE:
            return None
        raise
    return listener


def resolve_address(host: str, port: int) -> AddressInfo:
    """Return the first `getaddrinfo` result for a host name or an IP address.

    Raises:
        OSError: the name is not known.
    """
    # A str would import the IDNA codec, which a process that has dropped its
    # privileges may not be able to read.
    return getaddrinfo(host.encode(), port, type=socket.SOCK_STREAM)[0]


def choose_wildcard(host: str, advertised: str) -> str:
    """Return the wildcard address for *host*.

    It is the IPv6 one if the *advertised* host is IPv6, or if IPv4 is absent.
    """
    if ":" in advertised:
        return "::"
    only_6 = ":" in (find_default_source() or "")
    return "::" if only_6 else host


class Destinations(NamedTuple):
    """The addresses of the seeds, and those that this host's other nodes advertise."""

    seeds: Sequence[str] = ()
    siblings: Sequence[str] = ()


def find_address_towards(destinations: Destinations) -> str | None:
    """Return this machine's address on its routes to most seeds, or else a sibling's.

    It is None if one of them is on the default route, which peers are then known to
    reach, or if none has a route. IPv4 is preferred.
    """
    addresses = map(parse, destinations.seeds or destinations.siblings)
    hosts = [a.host for a in addresses if not (a.loopback or a.wildcard)]
    sources = {host: _find_source(host) for host in hosts}
    own = [host for host, source in sources.items() if source == host]
    if destinations.seeds:
        others = [s for host, s in sources.items() if s not in {host, None}]
        found = Counter(filter(None, others or map(_find_source_beside, own)))
    else:
        found = Counter(own)
    if not found or find_default_source() in found:
        return None
    return min(found, key=lambda address: (":" in address, -found[address], address))


def find_default_address() -> str:
    """Return this machine's address on its default route, by IPv4 if it has one.

    Raises:
        ConfigError: there is no such route.
    """
    found = find_default_source()
    if found is None:
        raise ConfigError(
            "bind is a wildcard and this machine has no default route to take its "
            "address from; set advertise= to the address that peers can reach"
        )
    return found


def _find_source_beside(own: str) -> str | None:
    """Return the source of the route to a neighbour of one of this machine's addresses.

    That address itself may be a virtual one, which moves or which every host has.
    The next one may be the broadcast address, which has no route.
    """
    address = ip_address(own)
    return _find_source(str(address + 1)) or _find_source(str(address - 1))


def is_own_address(host: str) -> bool:
    """Return whether *host* is an IP address of this machine."""
    return Address(host, 0).numeric and _find_source(host) == host


def find_default_source() -> str | None:
    """Return the same as `find_default_address`; None if there is no such route."""
    return next(filter(None, map(_find_source, _DOCUMENTATION_ADDRESSES)), None)


def _find_source(host: str) -> str | None:
    """Return the address from which this machine reaches *host*; sends nothing."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with suppress(OSError), closing(Socket(family, socket.SOCK_DGRAM)) as probe:
        if family == socket.AF_INET6 and sys.platform == "linux":
            with suppress(OSError):  # A temporary address would expire within days.
                probe.setsockopt(
                    socket.IPPROTO_IPV6, _IPV6_ADDR_PREFERENCES, _IPV6_PREFER_SRC_PUBLIC
                )
        # A UDP socket picks its source address on connect, without a packet.
        probe.connect((host, 9))
        found = str(probe.getsockname()[0])
        return None if found.startswith("fe80:") else found
    return None


_DOCUMENTATION_ADDRESSES: Final = "192.0.2.1", "2001:db8::1"
"""Addresses that are reserved for documentation (RFC 5737, RFC 3849)."""


# --- Tell a node that rejects a handshake from a port with no node behind it --------
#
# ZeroMQ reports both as a connection that the peer closed. A node first sends the
# signature of ZMTP, which a proxy without a route or another program does not.

_SIGNATURE_START: Final = b"\xff"


def is_greeted(address: str, timeout: float = 2.0) -> bool | None:
    """Return whether a ZeroMQ socket answers; None if nothing does. This blocks."""
    try:
        found = resolve_address(*parse(address))
        with closing(Socket(*found[:3])) as probe:
            probe.settimeout(timeout)
            probe.connect(found[4])
            return probe.recv(1) == _SIGNATURE_START
    except (ConnectionRefusedError, TimeoutError):
        return None
    except (OSError, ValueError):
        return False
