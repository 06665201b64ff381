"""The entry point for `start(memcached=...)`."""

from __future__ import annotations

from typing import final

import meshcache.gateways.memcached.commands  # noqa: F401 - registers the commands
from meshcache.clock import monotonic
from meshcache.config.address import Address
from meshcache.gateways.connection import Clients
from meshcache.gateways.keyspace import Keyspace
from meshcache.gateways.memcached.session import Gateway, Session
from meshcache.gateways.server import Listen, Server
from meshcache.nodes import Node


@final
class MemcachedService:
    """The `Service` for Memcached clients."""

    def __init__(self, node: Node, clients: Clients) -> None:
        self._gateway = Gateway(node, clients, Keyspace("memcached", node), monotonic())

    def create_connection(self) -> Session:
        """Return the handler for a new client."""
        return Session(self._gateway)

    def deliver(self, channel: bytes, message: bytes) -> None:
        """Ignore the message: Memcached has no channels."""

    async def run(self, address: Address, listen: Listen) -> None:
        """Return at once: there is no background work."""


def serve(node: Node) -> Server:
    """Serve Memcached clients on the node's `memcached` address.

    Raises:
        ConfigError: the address is in use or is not local.
    """
    return Server(node, "memcached", MemcachedService)
