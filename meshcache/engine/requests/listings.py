"""List another host's keys, one page at a time."""

from __future__ import annotations

from functools import partial

from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.context import Context
from meshcache.engine.ops import Closed, FindKeys, Listing, Ticket
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.tasks import Task
from meshcache.store.access import LockUnavailable
from meshcache.store.listing import list_keys
from meshcache.wire.gateways import ListStoredKeys
from meshcache.wire.messages import Listed, ListKeys, Reason, Refused
from meshcache.wire.outgoing import Route


def request_listing(
    context: Context, cluster: Cluster, ticket: Ticket, op: FindKeys
) -> Task[None]:
    """Request a page from a host. The outcome is `Closed` if it does not reply."""
    kind = ListStoredKeys if op.any_state else ListKeys
    request = partial(kind, prefix=op.prefix, cursor=op.cursor)
    peer = cluster.peers.find_usable(op.host_id)
    answer = peer and (yield from cluster.calls.ask(peer, request))
    if isinstance(answer, Listed):
        context.complete(ticket, Listing(answer.cursor, answer.keys))
    else:
        context.complete(ticket, Closed())


def serve_listing(
    context: Context,
    manager: PartitionManager,
    route: Route,
    message: ListKeys | ListStoredKeys,
) -> Task[None]:
    """Reply with a page of this host's keys."""
    try:
        cursor, keys = yield from list_keys(
            manager.store,
            message.prefix,
            message.cursor,
            context.now,
            any_state=isinstance(message, ListStoredKeys),
        )
    except LockUnavailable:
        context.reply(route, Refused(message.rid, Reason.OVERLOADED))
    else:
        context.reply(route, Listed(message.rid, cursor, tuple(keys)))
