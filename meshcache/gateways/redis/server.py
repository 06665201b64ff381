"""The entry point for `start(redis=...)`."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import Final, final

import meshcache.gateways.redis.admin
import meshcache.gateways.redis.cluster
import meshcache.gateways.redis.keys
import meshcache.gateways.redis.pubsub
import meshcache.gateways.redis.scripts
import meshcache.gateways.redis.transactions  # noqa: F401 - they register the commands
from meshcache.config.address import Address
from meshcache.gateways.connection import Clients
from meshcache.gateways.port import open_listener
from meshcache.gateways.redis.gateway import Gateway
from meshcache.gateways.redis.session import Session
from meshcache.gateways.server import Listen, Server
from meshcache.nodes import Node

_CLUSTER_PORT_OFFSET: Final = 10_000
_MAX_PORT: Final = 65_535


@final
class RedisService:
    """The `Service` for Redis clients."""

    def __init__(self, node: Node, clients: Clients) -> None:
        self._gateway = Gateway(node, clients)

    def create_connection(self) -> Session:
        """Return the handler for a new client."""
        return Session(self._gateway)

    def deliver(self, channel: bytes, message: bytes) -> None:
        """Accept a message published on another member. Runs on the I/O thread."""
        self._gateway.channels.enqueue(channel, message)

    async def run(self, address: Address, listen: Listen) -> None:
        """Serve Redis Cluster clients, and send client-side cache invalidations."""
        gateway = self._gateway
        listener = _open_cluster_listener(address)
        server = await listen(lambda: Session(gateway, clustered=True), listener)
        tracking = asyncio.create_task(gateway.tracker.run())
        try:
            await gateway.topology.run(address._replace(port=listener.getsockname()[1]))
        finally:
            tracking.cancel()
            server.close()


def _open_cluster_listener(address: Address) -> socket.socket:
    """Listen on the port for cluster clients, or on any port if that is in use."""
    port = address.port + _CLUSTER_PORT_OFFSET
    if port <= _MAX_PORT:
        with suppress(OSError):
            return open_listener(address._replace(port=port))
    return open_listener(address._replace(port=0))


def serve(node: Node) -> Server:
    """Serve Redis clients on the node's `redis` address.

    Raises:
        ConfigError: the address is in use or is not local.
    """
    return Server(node, "redis", RedisService)
