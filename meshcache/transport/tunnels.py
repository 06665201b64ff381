"""Reaching a worker through its host's fixed port when a firewall blocks its own.

Every link first tries a direct connection, and keeps trying. If a link to a port of the
worker range does not connect promptly, its frames go through a tunnel to the fixed port
of the same address, where `Relay` passes them on. The engine sees an ordinary link.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import Final, NamedTuple, final

from meshcache.clock import NEVER, monotonic
from meshcache.config import Address
from meshcache.config.address import parse
from meshcache.transport.links import Link, Links
from meshcache.transport.ports import Ports
from meshcache.transport.sockets import Sockets
from meshcache.transport.traffic import Arrival
from meshcache.wire.relay import RelayEnvelope, RelayKind, unwrap_frame

DIRECT_HEAD_START: Final = 0.05
"""Seconds that a direct connection gets before a tunnel is requested."""

RETRY_INTERVAL: Final = 0.5
"""Seconds between requests for the same tunnel."""

TAKEOVER_GRACE: Final = 1.0
"""Seconds before membership is told that a tunnel broke. The port holder may have
exited, which says nothing about its siblings."""

CARRIER_LINGER: Final = 1.0
"""Seconds for which the link to a fixed port outlives its tunnels, to finish sending.

On a busy machine most direct connections miss their head start, and then succeed."""


@final
@dataclass(slots=True, eq=False)
class _Tunnel:
    link: Link
    envelope: RelayEnvelope
    entry: Address  # The fixed port of the worker's host.
    request_at: float
    grace_until: float = 0.0
    requested: float = 0.0
    carrier: Link | None = None  # The link to `entry`.
    is_open: bool = False
    last_reply: RelayEnvelope | None = None


@final
class Tunnels:
    """The tunnels of one node. Confined to the I/O thread.

    Args:
        sockets: the node's ZeroMQ sockets.
        direct: the links that may need a tunnel.
        carriers: the pool for links to fixed ports.
        ports: this node's. Other hosts are assumed to have the same fixed port.

    Attributes:
        deadline: when `receive` has work to do even if nothing arrives.
    """

    def __init__(
        self,
        sockets: Sockets,
        direct: Links,
        carriers: Links,
        ports: Ports,
    ) -> None:
        self._sockets = sockets
        self._direct = direct
        self._carriers = carriers
        self._ports = ports
        self._numbers = count(1)
        self._by_link: dict[Link, _Tunnel] = {}
        self._by_number: dict[int, _Tunnel] = {}
        self.deadline = NEVER

    def watch(self, link: Link) -> None:
        """Prepare a tunnel for a new link, if it leads into the worker range."""
        try:
            host, port = parse(link.endpoint)
        except ValueError:
            return
        entry = Address(host, self._ports.entry_port)
        if port not in self._ports.worker_range:
            return
        bulk, number = link.plane is self._sockets.data, next(self._numbers)
        tunnel = _Tunnel(
            link,
            RelayEnvelope(RelayKind.FORWARD, number, bulk, port),
            entry,
            request_at=link.used + DIRECT_HEAD_START,
        )
        link.tunnelled = True
        self._by_link[link] = self._by_number[number] = tunnel
        self.deadline = min(self.deadline, tunnel.request_at)

    def send(self, link: Link, frame: bytes) -> bool:
        """Send *frame* through the tunnel of *link*; return False if it is not open."""
        tunnel = self._by_link[link]
        carrier = tunnel.carrier
        if tunnel.is_open and carrier is not None and not carrier.socket.closed:
            link.used = monotonic()
            self._carriers.send(carrier, tunnel.envelope.wrap(frame))
            return True
        if tunnel.request_at == NEVER:
            tunnel.request_at = tunnel.requested + RETRY_INTERVAL
            self.deadline = min(self.deadline, tunnel.request_at)
        return False

    def find_port_holder(self, link: Link) -> tuple[str, str] | None:
        """Return the member address and open data address of the relay of *link*."""
        tunnel = self._by_link.get(link)
        if tunnel is None or tunnel.last_reply is None:
            return None
        host, reply = tunnel.entry.host, tunnel.last_reply
        return str(Address(host, reply.port)), str(Address(host, reply.data_port))

    def receive(self, ready: Mapping[object, int]) -> Iterator[Arrival]:
        """Yield the replies that came through tunnels, and open and close tunnels."""
        if not self._by_link and not self._carriers.by_address:
            return
        for arrival in self._carriers.receive(ready):
            unwrapped = unwrap_frame(arrival.frame)
            if unwrapped is not None:
                yield from self._handle_reply(*unwrapped)
        lost, connected = self._carriers.pop_lost(), self._carriers.pop_connected()
        now, self.deadline = monotonic(), NEVER
        for tunnel in list(self._by_link.values()):
            carrier = tunnel.carrier
            if tunnel.link.socket.closed or not tunnel.link.tunnelled:
                self._remove(tunnel)
                continue
            if carrier and (carrier.socket.closed or carrier.address in lost):
                self._interrupt(tunnel, now)
            if not tunnel.is_open:
                if carrier and carrier.address in connected:
                    tunnel.request_at = now
                self._try_to_open(tunnel, now)
        self._close_unused_carriers(now)

    def _close_unused_carriers(self, now: float) -> None:
        needed = {tunnel.carrier for tunnel in self._by_link.values()}
        for carrier in [*self._carriers.by_address.values()]:
            if carrier not in needed and now > carrier.used + CARRIER_LINGER:
                self._carriers.close(carrier.address)

    def _handle_reply(self, envelope: RelayEnvelope, frame: bytes) -> Iterator[Arrival]:
        tunnel = self._by_number.get(envelope.tunnel)
        if tunnel is None or tunnel.link.socket.closed or not tunnel.link.tunnelled:
            return
        link = tunnel.link
        if envelope.kind is not RelayKind.REPLY:
            tunnel.is_open = False
            self._direct.report_lost(link)
            return
        tunnel.last_reply = envelope
        if not tunnel.is_open:
            tunnel.is_open = True
            tunnel.request_at = NEVER
            self._direct.report_connected(link)
            self._direct.flush(link, partial(self.send, link))
        if frame:
            link.used = monotonic()
            yield Arrival(frame, link.address, inbound=False)

    def _try_to_open(self, tunnel: _Tunnel, now: float) -> None:
        link = tunnel.link
        if now >= tunnel.request_at:
            entry = str(tunnel.entry)
            name = f"{entry}/{link.plane.name}"
            existing = self._carriers.by_address.get(name)
            if existing is not None and existing.lost and not tunnel.requested:
                # A new link must not inherit the backoff of a long outage.
                self._carriers.close(name)
            tunnel.carrier = self._carriers.connect(name, entry, link.plane)
            if tunnel.carrier is not None:
                self._carriers.send(tunnel.carrier, tunnel.envelope.wrap())
            tunnel.requested = now
            # A lost link is tried again when it has something new to send.
            tunnel.request_at = NEVER if link.lost else now + RETRY_INTERVAL
        # A slow port holder is no evidence against the worker; a lost connection is.
        no_relay = tunnel.requested and (tunnel.carrier is None or tunnel.carrier.lost)
        if no_relay and link.failed and now >= tunnel.grace_until:
            self._direct.report_lost(link)
        self.deadline = min(self.deadline, tunnel.request_at)

    def _interrupt(self, tunnel: _Tunnel, now: float) -> None:
        if tunnel.is_open:
            tunnel.is_open = False
            tunnel.request_at, tunnel.grace_until = now, now + TAKEOVER_GRACE
            if tunnel.envelope.bulk:  # Requests and invalidations in flight are lost.
                self._direct.report_lost(tunnel.link)

    def _remove(self, tunnel: _Tunnel) -> None:
        link = tunnel.link
        del self._by_link[link], self._by_number[tunnel.envelope.tunnel]
        if tunnel.is_open and tunnel.envelope.bulk and not link.socket.closed:
            # The direct connection takes over, and replies on the old route are lost.
            self._direct.report_lost(link)
            self._direct.report_connected(link)


# --- Relaying frames from the host's fixed port to its other workers ----------------
#
# This is the receiving side of `tunnels`; `wire.relay` shows the path. The port holder
# has one link per plane to each sibling, which all callers share. It forwards only to
# the worker range of its own machine, and only for callers that passed the handshake.

MAX_CALLERS: Final = 4096
"""Tunnels per link that are notified when the sibling exits. Older ones time out."""


class RelayedRoute(NamedTuple):
    """The way back to the sender of a relayed frame."""

    connection: bytes
    envelope: RelayEnvelope


@final
class Relay:
    """Forwards and unwraps relayed frames. Confined to the I/O thread.

    Args:
        sockets: the node's ZeroMQ sockets.
        links: the pool for links to siblings.
        ports: where this node and its siblings listen.
        write: sends a frame on an incoming connection; False if that is closed.
    """

    def __init__(
        self,
        sockets: Sockets,
        links: Links,
        ports: Ports,
        write: Callable[[bytes, bytes], bool],
    ) -> None:
        self._sockets = sockets
        self._links = links
        self._ports = ports
        self._write = write
        self._callers: dict[str, dict[tuple[bytes, int], None]] = {}

    def accept(self, connection: bytes, wrapped: bytes) -> Arrival | None:
        """Handle a frame from the listener; return it if it is for this node."""
        unwrapped = unwrap_frame(wrapped)
        if unwrapped is None or unwrapped[0].kind > RelayKind.DELIVER:
            self._sockets.traffic.malformed += 1
            return None
        envelope, frame = unwrapped
        if envelope.kind is RelayKind.DELIVER:
            route = RelayedRoute(connection, envelope._replace(kind=RelayKind.RETURN))
        elif envelope.port == self._ports.address.port:
            route = RelayedRoute(
                connection, RelayEnvelope(RelayKind.REPLY, envelope.tunnel)
            )
        else:
            self._forward(connection, envelope, frame)
            return None
        if frame:
            return Arrival(frame, route, inbound=True)
        self.reply(route, b"")
        return None

    def reply(self, route: RelayedRoute, frame: bytes) -> None:
        """Send *frame* back, unless the connection is closed."""
        ports = self._ports
        envelope = route.envelope._replace(
            port=ports.address.port, data_port=ports.entry_data_port
        )
        self._write(route.connection, envelope.wrap(frame))

    def _forward(self, origin: bytes, envelope: RelayEnvelope, frame: bytes) -> None:
        sockets, ports = self._sockets, self._ports
        if envelope.port not in ports.worker_range:
            self._write(origin, RelayEnvelope(RelayKind.CLOSED, envelope.tunnel).wrap())
            return
        plane = sockets.data if envelope.bulk else sockets.control
        endpoint = str(Address(ports.local_host, envelope.port))
        name = f"{endpoint}/{plane.name}"
        callers = self._callers.setdefault(name, {})
        callers[origin, envelope.tunnel] = None
        if len(callers) > MAX_CALLERS:
            del callers[next(iter(callers))]
        link = self._links.connect(name, endpoint, plane)
        if link is not None:
            sockets.traffic.frames_relayed += 1
            delivery = envelope._replace(kind=RelayKind.DELIVER, origin=origin)
            self._links.send(link, delivery.wrap(frame))

    def return_replies(self, ready: Mapping[object, int]) -> None:
        """Pass on the siblings' replies, and tell callers of siblings that are gone."""
        if not self._callers:
            return
        for arrival in self._links.receive(ready):
            unwrapped = unwrap_frame(arrival.frame)
            if unwrapped is not None and unwrapped[0].kind is RelayKind.RETURN:
                envelope, frame = unwrapped
                self._sockets.traffic.frames_relayed += 1
                reply = RelayEnvelope(RelayKind.REPLY, envelope.tunnel)
                self.reply(RelayedRoute(envelope.origin, reply), frame)
        self._links.pop_connected()
        for name in self._links.pop_lost():
            # The next worker at that port must not wait for this link's backoff.
            self._links.close(name)
            for origin, tunnel in self._callers.pop(name, ()):
                self._write(origin, RelayEnvelope(RelayKind.CLOSED, tunnel).wrap())
