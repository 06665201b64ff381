"""Resolve seeds to numeric addresses.

Results are not cached, because DNS records change as pods are replaced. The transport
gets only numeric addresses: a slow lookup on ZeroMQ's I/O thread would block every
connection.
"""

from __future__ import annotations

import socket
from _socket import getaddrinfo  # Not patched by gevent.
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final, TypeAlias

from meshcache.config import Address, Seed, seed
from meshcache.config.address import parse
from meshcache.errors import ConfigError

ADDRESSES_MAX: Final = 1024
"""The maximum addresses used from one answer. Any of them is enough to join."""

Resolver: TypeAlias = Callable[[str, int], Iterable[str]]
"""Resolves a name and a port to IP addresses, or raises `OSError`."""


def system_resolver(name: str, port: int) -> list[str]:
    """Resolve a name with the system resolver: A and AAAA records, the hosts file."""
    found = getaddrinfo(name.encode(), port, type=socket.SOCK_STREAM)
    return [str(sockaddr[0]) for _, _, _, _, sockaddr in found]


def addresses_of(given: Seed, resolve: Resolver = system_resolver) -> list[str]:
    """Return the control addresses of a seed as `host:port`. May block.

    Raises:
        OSError: the lookup failed; retry later. If a seed function raised, its
            exception is the `__cause__`.
        ConfigError: a seed function returned an invalid seed.
    """
    if not isinstance(given, str):
        return _resolve_all(_call_seed_function(given), resolve)
    address = parse(given.removeprefix(seed.DNS))
    if address.numeric:
        return [str(address)]
    hosts = _distinct(resolve(address.host, address.port))
    return [str(Address(host, address.port)) for host in hosts]


def _resolve_all(seeds: Iterable[str], resolve: Resolver) -> list[str]:
    """Resolve several seeds; raise only if that yields no address."""
    found: list[str] = []
    failure: OSError | None = None
    for each in _distinct(seeds):
        try:
            found += addresses_of(each, resolve)
        except OSError as error:
            failure = error
    if failure is not None and not found:
        raise failure
    return _distinct(found)


def _call_seed_function(function: Callable[[], Iterable[str]]) -> Iterator[str]:
    """Call the application's seed function, and yield its validated results."""
    name = getattr(function, "__qualname__", repr(function))
    try:
        items = function()
        # Treat a single string as one seed, not as an iterable of characters.
        for item in (items,) if isinstance(items, str) else items:
            yield _validate_seed(item, name)
    except (ConfigError, OSError):
        raise
    except Exception as error:
        raise OSError(f"seeds: {name}() raised {error!r:.200}") from error


def _validate_seed(item: object, name: str) -> str:
    if not isinstance(item, str):
        raise ConfigError(
            f"seeds: {name}() returned {item!r:.80}, which is not a string; "
            "return host:port or dns://name:port"
        )
    try:
        return seed.canonical(item)
    except ValueError as error:
        raise ConfigError(f"seeds: {name}() returned {error}") from None


def _distinct(addresses: Iterable[str]) -> list[str]:
    """Return the first `ADDRESSES_MAX` of *addresses*, each once."""
    return list(dict.fromkeys(islice(addresses, ADDRESSES_MAX)))
