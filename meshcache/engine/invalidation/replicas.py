"""Find the backups that a removal or a successful `add` must reach before it returns.

Replication is asynchronous. Without this, a delete would be undone, or a lock granted
twice, if the owner died just after confirming it. And a backup would keep serving a key
whose owner is down. The caller sends the changes (`operations/remote/backups.py`).
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial
from typing import Final

from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.context import Context
from meshcache.engine.invalidation.receiver import acknowledge
from meshcache.engine.ops import BackupChanges, RouteToBackups, Ticket
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.partitions.turnover import list_leavers, list_newcomers
from meshcache.engine.tasks import Gather
from meshcache.hashing import key_hash, partition_of
from meshcache.model import OLDEST_REVISION
from meshcache.store.recovery.removal import update_backup
from meshcache.store.store import StoreSteps
from meshcache.wire.messages import Item
from meshcache.wire.outgoing import Route
from meshcache.wire.recovery import DeleteReplicas

MESSAGE_BYTES: Final = 64_000


def route_to_backups(
    context: Context,
    manager: PartitionManager,
    cluster: Cluster,
    ticket: Ticket,
    op: RouteToBackups,
) -> None:
    """Group changes by backup, and make those that the caller cannot send."""
    by_host: dict[bytes, list[Item]] = {}
    partitions = [partition_of(key_hash(change.key)) for change in op.changes]
    newcomers = list_newcomers(manager.outbox, manager.store.shared.host, context.now)
    current = manager.ownership.find_backups(partitions)
    earlier = manager.ownership.find_backups(partitions, newcomers)
    leavers = list_leavers(manager.outbox, cluster.peers.host_ids)
    for change, *backups in zip(op.changes, current, earlier, strict=True):
        for backup in dict.fromkeys(backups + leavers):
            by_host.setdefault(backup, []).append(change)
    local, direct, requests = by_host.pop(context.me.host_id, []), {}, []
    for host_id, changes in by_host.items():
        peer = cluster.peers.find_usable(host_id)
        if peer is not None and peer.member.revision > OLDEST_REVISION:
            direct[host_id] = changes
        elif peer is not None and (keys := [c.key for c in changes if not c.ttl_ms]):
            step = MESSAGE_BYTES // max(map(len, keys)) + 1
            starts = range(0, len(keys), step)
            requests += [(peer, tuple(keys[at : at + step])) for at in starts]
    gather = Gather[object](
        len(requests) + 1,
        None,
        lambda _: context.complete(ticket, BackupChanges(direct)),
    )
    for index, (peer, batch) in enumerate(requests, 1):
        cluster.calls.request(
            peer, partial(DeleteReplicas, keys=batch), partial(gather.put, index)
        )
    context.run(
        _update(context, manager, local),
        partial(gather.put, 0),
        partial(gather.put, 0, None),
    )


def serve_delete(
    context: Context, manager: PartitionManager, route: Route, message: DeleteReplicas
) -> None:
    """Delete keys from this host's backups for a host of release 0.3, and reply."""
    steps = _update(context, manager, (Item(k, b"", 0, when=0) for k in message.keys))
    context.run(steps, lambda _: acknowledge(context, manager, route, message.rid))


def _update(
    context: Context, manager: PartitionManager, changes: Iterable[Item]
) -> StoreSteps[None]:
    for change in changes:
        yield from update_backup(manager.store, change, context.clock)
