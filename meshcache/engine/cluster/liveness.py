"""Tell a node that is busy from one that has failed, by asking its data port.

A node's engine needs the GIL, so busy threads can delay it for seconds. Its data port
does not. So lateness alone proves nothing, and only starts a *check* of that port. A
node that passes it is *busy*: it keeps its callers, its backups and its membership.

A suspect that stays busy for `MAX_BUSY_SECONDS` is declared dead all the same, because
its Python may have stopped for good.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, final

from meshcache.engine.cluster.peers import Peer, Peers
from meshcache.engine.context import HEARTBEAT_INTERVAL, Context
from meshcache.engine.dispatch import Signal
from meshcache.engine.tasks import Future, Task
from meshcache.membership.machine import Swim
from meshcache.model import PortState, State

MAX_CHECK_SECONDS: Final = 2.0
"""A check takes the second half of `request_timeout`, but no longer than this."""

MAX_BUSY_SECONDS: Final = 15.0

KEEP_SECONDS: Final = 60.0
"""How long the connections to a node stay open after its last check."""


def extend_if_busy(timeout: float, peer: Peer | None) -> float:
    """Return a timeout that outlasts the verdict on a *peer*, even if it is busy."""
    return timeout + (MAX_BUSY_SECONDS if peer is not None and peer.is_busy else 0.0)


@final
class Liveness:
    """The checks of other nodes' data ports. Confined to the I/O thread.

    Attributes:
        timeout: seconds for which a check waits.
        ask_port: begins the check of a peer at an address, whose result goes to
            `record`. It is None if this node makes no direct requests.
        find_port_holder: see `ZmqTransport.find_port_holder`.
        found_busy: emitted with a late peer that has passed a check.
        found_silent: emitted with a busy peer that has failed one.
    """

    def __init__(self, context: Context, peers: Peers, swim: Swim) -> None:
        self._context = context
        self._peers = peers
        self._swim = swim
        self._waiting: dict[Peer, Future[PortState]] = {}
        self._asked: dict[Peer, tuple[str, float]] = {}
        self._suspected: dict[Peer, float] = {}
        self.timeout: Final = min(context.config.request_timeout / 2, MAX_CHECK_SECONDS)
        self.ask_port: Callable[[Peer, str], None] | None = None
        self.find_port_holder: Callable[[str], tuple[str, str] | None] = lambda _: None
        self.found_busy: Final = Signal[[Peer]]()
        self.found_silent: Final = Signal[[Peer]]()

    def list_addresses(self) -> set[str]:
        """Return the addresses that have been checked lately. Thread-safe."""
        return {address for address, _ in self._asked.copy().values()}

    def locate(self, peer: Peer) -> tuple[str, str]:
        """Return both addresses of a peer; behind a firewall, of its port holder."""
        direct = peer.member.address, peer.member.data_address
        return self.find_port_holder(peer.member.data_address) or direct

    def test_port(self, peer: Peer) -> Task[PortState]:
        """Ask a peer's data port for a reply, unless that is being done already."""
        control, address = self.locate(peer)
        is_alone = self._peers.host_ids.keys() <= {self._context.me.host_id}
        if self.ask_port is None or is_alone or control != peer.member.address:
            return PortState.SILENT
        if (state := self._waiting.get(peer)) is None:
            self._waiting[peer] = state = Future()
            self._asked[peer] = address, self._context.now
            self.ask_port(peer, address)
        return (yield from state.wait())

    def record(self, peer: Peer, state: PortState) -> None:
        """Handle the result of `ask_port`."""
        was_busy = peer.is_busy
        peer.record_port(state)
        if state is not PortState.ANSWERS:
            self._asked.pop(peer, None)
            if was_busy:
                self.found_silent.emit(peer)
        self._waiting.pop(peer).set(state)

    def check(self, peer: Peer) -> Task[bool]:
        """Return whether a late peer is busy. A recent answer counts again."""
        asked = None if peer in self._waiting else self._asked.get(peer)
        is_recent = asked and self._context.now < asked[1] + self.timeout / 2
        if not (peer.is_busy and is_recent):
            state = yield from self.test_port(peer)
            if state is PortState.ANSWERS and peer in self._asked:
                peer.mark_busy()
            else:
                peer.end_busy()
        if peer.is_busy:
            self.found_busy.emit(peer)
        return peer.is_busy

    def defer_verdict(self, peer: Peer, is_used: Callable[[Peer], bool]) -> Task[None]:
        """Keep a new suspect from being declared dead, for as long as it is busy.

        A node that has nothing to do with it leaves that check to its watchers.
        """
        node_id = peer.member.node_id
        self._suspected[peer] = since = self._context.now
        self._swim.set_grace(node_id, MAX_BUSY_SECONDS)
        # Most suspicions are refuted sooner, and then cost the suspect nothing.
        yield min(self._swim.settings.probe_interval, HEARTBEAT_INTERVAL)
        while self._is_suspect(peer, since):
            is_concerned = peer.avoided or peer in self._asked or is_used(peer)
            needs_check = is_concerned or self._swim.is_watching(node_id)
            grants_grace = not needs_check or (yield from self.check(peer))
            if not self._is_suspect(peer, since):
                return
            self._swim.set_grace(node_id, MAX_BUSY_SECONDS if grants_grace else 0.0)
            yield HEARTBEAT_INTERVAL

    def _is_suspect(self, peer: Peer, since: float) -> bool:
        return peer.member.state is State.SUSPECT and self._suspected.get(peer) == since

    def forget(self, peer: Peer) -> None:
        """Forget a peer that is no longer a member."""
        peer.end_busy()
        self._asked.pop(peer, None)
        self._suspected.pop(peer, None)

    def expire(self) -> None:
        """Drop the results of old checks. A peer that stays late gets new ones."""
        for peer, (_, asked_at) in [*self._asked.items()]:
            age = 0.0 if peer in self._waiting else self._context.now - asked_at
            if age > KEEP_SECONDS:
                del self._asked[peer]
            if age > KEEP_SECONDS or (age > 2 * self.timeout and peer.usable):
                peer.end_busy()
