"""Find the live hosts that this node cannot reach.

Membership keeps a host alive as long as any member reaches its control port. That
hides two faults: a broken link between two hosts, and a closed data port.
"""

from __future__ import annotations

from typing import Final, final

from meshcache.engine.cluster.peers import Peer, Peers
from meshcache.engine.context import Context
from meshcache.model import State

SILENCE_SECONDS: Final = 10.0
"""How long a live host may be silent. A dead one is not alive for that long."""

REPORTED_PORT_FAILURES: Final = 4
"""Failed connections in a row after which a data port is reported."""

UNREACHABLE_PORT_FAILURES: Final = 10
"""Those after which calls stop waiting for its host to withdraw; see `ports`."""


@final
class Reachability:
    """The broken links of this node. Confined to the I/O thread.

    Attributes:
        broken: a description of each, by host id. Any thread may read it.
        unreachable: those hosts that calls no longer wait for. Likewise.
    """

    def __init__(self, context: Context, peers: Peers) -> None:
        self._context = context
        self._peers = peers
        self._silent_since: dict[bytes, float] = {}
        self.broken: dict[bytes, str] = {}
        self.unreachable: set[bytes] = set()

    def check(self) -> None:
        """Update `broken`, and its gauge."""
        context, silent_since, broken = self._context, {}, {}
        may_withdraw = set[bytes]()
        for host_id in self._peers.host_ids.keys() - {context.me.host_id}:
            peers = self._peers.list_on_host(host_id)
            if all(peer.is_silent or peer.is_unlinked for peer in peers):
                since = self._silent_since.get(host_id, context.now)
                silent_since[host_id] = since
                alive = [p.member for p in peers if p.member.state is State.ALIVE]
                if alive and context.now >= since + SILENCE_SECONDS:
                    broken[host_id] = (
                        f"host {alive[0].host!r} at {alive[0].address}, which only "
                        "other members reach"
                    )
            elif all(map(_has_closed_port, peers)):
                member = peers[0].member
                if max(p.port_failures for p in peers) < UNREACHABLE_PORT_FAILURES:
                    may_withdraw.add(host_id)
                broken[host_id] = (
                    f"the data port of host {member.host!r} at {member.data_address}"
                )
        self._silent_since, self.broken = silent_since, broken
        self.unreachable = broken.keys() - may_withdraw
        context.counters.hosts_unreachable = len(broken)


def _has_closed_port(peer: Peer) -> bool:
    return peer.port_failures >= REPORTED_PORT_FAILURES
