"""Where a node listens: a host and a port, written `host:port`.

IPv6 addresses are written in brackets. Numeric addresses are converted to their
canonical spelling, so that equal addresses are equal strings.
"""

from __future__ import annotations

import re
from collections.abc import Container
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final, NamedTuple

DEFAULT_PORT: Final = 7946
"""The port of the preset `lan`, and of a seed that names none."""

_PORT_MAX: Final = 65_535
_NAME_MAX: Final = 253
_LABEL: Final = re.compile(r"[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?", re.ASCII)


class Address(NamedTuple):
    """An IP address or host name, and a port. Port 0 means any free port."""

    host: str
    port: int

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"

    @property
    def numeric(self) -> bool:
        """Whether the host is an IP address, which needs no DNS lookup."""
        return ":" in self.host or self.host.rpartition(".")[2].isdigit()

    @property
    def loopback(self) -> bool:
        """Whether only processes of this machine can connect to it."""
        if self.numeric:
            return self._ip().is_loopback
        return self.host.removesuffix(".").rpartition(".")[2] == "localhost"

    @property
    def wildcard(self) -> bool:
        """Whether this is an all-interfaces address, to which peers cannot connect."""
        return self.numeric and self._ip().is_unspecified

    def _ip(self) -> IPv4Address | IPv6Address:
        """Parse an IP address, unwrapping IPv4-mapped ones as Python 3.13 does."""
        address = ip_address(self.host)
        return getattr(address, "ipv4_mapped", None) or address


def normalize(text: str, *, likely_ports: Container[int] = range(1024, 10_000)) -> str:
    """Prepare a typed address for `parse`: drop `tcp://` and bracket bare IPv6.

    Raises:
        ValueError: a bare IPv6 address ends in one of *likely_ports*, and would also
            be valid without it.
    """
    text = text.strip()
    if text.lower().startswith("tcp://"):
        text = text.partition("//")[2].removesuffix("/")
    if not _is_ipv6(text):
        return text
    host, _, last = text.rpartition(":")
    if last.isdigit() and int(last) in likely_ports and _is_ipv6(host):
        raise ValueError(
            f"ambiguous without brackets; write [{host}]:{last} or [{text}]"
        )
    return f"[{text}]"


def _is_ipv6(text: str) -> bool:
    try:
        IPv6Address(text)
    except ValueError:
        return False
    return True


def parse(
    text: str, *, any_port: bool = False, default_port: int | None = None
) -> Address:
    """Read `host:port`, or raise `ValueError` with what is wrong and what to write.

    Args:
        text: the address.
        any_port: whether port 0, any free port, is allowed.
        default_port: used if the text has no port; None makes the port required.
    """
    if "/" in text:
        raise ValueError("an address is host:port, without a scheme or a path")
    host, bracket, port = _split(text)
    if not port and default_port is not None:
        return Address(host_name(host, ipv6=bracket), default_port)
    if not port:
        if host.isdigit():
            raise ValueError(f"the host is missing; write HOST:{host}")
        example = Address(host or "host", DEFAULT_PORT)
        raise ValueError(f"the port is missing; write {example}, for example")
    return Address(host_name(host, ipv6=bracket), _port(port, any_port=any_port))


def host_name(host: str, *, ipv6: bool = False) -> str:
    """Return the canonical spelling of a host, or raise `ValueError`.

    Args:
        host: an IP address without brackets, or a name.
        ipv6: whether it was in brackets, and so can only be an IPv6 address.
    """
    try:
        found = ip_address(host)
    except ValueError:
        return _name(host, ipv6=ipv6)
    zone = host.partition("%")[2]
    if zone and not _LABEL.fullmatch(zone.lower()):
        raise ValueError(f"{host!r:.80} names no network interface after its %")
    if ipv6 and found.version != 6:  # noqa: PLR2004 - it is the name of the thing
        raise ValueError("brackets are only for IPv6 addresses")
    return str(found)


def _name(host: str, *, ipv6: bool) -> str:
    """Return a name in lower case. A final dot stays: it turns search domains off."""
    name = host.lower()
    labels = name.removesuffix(".").split(".")
    fits = len(".".join(labels)) <= _NAME_MAX and all(map(_LABEL.fullmatch, labels))
    # A name never ends in digits alone, so this one was meant as an IPv4 address.
    if ipv6 or not fits or labels[-1].isdigit():
        raise ValueError(f"{host!r:.80} is neither an IP address nor a host name")
    return name


def _split(text: str) -> tuple[str, bool, str]:
    if text.startswith("["):
        host, closed, rest = text[1:].partition("]")
        if not closed or (rest and not rest.startswith(":")):
            raise ValueError("an IPv6 address is written [::1]:7946")
        return host, True, rest[1:]
    if text.count(":") > 1:
        raise ValueError("an IPv6 address needs brackets, as in [::1]:7946")
    host, _, port = text.partition(":")
    return host, False, port


def _port(text: str, *, any_port: bool) -> int:
    lowest = 0 if any_port else 1
    if text.isascii() and text.isdigit() and len(text) <= len(str(_PORT_MAX)):
        port = int(text)
        if lowest <= port <= _PORT_MAX:
            return port
    raise ValueError(f"the port must be a number from {lowest} to {_PORT_MAX}")
