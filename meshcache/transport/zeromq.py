"""ZeroMQ: the sockets of one node and everything that is to be known about them.

One ROUTER listens. To every peer this node writes to goes one DEALER for each plane
(the harmony pattern, zguide chapter 8), so that a large value delays no probe. A
request goes out by the DEALER and its answer comes back on it; the ROUTER is written to
only to answer. What a host's store can answer is asked without ZeroMQ (`tcp_server`).

What the options are for, each measured or suffered by somebody:

    LINGER 0            exit does not wait for peers that are gone
    IMMEDIATE 1         nothing queues for a peer that is not connected; what waits for
                        the first handshake waits here, bounded and with an age
    ROUTER_MANDATORY 1  an answer to nobody is an error to count, not a silence
    MAXMSGSIZE          a frame over the limit ends the connection
    TCP_KEEPALIVE_*     a host that vanished is noticed by the kernel, and one that
    TCP_MAXRT           lives is vouched for by it, however busy its processes are. That
                        wakes no process, which ZeroMQ's heartbeats do. It proves the
                        host, not that the application answers, so SWIM still asks.
    no routing ids      CONNECT_ROUTING_ID and a forged identity abort the process
    one frame each      no option limits the number of parts; `inflow` does

A monitor on every DEALER tells when its connection is refused or breaks, and when it
has been made; membership takes a loss as a reason to probe, at once, and as evidence.
Made is what has shaken hands: the kernel accepts connections for a stopped process too.

Confined to the driver thread, except `wake`.
"""

from __future__ import annotations

import errno
import logging
import os
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias, final

import zmq

from meshcache.clock import monotonic
from meshcache.codec.frames import FrameCodec
from meshcache.codec.mail import Route
from meshcache.codec.messages import Cancel
from meshcache.config import Address, Config
from meshcache.config.address import parse
from meshcache.engine.requests.reads import Answers
from meshcache.errors import ConfigError
from meshcache.transport import monitors
from meshcache.transport.arrivals import Arrival, Traffic
from meshcache.transport.binding import bind, default_route, wildcard
from meshcache.transport.connections import Connections
from meshcache.transport.descriptors import EIGHTH, Descriptors
from meshcache.transport.inflow import Inflow
from meshcache.transport.keepalive import keep_alive
from meshcache.transport.keys import ClusterKey
from meshcache.transport.security import Curve, ZapAuthenticator
from meshcache.transport.tcp_server import Deal, TcpServer
from meshcache.transport.waker import drain, wake, waker

__all__ = ["Arrival", "Plane", "Traffic", "ZmqTransport"]

Socket: TypeAlias = "zmq.Socket[bytes]"

OUTBOX: Final = 64
"""Frames that wait for a link's first connection."""

OUTBOX_AGE: Final = 1.0
"""Seconds after which a frame that could not be sent is not worth sending.

The last control frame is, whatever its age: it makes the sender known as soon as a
split network is whole again, and what it says is judged by who hears it.
"""

CONNECT_TIMEOUT: Final = 2.0
"""Seconds after which a connection that nobody answers is begun again. The kernel would
double its pauses, and find out up to a minute late that the network is back."""

DATA_PATIENCE: Final = 2
"""How many times longer a silence may last on the data plane: a reader that is busy
takes in nothing while a big value waits, which looks the same to the kernel."""

LISTENER_PATIENCE: Final = 10
"""Seconds after which a listener asks whether who has connected is still there."""

MAX_SOCKETS: Final = 16_384
"""libzmq's own default, 1023, is enough for 170 peers: a link takes three sockets."""

FRAMES_PER_TURN: Final = 256
"""Frames taken from one socket before the others, and the engine, have their turn."""

DATA_OVERHEAD: Final = 1 << 20

CURVE_OVERHEAD: Final = 64
"""Bytes, and some more, by which a frame grows when it is encrypted."""

# Plain integers: arithmetic with the library's enums takes over a microsecond, and
# these are used several times for each frame.
_IN: Final = int(zmq.POLLIN)
_OUT: Final = int(zmq.POLLOUT)
_NOBLOCK: Final = int(zmq.NOBLOCK)
_MORE: Final = int(zmq.NOBLOCK | zmq.SNDMORE)

_REFUSALS: Final = 2

_log = logging.getLogger("meshcache.transport")


class Plane(NamedTuple):
    """One of the two: its name and its queue length."""

    name: str
    hwm: int


@final
@dataclass(slots=True, eq=False)
class _Link:
    """This node's connection to one address."""

    address: str
    place: str  # where the node of that address listens
    socket: Socket
    monitor: Socket
    plane: Plane
    used: float
    told: bool = False  # the loss of this connection has been reported
    known: bool = False  # hands have been shaken over it
    refusals: int = 0  # handshakes that failed before any did not
    outbox: deque[tuple[float, bytes]] = field(default_factory=deque)


@final
class ZmqTransport:
    """The sockets of one node. See the module for the rules they follow.

    Attributes:
        place_of: returns where the node listens to which an address leads.
    """

    def __init__(self, config: Config) -> None:
        self._config = config
        self.control = Plane("control", config.control_hwm)
        self.data = Plane("data", config.data_hwm)
        largest = max(config.max_value_bytes, config.max_batch_bytes)
        self.max_frame: Final = 2 * largest + DATA_OVERHEAD
        self.place_of: Callable[[str], str] = lambda address: address
        self.traffic = Traffic()
        self._links: dict[str, _Link] = {}
        self._link_of: dict[object, _Link] = {}
        self._lost: list[str] = []
        self._made: dict[str, None] = {}
        self._dead_routes: list[Route] = []
        self._context: zmq.Context[Socket] = zmq.Context()
        self._context.set(zmq.MAX_SOCKETS, MAX_SOCKETS)
        self._poller = zmq.Poller()
        self._listener: Socket | None = None
        self._tcp: TcpServer | None = None
        self._answer: Deal = lambda _by, _frame: None
        self._reads: Answers | None = None
        self._handed_on: deque[Arrival] = deque()
        self._authenticator: ZapAuthenticator | None = None
        self.key: Final = ClusterKey(config)
        self._curve = None if self.key.value is None else Curve(self.key.value)
        self._descriptors = Descriptors()
        guarded, limits = self._curve is not None, (self._descriptors, self.max_frame)
        self._inflow = Inflow(*limits, self.traffic, guarded=guarded)
        self.connections = Connections(
            self.key.value,
            self.max_frame,
            lambda number: FrameCodec(config.cluster).encode(Cancel(number)),
            self._descriptors.are_short,
        )
        self._waker, self._wake_fd = waker()
        self._poller.register(self._waker, zmq.POLLIN)
        self._ready: dict[object, int] = {}
        self._port = -1
        self._swept = monotonic()

    # --- opening and closing -----------------------------------------------------

    def open(self) -> tuple[str, str]:
        """Listen for messages and for requests; return the two addresses for peers.

        Raises:
            ConfigError: an address cannot be listened on; nothing is left open.
        """
        if self._curve is not None:
            self._authenticator = ZapAuthenticator(self._context, self._curve)
            self._poller.register(self._authenticator.socket, zmq.POLLIN)
        place = self._config.bind_address
        if place.wildcard:
            place = place._replace(host=wildcard(place.host))
        control = self._listen(place.host, place.port)
        at = place.host, self._config.data_port, self.key.value, self.max_frame
        limits = self._descriptors, self.traffic
        self._tcp = TcpServer(*at, self._deal, *limits, lambda: self._reads)
        host, port = self._advertised(place)
        return str(Address(host, port or control)), str(Address(host, self._tcp.port))

    def answer(self, answer: Deal, reads: Answers | None = None) -> None:
        """Have *answer* answer requests, on a thread that is there for nothing else.

        Those that read may be answered from *reads* without it.
        """
        self._answer, self._reads = answer, reads

    def _deal(self, by: bytes, frame: bytes) -> bytes | None:
        """Return the answer to a request; hand all else on to the driver thread."""
        answer = self._answer(by, frame)
        if answer is None and len(self._handed_on) < self.data.hwm:
            self._handed_on.append(Arrival(frame, by, inbound=True))
            self.wake()
        elif answer is None:
            self.traffic.dropped_full += 1
        return answer

    def _advertised(self, place: Address) -> Address:
        """Return what peers shall connect to; port 0 is the one listened on."""
        if self._config.advertise is not None:
            return parse(self._config.advertise, default_port=0)
        return Address(default_route() if place.wildcard else place.host, 0)

    def _listen(self, host: str, port: int) -> int:
        listener: Socket = self._context.socket(zmq.ROUTER)
        self._listener = listener
        self._limit(listener, self.data)
        listener.setsockopt(zmq.ROUTER_MANDATORY, 1)
        listener.setsockopt(zmq.ROUTER_HANDOVER, 1)
        listener.setsockopt(zmq.BACKLOG, 512)
        keep_alive(listener, LISTENER_PATIENCE, 2 * LISTENER_PATIENCE)
        if self._curve is not None:
            self._curve.guard(listener)
        self._poller.register(self._inflow.watch(listener), zmq.POLLIN)
        self._poller.register(listener, zmq.POLLIN)
        if port and not bind(listener, host, port):
            # Several workers of one host share their settings. The first has the
            # port that others know as a seed; the rest are found through gossip.
            _log.warning("port %d of %s is taken: using a free one", port, host)
            port = 0
        if not port and not bind(listener, host, 0):
            raise ConfigError(
                f"bind={host!r} cannot be listened on: it is no address of this "
                "machine; use 127.0.0.1 for one host or 0.0.0.0 for a network"
            )
        endpoint = listener.getsockopt(zmq.LAST_ENDPOINT)
        assert isinstance(endpoint, bytes)
        found = int(endpoint.rstrip(b"\0").rpartition(b":")[2])
        self._inflow.ports.add(found)
        return found

    def _limit(self, any_socket: Socket, plane: Plane) -> None:
        """Set what every socket of a plane has in common, before it is used."""
        for option, value in (
            (zmq.LINGER, 0),
            (zmq.SNDHWM, plane.hwm),
            (zmq.RCVHWM, plane.hwm),
            (zmq.MAXMSGSIZE, self.max_frame + CURVE_OVERHEAD),
            (zmq.HANDSHAKE_IVL, _ms(self._config.handshake_timeout)),
            (zmq.IPV6, 1),
        ):
            any_socket.setsockopt(option, value)

    def addresses(self) -> set[str]:
        """Return where links go to. Safe in a forked child."""
        return {link.place for link in self._links.values()}

    def close(self) -> None:
        """Close every socket and the context. Never waits for a peer."""
        for link in list(self._links.values()):
            self._close_link(link)
        if self._tcp is not None:
            self._tcp.close()
        if self._listener is not None:
            self._listener.disable_monitor()
            self._listener.close(0)
        self._inflow.close()
        if self._authenticator is not None:
            self._authenticator.socket.close(0)
        self._context.destroy(0)
        os.close(self._waker)
        if self._wake_fd != self._waker:
            os.close(self._wake_fd)

    @property
    def ports(self) -> set[int]:
        """The ports that it listens at."""
        return self._inflow.ports

    # --- waiting -----------------------------------------------------------------

    def wake(self) -> None:
        """End the current `poll`, or the next. Thread-safe."""
        wake(self._wake_fd)

    def poll(self, timeout: float | None) -> None:
        """Wait until something arrives, `wake` is called or *timeout* seconds pass."""
        timeout = self._inflow.patience(timeout)
        wait_ms = None if timeout is None else max(0, int(timeout * 1000) + 1)
        if timeout is not None and timeout <= 0:
            wait_ms = 0
        self._ready = dict(self._poller.poll(wait_ms))
        if self._waker in self._ready:
            drain(self._waker)

    def watch(self, port: int) -> None:
        """End polls also when something comes at a socket, given as its descriptor."""
        self._port = port
        self._poller.register(port, zmq.POLLIN)

    @property
    def woken(self) -> bool:
        """Whether the last `poll` has found something there."""
        return self._port in self._ready

    def receive(self) -> Iterator[Arrival]:
        """Yield what has arrived, a bounded number from each socket."""
        ready = self._ready
        if self._authenticator is not None and self._authenticator.socket in ready:
            self._authenticator.answer()
        self._inflow.look(ready)
        if self._listener is not None and self._listener in ready:
            yield from self._receive_inbound(self._listener)
        for _ in range(len(self._handed_on)):
            yield self._handed_on.popleft()
        for any_socket, events in ready.items():
            # What arrived before may have closed it.
            link = self._link_of.get(any_socket)
            if link is not None:
                yield from self._receive_by(link, any_socket, events)

    def _receive_by(
        self, link: _Link, any_socket: object, events: int
    ) -> Iterator[Arrival]:
        if any_socket is link.monitor:
            self._read_monitor(link)
            return
        if events & _OUT:
            self._flush(link)
        if events & _IN:
            yield from self._receive_answers(link)

    def _receive_inbound(self, listener: Socket) -> Iterator[Arrival]:
        for _ in range(FRAMES_PER_TURN):
            try:
                identity = listener.recv(_NOBLOCK)
                part = listener.recv(_NOBLOCK, copy=False)
            except zmq.Again:
                return
            frame = self._last_part(listener, part)
            if frame is not None:
                self._inflow.hear(part)
                yield Arrival(frame, identity, inbound=True)

    def _receive_answers(self, link: _Link) -> Iterator[Arrival]:
        for _ in range(FRAMES_PER_TURN):
            # News of a death, in the frame just yielded, closes the link.
            if link.socket.closed:
                return
            try:
                part = link.socket.recv(_NOBLOCK, copy=False)
            except zmq.Again:
                return
            frame = self._last_part(link.socket, part)
            if frame is not None:
                # An answer keeps a link open too: a load may take long.
                link.used = monotonic()
                self._inflow.hear(part)
                yield Arrival(frame, link.address, inbound=False)

    def _last_part(self, any_socket: Socket, part: zmq.Frame) -> bytes | None:
        """Return the bytes of *part*; None, and drop the rest, if it is not the last.

        A `Frame` knows whether more follow. To ask the socket takes as long as to
        receive.
        """
        if part.more:
            while any_socket.recv(_NOBLOCK, copy=False).more:
                pass
            self.traffic.malformed += 1
            return None
        frame = part.bytes
        self._count_in(frame)
        return frame

    def _count_in(self, frame: bytes) -> None:
        self.traffic.frames_received += 1
        self.traffic.bytes_received += len(frame)

    # --- sending -----------------------------------------------------------------

    def send(self, address: str, frame: bytes, plane: Plane) -> None:
        """Send *frame* to *address*, as soon as it is connected, or drop it."""
        if self._too_large(frame):
            return
        link = self._links.get(address)
        if link is None:
            link = self._open_link(address, plane)
            if link is None:
                return
        link.used = monotonic()
        if link.outbox or not self._try(link, frame):
            self._put_by(link, frame)

    def reply(self, route: Route, frame: bytes) -> None:
        """Send *frame* back along *route*, or drop it when nobody is there."""
        if isinstance(route, str):
            link = self._links.get(route)
            if link is not None:
                self.send(route, frame, link.plane)
            return
        assert isinstance(route, bytes)
        assert self._listener is not None
        if self._too_large(frame):
            return
        try:
            self._listener.send(route, _MORE)
            self._listener.send(frame, _NOBLOCK)
        except zmq.Again:
            self.traffic.dropped_full += 1
        except zmq.ZMQError as error:
            if error.errno != errno.EHOSTUNREACH:
                raise
            self.traffic.unroutable += 1
            self._dead_routes.append(route)
        else:
            self._count_out(frame)

    def _too_large(self, frame: bytes) -> bool:
        # A frame over the receiver's limit would cost the whole connection.
        if len(frame) <= self.max_frame:
            return False
        self.traffic.dropped_large += 1
        return True

    def _try(self, link: _Link, frame: bytes) -> bool:
        try:
            link.socket.send(frame, _NOBLOCK)
        except zmq.Again:
            return False
        self._count_out(frame)
        return True

    def _count_out(self, frame: bytes) -> None:
        self.traffic.frames_sent += 1
        self.traffic.bytes_sent += len(frame)

    def _put_by(self, link: _Link, frame: bytes) -> None:
        if len(link.outbox) >= OUTBOX:
            link.outbox.popleft()
            self.traffic.dropped_full += 1
        link.outbox.append((monotonic(), frame))
        self._poller.register(link.socket, zmq.POLLIN | zmq.POLLOUT)

    def _flush(self, link: _Link) -> None:
        oldest = monotonic() - OUTBOX_AGE
        while link.outbox:
            since, frame = link.outbox[0]
            last_word = len(link.outbox) == 1 and link.plane is self.control
            if since < oldest and not last_word:
                self.traffic.dropped_stale += 1
            elif not self._try(link, frame):
                return
            link.outbox.popleft()
        self._poller.register(link.socket, zmq.POLLIN)

    # --- links -------------------------------------------------------------------

    def _open_link(self, address: str, plane: Plane) -> _Link | None:
        if self._descriptors.are_short():
            for link in sorted(self._links.values(), key=lambda link: link.used)[:1]:
                self._close_link(link)
        place = self.place_of(address)
        try:
            dealer, monitor = self._dial(place, plane)
        except (zmq.ZMQError, ValueError) as error:
            _log.debug("no link to %r: %s", address, error)
            self._lost.append(address)
            return None
        self.traffic.links_opened += 1
        link = _Link(address, place, dealer, monitor, plane, monotonic())
        self._links[address] = link
        self._link_of[dealer] = self._link_of[monitor] = link
        self._poller.register(dealer, zmq.POLLIN)
        self._poller.register(monitor, zmq.POLLIN)
        return link

    def _dial(self, place: str, plane: Plane) -> tuple[Socket, Socket]:
        """Return a socket that connects to *place*, and its monitor.

        Raises:
            ZMQError, ValueError: it is no address, or sockets or descriptors have run
                out; nothing is left open.
        """
        if self._descriptors.are_short(EIGHTH):
            raise ValueError("the rest of the descriptors is the application's")
        dealer: Socket = self._context.socket(zmq.DEALER)
        monitor: Socket | None = None
        try:
            self._prepare(dealer, plane)
            monitor = dealer.get_monitor_socket(monitors.ALL)
            dealer.connect(f"tcp://{place}")
        except (zmq.ZMQError, ValueError):
            dealer.disable_monitor()
            if monitor is not None:
                monitor.close(0)
            dealer.close(0)
            raise
        return dealer, monitor

    def _prepare(self, dealer: Socket, plane: Plane) -> None:
        self._limit(dealer, plane)
        dealer.setsockopt(zmq.IMMEDIATE, 1)
        config = self._config
        patience = 1 if plane is self.control else DATA_PATIENCE
        every, timeout = config.heartbeat_interval, config.heartbeat_timeout
        keep_alive(dealer, patience * every, patience * timeout)
        for option, seconds in (
            (zmq.CONNECT_TIMEOUT, CONNECT_TIMEOUT),
            (zmq.RECONNECT_IVL, config.reconnect_min),
            (zmq.RECONNECT_IVL_MAX, config.reconnect_max),
        ):
            dealer.setsockopt(option, _ms(seconds))
        if self._curve is not None:
            self._curve.unlock(dealer)

    def _read_monitor(self, link: _Link) -> None:
        """Report a connection that was refused or broke, once until it is made."""
        while link.monitor.poll(0):
            event, descriptor = monitors.next_event(link.monitor)
            if event is monitors.Event.BEGUN:
                port = int(link.place.rpartition(":")[2])
                self._inflow.connected(descriptor, port)
                continue
            if event is monitors.Event.MADE:
                link.told, link.known = False, True
                self._made[link.address] = None
                continue
            if event is monitors.Event.REFUSED:
                _note_refusal(link)
            if not link.told:
                link.told = True
                self._lost.append(link.address)
                self._made.pop(link.address, None)

    def lost(self) -> list[str]:
        """Return the addresses whose connection was refused or broke since asked."""
        lost, self._lost = self._lost, []
        return lost

    def made(self) -> list[str]:
        """Return the addresses to which a connection was made since asked, and holds.

        Ask for `lost` first: one that was lost and made again is in both.
        """
        made, self._made = self._made, {}
        return list(made)

    def dead_routes(self) -> list[Route]:
        """Return the routes that turned out to lead nowhere since asked."""
        dead, self._dead_routes = self._dead_routes, []
        return dead

    def forget(self, address: str) -> None:
        """Close the link to an address that is not wanted any more."""
        link = self._links.get(address)
        if link is not None:
            self._close_link(link)

    def sweep(self, now: float) -> None:
        """Close links that have been idle for long. Cheap; call it at every turn."""
        idle = self._config.link_idle
        if now - self._swept < idle / 4:
            return
        self._swept = now
        for link in [x for x in self._links.values() if now - x.used > idle]:
            self.traffic.links_idled += 1
            self._close_link(link)

    def _close_link(self, link: _Link) -> None:
        del self._links[link.address]
        del self._link_of[link.socket], self._link_of[link.monitor]
        self._poller.unregister(link.socket)
        self._poller.unregister(link.monitor)
        link.socket.disable_monitor()
        link.monitor.close(0)
        link.socket.close(0)


def _note_refusal(link: _Link) -> None:
    """Say what a second failed handshake means; the first may meet a dying process."""
    link.refusals += 1
    if link.refusals == _REFUSALS and not link.known:
        causes = "another secret or cluster name, or a release with wire protocol 1"
        _log.warning("%s refused the handshake: it has %s", link.address, causes)


def _ms(seconds: float) -> int:
    return int(seconds * 1000)
