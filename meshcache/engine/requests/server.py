"""The entry point for other hosts' reads, writes, loads, listings and reports."""

from __future__ import annotations

import struct
from functools import partial
from typing import Final, final

from meshcache.engine import ops
from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.context import Context
from meshcache.engine.dispatch import Dispatch
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.requests.immediate import RequestHandler
from meshcache.engine.requests.listings import request_listing, serve_listing
from meshcache.engine.requests.loads import LoadServer
from meshcache.engine.requests.reports import ReportCollector
from meshcache.engine.requests.waiting import Fetch, WaitingRequests
from meshcache.engine.tasks import Task
from meshcache.wire.gateways import ListMatchingKeys
from meshcache.wire.handover import FetchKeys, KeysFetched
from meshcache.wire.messages import Cancel, LeaseRelease, LeaseSet
from meshcache.wire.outgoing import Route
from meshcache.wire.reports import GetReport
from meshcache.wire.requests import (
    LOAD,
    READ_WAIT,
    Request,
    asks_for_notes,
    check_key,
    decode_deadline,
    decode_load,
    decode_write,
)


@final
class RequestServer:
    """Serves the requests of other hosts. Confined to the I/O thread.

    *fetch* brings keys that are still on their way to this host.

    Attributes:
        immediate: serves requests that need no waiting, on any thread.
        waiting, loads: serve those that do.
    """

    def __init__(
        self,
        context: Context,
        manager: PartitionManager,
        cluster: Cluster,
        dispatch: Dispatch,
        fetch: Fetch,
    ) -> None:
        self._context = context
        self._fetch = fetch
        parts = context, manager, cluster
        self.immediate: Final = RequestHandler(*parts)
        self.waiting: Final = WaitingRequests(*parts, fetch)
        self.loads: Final = LoadServer(*parts, fetch)
        loads, reports = self.loads, ReportCollector(context, cluster)
        cluster.peer_dropped.connect(
            lambda peer: loads.drop_member(peer.member.node_id)
        )

        cluster.hosts.checking.connect(loads.release_after_pause)

        dispatch.on_request(FetchKeys, self._fetch_keys)
        dispatch.on_request(
            ListMatchingKeys, partial(serve_listing, context, manager, cluster)
        )
        dispatch.on_request(GetReport, reports.serve)
        dispatch.on_message(Cancel, lambda route, m: loads.cancel(route, m.rid))
        dispatch.on_message(LeaseSet, lambda _, m: loads.leases.receive(m))
        dispatch.on_message(LeaseRelease, lambda _, m: loads.leases.receive(m))
        dispatch.on_operation(ops.FindKeys, partial(request_listing, context, cluster))
        dispatch.on_operation(ops.GetReports, reports.collect)
        dispatch.on_operation(ops.ReportMade, reports.on_report_made)
        dispatch.on_operation(ops.EndLoad, lambda _, op: loads.leases.end(op))
        dispatch.on_operation(ops.RunEnded, lambda _, op: loads.on_run_ended(op))
        dispatch.on_operation(ops.Register, lambda _, op: loads.register(op))

    def serve(self, route: Route, request: Request) -> None:
        """Start a waiting request. A refused or malformed one gets an empty reply."""
        context, (kind, number, epoch, strings) = self._context, request
        done = partial(context.respond, route, number)
        if context.leaving or epoch != context.me.epoch:
            done([])
            return
        try:
            if kind == LOAD:
                start = partial(self.loads.serve, route, number, decode_load(strings))
            elif kind == READ_WAIT:
                start = partial(
                    context.run, self.waiting.read([*map(check_key, strings)]), done
                )
            else:
                write = self.waiting.write(
                    *decode_write(strings),
                    deadline=decode_deadline(strings),
                    has_notes=asks_for_notes(strings),
                )
                start = partial(context.run, write, done)
        except (struct.error, ValueError):
            done([])
        else:
            start()

    def _fetch_keys(self, route: Route, message: FetchKeys) -> Task[None]:
        """Fetch arriving keys for a sibling, and reply when they are in the store."""
        failed = yield from self._fetch(message.keys)
        self._context.reply(route, KeysFetched(message.rid, 0, (), (*failed,)))

    def update_gauges(self) -> None:
        """Set the gauges of loads. Thread-safe."""
        self._context.counters.waiting = self.loads.waiting
        self._context.counters.running = self.loads.running
