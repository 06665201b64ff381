"""The CLUSTER command.

Redis Cluster clients connect to a separate port, which only the slot map names. That
is how the gateway knows which connections may be sent a MOVED redirection.
"""

from __future__ import annotations

from meshcache.atomic.redis import resp
from meshcache.gateways.connection import Response
from meshcache.gateways.parsing import Request
from meshcache.gateways.redis.commands import (
    command,
    quote,
)
from meshcache.gateways.redis.session import Session
from meshcache.gateways.redis.slots import SLOTS, Shard, hash_slot


@command("cluster", -2)
def cluster(session: Session, request: Request) -> Response:
    topology = session.gateway.topology
    shards = topology.get_shards()
    match request[1].upper(), request[2:]:
        case b"SLOTS", []:
            return resp.array(map(_encode_slot_range, shards))
        case b"SHARDS", []:
            return resp.array(_encode_shard(each, session.protocol) for each in shards)
        case b"NODES", []:
            lines = (_format_node(shard, topology.node_id) for shard in shards)
            return resp.bulk("".join(lines).encode())
        case b"INFO", []:
            return resp.bulk(_format_info(len(shards), topology.epoch).encode())
        case b"KEYSLOT", [key]:
            return resp.integer(hash_slot(key))
        case b"MYID", []:
            return resp.bulk(topology.node_id.encode())
    advice = "members join and leave automatically"
    raise session.refuse(f"CLUSTER {quote(request[1].upper())}", advice)


@command("readonly readwrite asking", 1, "fast")
def readonly(session: Session, request: Request) -> Response:
    return resp.OK


def _encode_slot_range(shard: Shard) -> bytes:
    host, node_id = resp.bulk(shard.host.encode()), resp.bulk(shard.node_id.encode())
    node = resp.array([host, resp.integer(shard.port), node_id, resp.array([])])
    return resp.array([resp.integer(shard.first), resp.integer(shard.last), node])


def _encode_shard(shard: Shard, protocol: int) -> bytes:
    node = {
        b"id": resp.bulk(shard.node_id.encode()),
        b"port": resp.integer(shard.port),
        b"ip": resp.bulk(shard.host.encode()),
        b"endpoint": resp.bulk(shard.host.encode()),
        b"role": resp.bulk(b"master"),
        b"replication-offset": resp.ZERO,
        b"health": resp.bulk(b"online"),
    }
    fields = {
        b"slots": resp.array([resp.integer(shard.first), resp.integer(shard.last)]),
        b"nodes": resp.array([resp.mapping(node, protocol)]),
    }
    return resp.mapping(fields, protocol)


def _format_node(shard: Shard, own_id: str) -> str:
    flags = "myself,master" if shard.node_id == own_id else "master"
    return (
        f"{shard.node_id} {shard.host}:{shard.port}@{shard.port} {flags} - 0 0 1 "
        f"connected {shard.first}-{shard.last}\n"
    )


def _format_info(size: int, epoch: int) -> str:
    fields = {
        "cluster_state": "ok" if size else "fail",
        "cluster_slots_assigned": SLOTS,
        "cluster_slots_ok": SLOTS,
        "cluster_slots_pfail": 0,
        "cluster_slots_fail": 0,
        "cluster_known_nodes": size,
        "cluster_size": size,
        "cluster_current_epoch": epoch,
        "cluster_my_epoch": epoch,
    }
    return "".join(f"{name}:{value}\r\n" for name, value in fields.items())
