"""The state that all Redis clients of a node share."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import count
from typing import Final, final

from meshcache.config.gateways import get_redis_password
from meshcache.gateways.connection import MAX_CLIENTS, Clients
from meshcache.gateways.keyspace import Keyspace
from meshcache.gateways.redis.channels import Channels, Publisher
from meshcache.gateways.redis.parser import LIMITS
from meshcache.gateways.redis.topology import Topology
from meshcache.gateways.redis.tracking import Tracker
from meshcache.nodes import Node

DATABASES: Final = 16

VERSION: Final = b"7.4.0"
"""The reported Redis version. redis-py requires 7.4 for client-side caching."""


@final
class Gateway:
    """The Redis gateway of one node. Confined to the gateway's loop."""

    def __init__(self, node: Node, clients: Clients) -> None:
        password = get_redis_password(node.config)
        self._keyspaces: dict[int, Keyspace] = {}
        self.node: Final = node
        self.clients: Final = clients
        self.password: Final = None if password is None else password.encode()
        self.client_ids: Final = count(1)
        self.channels: Final = Channels()
        self.publisher: Final = Publisher(self.get_keyspace(0), clients.counters)
        self.topology: Final = Topology(node)
        self.tracker: Final = Tracker(self.get_keyspace(0))

    def get_keyspace(self, database: int) -> Keyspace:
        """Return a database, which is the cache `redis:<number>`."""
        if database not in self._keyspaces:
            self._keyspaces[database] = Keyspace(f"redis:{database}", self.node)
        return self._keyspaces[database]

    def get_settings(self) -> dict[str, str]:
        """Return the CONFIG GET parameters that clients are known to ask for."""
        config = self.node.config
        return {
            "appendonly": "no",
            "cluster-require-full-coverage": "no",
            "databases": str(DATABASES),
            "maxclients": str(MAX_CLIENTS),
            "maxmemory": str(config.max_bytes),
            "maxmemory-policy": "allkeys-lfu",
            "notify-keyspace-events": "",
            "proto-max-bulk-len": str(LIMITS.argument_bytes),
            "save": "",
            "tcp-keepalive": "0",
            "timeout": "0",
        }

    def format_info(self, sections: Iterable[str], *, clustered: bool) -> bytes:
        """Return the text of INFO for *sections*, or for all if there are none."""
        stats = self.node.stats()
        reads, counters = stats["reads"], self.clients.counters
        store = stats.get("store", {})
        hits = sum(reads[tier] for tier in ("near", "host", "peer"))
        report: dict[str, dict[str, object]] = {
            "server": {
                "redis_version": VERSION.decode(),
                "redis_mode": "cluster" if clustered else "standalone",
                "arch_bits": 64,
                "server_name": "meshcache",
            },
            "clients": {
                "connected_clients": counters.clients,
                "blocked_clients": 0,
            },
            "memory": {
                "used_memory": store.get("bytes", 0),
                "maxmemory": store.get("max_bytes", 0),
                "maxmemory_policy": "allkeys-lfu",
            },
            "persistence": {"loading": 0},
            "stats": {
                "total_connections_received": counters.accepted,
                "total_commands_processed": counters.requests,
                "keyspace_hits": hits,
                "keyspace_misses": reads["miss"] + reads["fill"],
                "evicted_keys": store.get("evictions", 0),
            },
            "replication": {"role": "master", "connected_slaves": 0},
            "cluster": {"cluster_enabled": int(clustered)},
        }
        wanted = set(sections) - {"all", "default", "everything"}
        lines: list[str] = []
        for title, fields in report.items():
            if not wanted or title in wanted:
                lines += [f"# {title.capitalize()}"]
                lines += [f"{name}:{value}" for name, value in fields.items()] + [""]
        return "\r\n".join(lines).encode()
