"""List another host's keys, one page at a time."""

from __future__ import annotations

from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.context import Context
from meshcache.engine.ops import Closed, FindKeys, Listing, Ticket
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.tasks import Task
from meshcache.store.access import LockUnavailable
from meshcache.store.listing import list_keys
from meshcache.wire.gateways import ListMatchingKeys
from meshcache.wire.messages import Data, Listed, Reason, Refused
from meshcache.wire.outgoing import Route


def request_listing(
    context: Context, cluster: Cluster, ticket: Ticket, op: FindKeys
) -> Task[None]:
    """Request a page from a host. The outcome is `Closed` if it does not reply."""
    peer = cluster.peers.find_usable(op.host_id)

    def build(rid: int, epoch: int) -> Data:
        return ListMatchingKeys(
            rid, epoch, op.prefix, op.cursor, op.globs, op.any_state
        )

    answer = peer and (yield from cluster.calls.ask(peer, build))
    if isinstance(answer, Listed):
        context.complete(ticket, Listing(answer.cursor, answer.keys))
    else:
        context.complete(ticket, Closed())


def serve_listing(
    context: Context,
    manager: PartitionManager,
    cluster: Cluster,
    route: Route,
    message: ListMatchingKeys,
) -> Task[None]:
    """Reply with a page of this host's keys."""
    try:
        cursor, keys = yield from list_keys(
            manager.store,
            message.prefix,
            message.cursor,
            context.now,
            globs=message.globs,
            any_state=message.any_state,
            unfed=manager.ownership.find_unfed_backups(cluster.swim.members()),
        )
    except LockUnavailable:
        context.reply(route, Refused(message.rid, Reason.OVERLOADED))
    else:
        context.reply(route, Listed(message.rid, cursor, tuple(keys)))
