"""Relaying frames from the host's fixed port to its other workers.

This is the receiving side of `tunnels`; `wire.relay` shows the path. The port holder
has one link per plane to each sibling, which all callers share. It forwards only to the
worker range of its own machine, and only for callers that passed the handshake.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple, final

from meshcache.config import Address
from meshcache.transport.links import Links
from meshcache.transport.ports import Ports
from meshcache.transport.sockets import Sockets
from meshcache.transport.traffic import Arrival
from meshcache.wire.relay import RelayEnvelope, RelayKind, unwrap_frame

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
        self._links.pop_made()
        for name in self._links.pop_lost():
            # The next worker at that port must not wait for this link's backoff.
            self._links.close(name)
            for origin, tunnel in self._callers.pop(name, ()):
                self._write(origin, RelayEnvelope(RelayKind.CLOSED, tunnel).wrap())
