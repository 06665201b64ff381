"""The ZeroMQ context of a node, and the options of its sockets.

LINGER 0            exit does not wait for peers that are gone
IMMEDIATE 1         ZeroMQ queues nothing for an unconnected peer; `links` does,
with a bound and a maximum age
ROUTER_MANDATORY 1  a reply to a closed connection is an error that can be counted
MAXMSGSIZE          a frame over the limit closes the connection
TCP_MAXRT           a link breaks if a frame stays unconfirmed. The kernel confirms
for a busy process, so this says nothing about the application, and SWIM still probes.
TCP_KEEPALIVE_*     only listeners, to forget a vanished host. On a link, the short
TCP_MAXRT would pass before a lost keep-alive is repeated. macOS lacks TCP_MAXRT, so its
links have keep-alives too.
no routing ids      CONNECT_ROUTING_ID and a forged identity abort the process
one frame each      no option limits the number of parts; `inflow` does
"""

from __future__ import annotations

import sys
from math import ceil
from typing import Final, NamedTuple, TypeAlias, final

import zmq

from meshcache.config import Config
from meshcache.transport import monitors
from meshcache.transport.curve import Curve
from meshcache.transport.descriptors import HARD_RESERVE_DIVISOR, Descriptors
from meshcache.transport.inflow import Inflow
from meshcache.transport.keys import Keyring
from meshcache.transport.nonblocking import receive_part, send_part
from meshcache.transport.poller import Poller
from meshcache.transport.traffic import Traffic

Socket: TypeAlias = "zmq.Socket[bytes]"

CONNECT_TIMEOUT: Final = 2.0
"""Seconds before an unanswered connection attempt is restarted. The kernel's own
backoff would notice up to a minute late that the network is back."""

DATA_TIMEOUT_FACTOR: Final = 2
"""How many times longer the data plane may be silent. To the kernel, a busy reader
with a large value waiting looks like a dead one."""

LISTENER_KEEPALIVE: Final = 10
"""Seconds of silence before a listener checks that a caller is still there."""

KEEPALIVE_PROBES: Final = 10

MAX_SOCKETS: Final = 16_384
"""libzmq's default, 1023, is enough for only 170 peers: a link takes three sockets."""

FRAMES_PER_TURN: Final = 256
"""Frames read from one socket before the other sockets and the engine get a turn."""

DATA_OVERHEAD: Final = 1 << 20

CURVE_OVERHEAD: Final = 64
"""An upper bound on the bytes that encryption adds to a frame."""


class Plane(NamedTuple):
    """The control or the data plane: its name and its queue length."""

    name: str
    hwm: int


@final
class Sockets:
    """Creates a node's sockets, and counts their frames. Confined to the I/O thread."""

    def __init__(self, config: Config, keyring: Keyring) -> None:
        self._config = config
        self.keyring: Final = keyring
        self.has_secret: Final = config.secret is not None
        self.handshake_timeout: Final = config.handshake_timeout
        self._curves = {key: Curve(key) for key in keyring.keys if key is not None}
        key = keyring.keys[0]
        self.control: Final = Plane("control", config.control_hwm)
        self.data: Final = Plane("data", config.data_hwm)
        largest = max(config.max_value_bytes, config.max_batch_bytes)
        self.max_frame: Final = 2 * largest + DATA_OVERHEAD
        self.traffic: Final = Traffic()
        self.context: Final[zmq.Context[Socket]] = zmq.Context()
        self.context.set(zmq.MAX_SOCKETS, MAX_SOCKETS)
        self.poller: Final = Poller()
        self.curve: Final = None if key is None else self._curves[key]
        self.descriptors: Final = Descriptors()
        self.inflow: Final = Inflow(
            self.descriptors, self.max_frame, self.traffic, guarded=key is not None
        )

    def create_listener(self) -> Socket:
        """Return a ROUTER that is polled, but not bound yet."""
        listener: Socket = self.context.socket(zmq.ROUTER)
        self._set_limits(listener, self.data)
        listener.setsockopt(zmq.ROUTER_MANDATORY, 1)
        listener.setsockopt(zmq.ROUTER_HANDOVER, 1)
        keep_alive(listener, self._config.heartbeat_interval)
        if self.curve is not None:
            self.curve.configure_server(listener)
        self.poller.register(self.inflow.watch(listener), zmq.POLLIN)
        self.poller.register(listener, zmq.POLLIN)
        return listener

    def dial(
        self, endpoint: str, plane: Plane, key: bytes | None
    ) -> tuple[Socket, Socket]:
        """Return a DEALER that connects to *endpoint* with *key*, and its monitor.

        Raises:
            ZMQError, ValueError: the address is invalid, or sockets or descriptors
                have run out. Nothing is left open.
        """
        if self.descriptors.are_scarce(HARD_RESERVE_DIVISOR):
            raise ValueError(
                "too few file descriptors are free; raise the limit (ulimit -n)"
            )
        dealer: Socket = self.context.socket(zmq.DEALER)
        monitor: Socket | None = None
        try:
            self._configure_dealer(dealer, plane)
            if key is not None:
                self._curves[key].configure_client(dealer)
            monitor = dealer.get_monitor_socket(monitors.ALL)
            dealer.connect(f"tcp://{endpoint}")
        except (zmq.ZMQError, ValueError):
            dealer.disable_monitor()
            if monitor is not None:
                monitor.close(0)
            dealer.close(0)
            raise
        return dealer, monitor

    def _configure_dealer(self, dealer: Socket, plane: Plane) -> None:
        self._set_limits(dealer, plane)
        dealer.setsockopt(zmq.IMMEDIATE, 1)
        config = self._config
        factor = 1 if plane is self.control else DATA_TIMEOUT_FACTOR
        for option, seconds in (
            (zmq.TCP_MAXRT, factor * config.heartbeat_timeout),
            (zmq.CONNECT_TIMEOUT, CONNECT_TIMEOUT),
            (zmq.RECONNECT_IVL, config.reconnect_min),
            (zmq.RECONNECT_IVL_MAX, config.reconnect_max),
        ):
            dealer.setsockopt(option, int(seconds * 1000))
        if sys.platform == "darwin":
            keep_alive(dealer, config.heartbeat_interval)

    def _set_limits(self, socket: Socket, plane: Plane) -> None:
        for option, value in (
            (zmq.LINGER, 0),
            (zmq.SNDHWM, plane.hwm),
            (zmq.RCVHWM, plane.hwm),
            (zmq.MAXMSGSIZE, self.max_frame + CURVE_OVERHEAD),
            (zmq.HANDSHAKE_IVL, int(self.handshake_timeout * 1000)),
            (zmq.IPV6, 1),
        ):
            socket.setsockopt(option, value)

    def read_frame(self, socket: Socket) -> bytes | None:
        """Return the next frame; None if the message had several parts and was dropped.

        Raises:
            zmq.Again: no message is waiting.
        """
        frame, has_more, source = receive_part(socket)
        if has_more:
            while receive_part(socket).has_more:
                pass
            self.traffic.malformed += 1
            return None
        self.traffic.frames_received += 1
        self.traffic.bytes_received += len(frame)
        self.inflow.record_message(source)
        return frame

    def write_frame(self, socket: Socket, frame: bytes) -> bool:
        """Send *frame*; return False if the socket cannot take it now."""
        self.poller.used.add(socket)
        try:
            send_part(socket, frame)
        except zmq.Again:
            return False
        self.traffic.frames_sent += 1
        self.traffic.bytes_sent += len(frame)
        return True

    def check_size(self, frame: bytes) -> bool:
        """Return whether *frame* may be sent: a larger one closes the connection."""
        fits = len(frame) <= self.max_frame
        self.traffic.dropped_large += not fits
        return fits


def keep_alive(socket: zmq.Socket[bytes], every: float) -> None:
    """Probe idle connections, and repeat an unanswered probe after *every* seconds.

    The interval is rounded up to whole seconds. Call this before binding or connecting.
    See tcp(7).
    """
    interval = ceil(every)
    for option, value in (
        (zmq.TCP_KEEPALIVE, 1),
        (zmq.TCP_KEEPALIVE_IDLE, LISTENER_KEEPALIVE),
        (zmq.TCP_KEEPALIVE_INTVL, interval),
        # macOS has no such timeout, and counts unanswered probes instead.
        (zmq.TCP_KEEPALIVE_CNT, KEEPALIVE_PROBES),
        (zmq.TCP_MAXRT, 1000 * (LISTENER_KEEPALIVE + KEEPALIVE_PROBES * interval)),
    ):
        socket.setsockopt(option, value)
