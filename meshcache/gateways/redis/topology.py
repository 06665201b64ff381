"""Discovers the other members' gateways, for the Redis Cluster slot map.

Each gateway advertises its address in a dedicated cache, under its node id. The
membership protocol decides which of those nodes are alive.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final, final

from meshcache.cache import Cache
from meshcache.clock import monotonic
from meshcache.codec.envelope import unwrap
from meshcache.config.address import Address, parse
from meshcache.errors import MeshCacheError
from meshcache.gateways.redis.slots import Shard, assign_slots
from meshcache.model import NodeId, State
from meshcache.nodes import Node
from meshcache.operations.remote.reads import read_remote
from meshcache.operations.steps import Steps, arun
from meshcache.runtime.runtime import Runtime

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
        self._cache = Cache(_CACHE_NAME, node=node, ttl=_ADDRESS_TTL, near_ttl=0)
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
        if (runtime := self._cache.region.attached()) is not None:
            steps = self._read_addresses(runtime, live - addresses.keys())
            addresses.update(await arun(runtime, steps))
        for node_id in addresses.keys() - live:
            del addresses[node_id]
        self.get_shards()

    def _read_addresses(
        self, runtime: Runtime, node_ids: set[NodeId]
    ) -> Steps[dict[bytes, Address]]:
        """Return the advertised addresses of those nodes that run a gateway.

        Most workers run none, so `Cache.get_many` would count a miss for each and
        lower the hit ratio that operators see.
        """
        region = self._cache.region
        bodies: dict[bytes, bytes] = {}
        remote: dict[bytes, tuple[bytes, int]] = {}
        for node_id in node_ids:
            key, hashed = region.locate_key(runtime, node_id)
            if not runtime.store.holds(hashed):
                remote[node_id] = key, hashed
            elif (entry := runtime.store.get(key, hashed, monotonic())) is not None:
                bodies[node_id] = entry.value
        if remote:
            results = yield from read_remote(
                runtime, [*remote.values()], ask_owner=True, waits=False
            )
            pairs = zip(remote, results, strict=True)
            bodies |= {node_id: got.value for node_id, got in pairs if got}
        return {
            node_id: parse(str(region.codec.decode(unwrap(body).decompress().body)))
            for node_id, body in bodies.items()
        }
