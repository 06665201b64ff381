"""Discovers the other members' gateways, for the Redis Cluster slot map.

Each gateway advertises its address in a dedicated cache, under its node id. The
membership protocol decides which of those nodes are alive.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final, final

from meshcache.cache import Cache
from meshcache.config.address import Address, parse
from meshcache.errors import MeshCacheError
from meshcache.gateways.redis.slots import Shard, assign_slots
from meshcache.model import State
from meshcache.nodes import Node

__all__ = ["Topology"]

_CACHE_NAME: Final = "meshcache.gateways"
_ADDRESS_TTL: Final = 90.0

_REFRESH_DELAYS: Final = 0.05, 0.2, 0.5, 1.0, 2.0, 4.0, 8.0, _ADDRESS_TTL / 3
"""Seconds between refreshes after a membership change. A gateway opens a little after
its node has joined, and a port takeover takes time too."""


@final
class Topology:
    """One gateway's view of the cluster. Confined to its loop.

    Attributes:
        epoch: increases with each change of the slot map.
    """

    def __init__(self, node: Node) -> None:
        self._node = node
        self._cache = Cache(
            _CACHE_NAME, node=node, ttl=_ADDRESS_TTL, jitter=0, near_ttl=0
        )
        self._addresses: dict[bytes, Address] = {}
        self._shards: tuple[Shard, ...] = ()
        self.epoch = 0

    @property
    def node_id(self) -> str:
        """The id of this member."""
        return self._node.me.node_id.hex()

    def get_shards(self) -> tuple[Shard, ...]:
        """Return the current slot map, and advance the epoch if it has changed."""
        shards = assign_slots(
            Shard(member.node_id.hex(), *self._addresses[member.node_id])
            for member in self._node.members()
            if member.node_id in self._addresses and member.state is State.ALIVE
        )
        if shards != self._shards:
            self._shards = shards
            self.epoch += 1
        return shards

    def get_own_shard(self) -> Shard | None:
        """Return this member's entry in the slot map."""
        return next((s for s in self.get_shards() if s.node_id == self.node_id), None)

    async def run(self, listener: Address) -> None:
        """Advertise this gateway and discover the others, until cancelled."""
        loop, changed = asyncio.get_running_loop(), asyncio.Event()

        def on_membership_change(_change: object) -> None:
            with suppress(RuntimeError):  # The loop is already closed.
                loop.call_soon_threadsafe(changed.set)

        unsubscribe = self._node.subscribe(on_membership_change)
        try:
            while True:
                for delay in _REFRESH_DELAYS:
                    changed.clear()
                    with suppress(MeshCacheError):
                        await self._refresh_addresses(listener)
                    # `wait_for` would lose a cancellation that arrives with the event.
                    with suppress(TimeoutError):
                        async with asyncio.timeout(delay):
                            await changed.wait()
                        break
        finally:
            unsubscribe()

    async def _refresh_addresses(self, listener: Address) -> None:
        me, addresses = self._node.me, self._addresses
        host = parse(me.address).host if listener.wildcard else listener.host
        addresses[me.node_id] = Address(host, listener.port)
        await self._cache.aset(me.node_id, str(addresses[me.node_id]))
        live = {m.node_id for m in self._node.members() if m.state <= State.SUSPECT}
        advertised = await self._cache.aget_many(live - addresses.keys())
        for node_id, text in advertised.items():
            addresses[node_id] = parse(text)
        for node_id in addresses.keys() - live:
            del addresses[node_id]
        self.get_shards()
