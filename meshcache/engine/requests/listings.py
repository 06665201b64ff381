"""List another host's keys, one page at a time."""

from __future__ import annotations

from functools import partial

from meshcache.engine.cluster.calls import Answer, Loss
from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.context import Context
from meshcache.engine.ops import Closed, FindKeys, Listing, Ticket
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.store.listing import list_keys
from meshcache.wire.gateways import ListStoredKeys
from meshcache.wire.messages import Listed, ListKeys, Reason, Refused
from meshcache.wire.outgoing import Route


def request_listing(
    context: Context, cluster: Cluster, ticket: Ticket, op: FindKeys
) -> None:
    """Request a page from a host. The outcome is `Closed` if it does not reply."""

    def done(answer: Answer | Loss) -> None:
        if isinstance(answer, Listed):
            context.complete(ticket, Listing(answer.cursor, answer.keys))
        else:
            context.complete(ticket, Closed())

    peer = cluster.peers.find_usable(op.host_id)
    if peer is None:
        done(Loss.GONE)
    else:
        kind = ListStoredKeys if op.any_state else ListKeys
        build = partial(kind, prefix=op.prefix, cursor=op.cursor)
        cluster.calls.request(peer, build, done)


def serve_listing(
    context: Context,
    manager: PartitionManager,
    route: Route,
    message: ListKeys | ListStoredKeys,
) -> None:
    """Reply with a page of this host's keys."""

    def done(found: tuple[int, list[bytes]]) -> None:
        cursor, keys = found
        context.reply(route, Listed(message.rid, cursor, tuple(keys)))

    steps = list_keys(
        manager.store,
        message.prefix,
        message.cursor,
        context.now,
        any_state=isinstance(message, ListStoredKeys),
    )
    on_blocked = partial(context.reply, route, Refused(message.rid, Reason.OVERLOADED))
    context.run(steps, done, on_blocked)
