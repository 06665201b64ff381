"""Delete keys from their backups before the delete returns.

Replication is asynchronous. Without this, a delete would be undone if the owner died
just after confirming it, and a backup would keep serving a key whose owner is down.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Final

from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.context import Context
from meshcache.engine.invalidation.receiver import acknowledge
from meshcache.engine.ops import Done, InvalidateReplicas, Ticket
from meshcache.engine.partitions.transitions import PartitionManager
from meshcache.engine.partitions.turnover import list_leavers, list_newcomers
from meshcache.engine.tasks import Gather
from meshcache.hashing import key_hash, partition_of
from meshcache.store.partitions import State
from meshcache.store.recovery.removal import remove_replica
from meshcache.store.store import StoreSteps
from meshcache.wire.outgoing import Route
from meshcache.wire.recovery import DeleteReplicas

__all__ = ["delete_replicas", "serve_delete"]

MESSAGE_BYTES: Final = 64_000


def delete_replicas(
    context: Context,
    manager: PartitionManager,
    cluster: Cluster,
    ticket: Ticket,
    op: InvalidateReplicas,
) -> None:
    """Ask the reachable backups to delete keys, and wait one timeout at most."""
    by_backup: dict[bytes, list[bytes]] = {}
    partitions = [partition_of(hashed) for _, hashed in op.keys]
    newcomers = list_newcomers(manager.outbox, manager.store.shared.host, context.now)
    current = manager.ownership.find_backups(partitions)
    earlier = manager.ownership.find_backups(partitions, newcomers)
    leavers = list_leavers(manager.outbox, cluster.peers.host_ids)
    for (key, _), *backups in zip(op.keys, current, earlier, strict=True):
        for backup in dict.fromkeys(backups + leavers):
            by_backup.setdefault(backup, []).append(key)
    local, requests = by_backup.pop(context.me.host_id, []), []
    for host_id, keys in by_backup.items():
        peer = cluster.peers.find_usable(host_id)
        if peer is None:
            continue
        step = MESSAGE_BYTES // max(map(len, keys)) + 1
        starts = range(0, len(keys), step)
        requests += [(peer, tuple(keys[at : at + step])) for at in starts]
    gather = Gather[object](
        len(requests) + 1, None, lambda _: context.complete(ticket, Done())
    )
    for index, (peer, batch) in enumerate(requests, 1):
        cluster.calls.request(
            peer, partial(DeleteReplicas, keys=batch), partial(gather.put, index)
        )
    context.run(
        _delete(context, manager, local),
        partial(gather.put, 0),
        partial(gather.put, 0, None),
    )


def serve_delete(
    context: Context, manager: PartitionManager, route: Route, message: DeleteReplicas
) -> None:
    """Delete keys from this host's backups, and then reply."""
    steps = _delete(context, manager, message.keys)
    context.run(steps, lambda _: acknowledge(context, manager, route, message.rid))


def _delete(
    context: Context, manager: PartitionManager, keys: Iterable[bytes]
) -> StoreSteps[None]:
    store = manager.store
    for key in keys:
        if store.shared.get_state(partition_of(key_hash(key))) is State.BACKUP:
            yield from remove_replica(store, key, context.clock)
