"""Compare the members' partition tables, so that a caller can wait for agreement."""

from __future__ import annotations

from functools import partial
from typing import final

from meshcache.engine.cluster.calls import Answer, Calls, Loss
from meshcache.engine.cluster.peers import Peer, Peers
from meshcache.engine.cluster.router import Router
from meshcache.engine.context import Context
from meshcache.engine.ops import GetTables, TableDigests, Ticket
from meshcache.engine.tasks import Gather
from meshcache.wire.messages import GetTableDigest, TableDigest
from meshcache.wire.outgoing import Route


@final
class TableComparison:
    """Requests and serves table epochs. Confined to the I/O thread."""

    def __init__(
        self, context: Context, peers: Peers, router: Router, calls: Calls
    ) -> None:
        self._context = context
        self._peers = peers
        self._router = router
        self._calls = calls

    def collect_digests(self, ticket: Ticket, op: GetTables) -> None:
        """Ask nodes for their table's epoch."""
        owners = (peer for peer in self._peers if peer.member.routable)
        peers = list(map(self._peers.get, op.nodes) if op.nodes else owners)
        gather = Gather[int | None](
            1 + len(peers),
            None,
            lambda epochs: self._context.complete(ticket, TableDigests(epochs)),
        )
        for index, peer in enumerate(peers, 1):
            if peer is None:
                gather.put(index, None)
            else:
                self._calls.request(
                    peer, GetTableDigest, partial(_record_reply, gather, index)
                )
        gather.put(0, self._router.table.epoch)

    def probe_avoided(self, peer: Peer) -> None:
        """Probe an avoided peer. Any reply makes it usable again."""

        def end(_answer: Answer | Loss) -> None:
            peer.is_probed = False

        if not peer.is_probed:
            peer.is_probed = True
            self._calls.request(peer, GetTableDigest, end, avoided_too=True)

    def serve(self, route: Route, message: GetTableDigest) -> None:
        """Reply with the epoch of this node's table."""
        answer = TableDigest(message.rid, self._router.table.epoch)
        self._context.reply(route, answer)


def _record_reply(
    gather: Gather[int | None], index: int, answer: Answer | Loss
) -> None:
    gather.put(index, answer.table if isinstance(answer, TableDigest) else None)
