"""Find the hosts that gossip, but whose data ports this node cannot connect to.

Only a connection that fails counts. A kernel accepts connections however busy its
processes are, so a port that is merely late is open. One open port serves a whole host.

A host cannot see that its own ports are closed. So the others ask it to check its
health (`withdrawal`), and meanwhile give no partitions to one that has just joined.
"""

from __future__ import annotations

from functools import partial
from typing import Final, final

from meshcache.engine.cluster.calls import Calls
from meshcache.engine.cluster.liveness import Liveness
from meshcache.engine.cluster.peers import Peer, Peers
from meshcache.engine.context import Context
from meshcache.model import PortState
from meshcache.wire.recovery import CheckHealth

_OPEN: Final = frozenset({PortState.ANSWERS, PortState.SILENT})


@final
class DataPorts:
    """What the latest tests say about each host's ports. Confined to the I/O thread."""

    def __init__(
        self, context: Context, peers: Peers, calls: Calls, liveness: Liveness
    ) -> None:
        self._context = context
        self._peers = peers
        self._calls = calls
        self._liveness = liveness

    def _list_direct(self, host_id: bytes) -> list[Peer]:
        """Return the nodes of a host that are not reached through a sibling."""
        peers, locate = self._peers.list_on_host(host_id), self._liveness.locate
        return [peer for peer in peers if locate(peer)[0] == peer.member.address]

    def is_open(self, host_id: bytes) -> bool:
        """Return whether a data port of a host has accepted a connection."""
        states = {peer.port_state for peer in self._list_direct(host_id)}
        return self._liveness.ask_port is None or bool(states & _OPEN)

    def is_closed(self, host_id: bytes) -> bool:
        """Return whether the connections to all of them have failed."""
        states = {peer.port_state for peer in self._list_direct(host_id)}
        return states == {PortState.CLOSED}

    def test(self, host_id: bytes) -> None:
        """Test a port that was open again, or else all of them if one was closed."""
        peers = self._list_direct(host_id)
        has_closed = any(peer.port_state is PortState.CLOSED for peer in peers)
        known = [peer for peer in peers if peer.port_state in _OPEN]
        for peer in known[:1] or (peers if has_closed else peers[:1]):
            self._context.run(self._liveness.test_port(peer))

    def report_closed(self) -> None:
        """Test the owners that have a closed port, and tell those with no other."""
        found = {
            peer.member.host_id: peer
            for peer in self._peers
            if peer.port_state is PortState.CLOSED
            if peer.usable and peer.member.weight
        }
        found.pop(self._context.me.host_id, None)
        for host_id, peer in found.items():
            if self.is_closed(host_id):
                store = peer.member.store
                request = partial(
                    CheckHealth, store=store, withdraw_reason=0, is_empty=False
                )
                self._context.run(self._calls.ask(peer, request, may_be_slow=True))
            self.test(host_id)
