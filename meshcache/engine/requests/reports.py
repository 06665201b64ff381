"""Collect the statistics of all members, for the dashboard and the command line.

A report is built outside the engine. Requests that arrive meanwhile share it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, TypeAlias, final

from meshcache.engine.cluster.calls import Answer, Loss
from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.cluster.peers import Peer
from meshcache.engine.context import Context
from meshcache.engine.effects import MakeReport
from meshcache.engine.ops import Reports, Ticket
from meshcache.engine.tasks import Gather
from meshcache.model import NodeId
from meshcache.wire.messages import GetReport, Reason, Refused, Report
from meshcache.wire.outgoing import Route

MAX_WAITERS: Final = 64
"""Requests that may wait for one report; more are refused."""

_Found: TypeAlias = tuple[NodeId, bytes] | None


@final
class ReportCollector:
    """Reports of this node and of others. Confined to the I/O thread."""

    def __init__(self, context: Context, cluster: Cluster) -> None:
        self._context = context
        self._peers = cluster.peers
        self._calls = cluster.calls
        self._waiters: list[Callable[[bytes], None]] = []
        self._deadline = 0.0

    def collect(self, ticket: Ticket) -> None:
        """Request a report from every live node. Silent nodes are left out."""
        peers = list(self._peers)

        def done(found: tuple[_Found, ...]) -> None:
            self._context.complete(ticket, Reports(tuple(filter(None, found))))

        gather: Gather[_Found] = Gather(1 + len(peers), None, done)
        # A slow report must not mark its node as silent: it may still serve reads.
        for index, peer in enumerate(peers, 1):
            record = partial(_record_reply, gather, index, peer)
            self._calls.request(peer, GetReport, record, may_be_slow=True)
        me = self._context.me.node_id
        if not self._add_waiter(lambda body: gather.put(0, (me, body))):
            gather.put(0, None)

    def serve(self, route: Route, message: GetReport) -> None:
        """Reply with this node's report when it is ready."""
        if not self._add_waiter(
            lambda body: self._context.reply(route, Report(message.rid, body))
        ):
            self._context.reply(route, Refused(message.rid, Reason.OVERLOADED))

    def on_report_made(self, body: bytes) -> None:
        """Pass a finished report to all waiting requests."""
        waiters, self._waiters = self._waiters, []
        for callback in waiters:
            callback(body)

    def _add_waiter(self, callback: Callable[[bytes], None]) -> bool:
        """Register a callback for the next report; False if too many are waiting."""
        now = self._context.now
        if now >= self._deadline:
            # The previous report never arrived, and its requests have timed out.
            self._waiters.clear()
        if len(self._waiters) >= MAX_WAITERS:
            return False
        if not self._waiters:
            self._deadline = now + self._context.config.request_timeout
            self._context.out.append(MakeReport())
        self._waiters.append(callback)
        return True


def _record_reply(
    gather: Gather[_Found], index: int, peer: Peer, answer: Answer | Loss
) -> None:
    body = answer.body if isinstance(answer, Report) else None
    gather.put(index, None if body is None else (peer.member.node_id, body))
