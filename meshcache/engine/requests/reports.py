"""Collect the statistics of all members, for the dashboard and the command line.

A report is built outside the engine. Requests that arrive meanwhile share it.
"""

from __future__ import annotations

from typing import Final, final

from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.cluster.peers import Peer
from meshcache.engine.context import Context
from meshcache.engine.effects import MakeReport
from meshcache.engine.ops import GetReports, ReportMade, Reports, Ticket
from meshcache.engine.tasks import Future, Task
from meshcache.wire.messages import GetReport, Reason, Refused, Report
from meshcache.wire.outgoing import Route

MAX_WAITERS: Final = 64
"""Requests that may wait for one report; more are refused."""


@final
class ReportCollector:
    """Reports of this node and of others. Confined to the I/O thread."""

    def __init__(self, context: Context, cluster: Cluster) -> None:
        self._context = context
        self._peers = cluster.peers
        self._calls = cluster.calls
        self._report: Future[bytes] = Future()
        self._waiters = 0
        self._deadline = 0.0

    def collect(self, ticket: Ticket, _op: GetReports) -> Task[None]:
        """Request a report from every live node. Silent nodes are left out."""
        context, peers = self._context, [*self._peers]
        nodes = context.me.node_id, *(peer.member.node_id for peer in peers)
        bodies = yield from context.run_all([self._make(), *map(self._ask, peers)])
        pairs = zip(nodes, bodies, strict=True)
        found = tuple((node, body) for node, body in pairs if body is not None)
        context.complete(ticket, Reports(found))

    def _ask(self, peer: Peer) -> Task[bytes | None]:
        # A slow report must not mark its node as silent: it may still serve reads.
        answer = yield from self._calls.ask(peer, GetReport, may_be_slow=True)
        return answer.body if isinstance(answer, Report) else None

    def serve(self, route: Route, message: GetReport) -> Task[None]:
        """Reply with this node's report when it is ready."""
        if (body := (yield from self._make())) is None:
            self._context.reply(route, Refused(message.rid, Reason.OVERLOADED))
        else:
            self._context.reply(route, Report(message.rid, body))

    def on_report_made(self, _ticket: Ticket, op: ReportMade) -> None:
        """Pass a finished report to all waiting requests."""
        self._waiters = 0
        self._report.set(op.body)

    def _make(self) -> Task[bytes | None]:
        """Return this node's next report; None if too many are waiting for it."""
        now = self._context.now
        # After the deadline, the requests for the previous report have timed out.
        if not self._waiters or now >= self._deadline:
            self._report, self._waiters = Future(), 0
            self._deadline = now + self._context.config.request_timeout
            self._context.out.append(MakeReport())
        if self._waiters >= MAX_WAITERS:
            return None
        self._waiters += 1
        return (yield from self._report.wait())
