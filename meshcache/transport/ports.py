"""The ports of a node: the host's two fixed ports, or a pair from the worker range.

The workers of a host share their settings, so only one can bind the fixed ports. The
others try again when a sibling ends. The one that succeeds listens there in addition to
its own pair and keeps its address, so a takeover changes nothing in membership.

`SO_REUSEPORT` is not used: it would hand connections to a paused worker.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, final

import zmq

from meshcache.clock import NEVER, monotonic
from meshcache.config import Address, Config
from meshcache.config.address import parse
from meshcache.errors import ConfigError
from meshcache.logs import Logger
from meshcache.transport.binding import (
    Destinations,
    choose_wildcard,
    find_address_towards,
    find_default_address,
    find_default_source,
    listen,
    resolve_address,
)
from meshcache.transport.sockets import Socket
from meshcache.transport.tcp_server import TcpServer

RANGE_OFFSET: Final = 10_000
"""Distance of the worker range from the fixed port. It leaves the neighbouring ports
free for other clusters on the machine."""

RANGE_SIZE: Final = 512
"""Ports in the worker range. A worker takes two."""

TAKEOVER_INTERVAL: Final = 0.25
MAX_TAKEOVER_INTERVAL: Final = 10.0
"""Seconds between attempts to bind a fixed port: after a sibling ends, and later."""

FOREIGN_HOLDER_DELAY: Final = 5.0
"""Seconds without a sibling before a fixed port that is in use causes a warning."""

_PORT_COUNT: Final = 65_536

_log = Logger("meshcache.transport", defer=True)


def worker_ports(fixed_port: int) -> range:
    """Return the first port of each pair in the worker range; none for port 0."""
    if not fixed_port:
        return range(0)
    first = fixed_port + RANGE_OFFSET
    if first + RANGE_SIZE > _PORT_COUNT:
        first = fixed_port - RANGE_OFFSET
    return range(first, first + RANGE_SIZE, 2)


@final
class Ports:
    """Binds a node's two listeners. Confined to the I/O thread, except `check_holder`.

    Args:
        config: the settings.
        router: the listener for messages.
        server: the listener for reads and writes.
        bound: receives each port that *router* is bound to.
        destinations: addresses of the cluster, whose route gives this node's own.

    Attributes:
        address, data_address: what this node advertises.
        second_host: the address on the default route, if it has chosen another.
        entry_port: the fixed control port as other hosts see it; 0 if there is none.
        local_host: the IP address at which this machine's workers listen.
        worker_range: the control ports that workers without the fixed one use.
        takeover_at: when `take_over` is due.

    Raises:
        ConfigError: the address in `bind` does not belong to this machine.
    """

    def __init__(
        self,
        config: Config,
        router: Socket,
        server: TcpServer,
        bound: set[int],
        destinations: Destinations,
    ) -> None:
        self._config = config
        self._router = router
        self._server = server
        self._bound = bound
        self._warn_at: float | None = None
        wanted = config.bind_address
        self._fixed = wanted.port
        self.worker_range: Final = worker_ports(wanted.port)
        public = parse(config.advertise, default_port=0) if config.advertise else None
        host = wanted.host
        self.second_host: str | None = None
        if wanted.wildcard:
            if public is None and (found := find_address_towards(destinations)):
                public, self.second_host = Address(found, 0), find_default_source()
            host = choose_wildcard(host, public.host if public else "")
        try:
            self._host = str(resolve_address(host, 0)[4][0])
            control, data = self._bind_own_pair()
        except OSError as error:
            raise ConfigError(
                f"bind={host!r} cannot be listened on ({error}): use an address of "
                "this machine, 127.0.0.1 for one host or 0.0.0.0 for a network; in a "
                "systemd unit, check RestrictAddressFamilies and SocketBindDeny"
            ) from None
        if public is None:
            public = Address(find_default_address() if wanted.wildcard else host, 0)
        if public.port and self.holds_control_port:
            control = public.port
        self.address: Final = Address(public.host, control)
        self.data_address: Final = Address(public.host, self._map_data_port(data))
        self.entry_port: Final = wanted.port and (public.port or wanted.port)
        self._held_data_port = data
        loopback = "::1" if ":" in self._host else "127.0.0.1"
        self.local_host: Final = loopback if wanted.wildcard else self._host
        self.takeover_at = NEVER if config.observer else 0.0
        self._expected_at = monotonic()

    @property
    def holds_control_port(self) -> bool:
        """Whether this node listens at the port in `bind`."""
        return not self._fixed or self._fixed in self._bound

    @property
    def entry_data_port(self) -> int:
        """The fixed data port as other hosts see it if held, else this node's own."""
        return self._map_data_port(self._held_data_port)

    def _map_data_port(self, port: int) -> int:
        config = self._config
        return (port == config.data_port and config.advertise_data_port) or port

    @property
    def missing_port(self) -> int:
        """A fixed port that this node does not hold; 0 if it holds both."""
        if not self.holds_control_port:
            return self._fixed
        fixed = self._config.data_port
        return 0 if fixed == self._held_data_port else fixed

    def take_over(self, now: float) -> None:
        """Bind the fixed ports if they have become free."""
        if now < self.takeover_at:
            return
        # Only the holder of the control port tries the data port, so one has both.
        holds_control = self.holds_control_port or self._bind_control(self._fixed)
        with suppress(OSError):  # Out of descriptors, for example. It is tried again.
            if holds_control and (port := self.missing_port) and self._bind_data(port):
                self._held_data_port = port
        delay = min((now - self._expected_at) / 2, MAX_TAKEOVER_INTERVAL)
        due = now + max(TAKEOVER_INTERVAL, delay)
        self.takeover_at = due if self.missing_port else NEVER

    def expect_release(self, now: float) -> None:
        """Try the fixed ports again, because their holder may have ended."""
        if self.takeover_at != NEVER:
            self.takeover_at = self._expected_at = now

    def check_holder(self, now: float, *, has_siblings: bool) -> None:
        """Warn once if a fixed port stays in use although no sibling is running."""
        is_waiting = self.takeover_at != NEVER and self._config.directory
        if has_siblings or not is_waiting:
            self._warn_at = None
        elif self._warn_at is None:  # The check before this one may be long ago.
            self._warn_at = now + FOREIGN_HOLDER_DELAY
        elif now >= self._warn_at:
            self._warn_at = NEVER
            _log.warning(
                "port %d is in use, but not by a node of this cluster: other hosts "
                "cannot reach this one there; stop that program or choose another port",
                self.missing_port,
            )

    def _bind_own_pair(self) -> tuple[int, int]:
        fixed_data = self._config.data_port
        if control := self._bind_control(self._fixed):
            spare = (port + 1 for port in worker_ports(self._fixed or fixed_data))
            bound = filter(None, map(self._bind_data, (fixed_data, *spare)))
            return control, next(bound, 0) or self._bind_data(0)
        for port in self.worker_range:
            # The data port comes first because ZeroMQ cannot release a port at once.
            listener = listen(self._host, port + 1)
            if listener is None:
                continue
            if self._bind_control(port):
                return port, self._server.add_listener(listener)
            listener.close()
        data, control = self._bind_data(0), self._bind_control(0)
        if not control or not data:
            raise OSError(
                "no port is free; stop some workers, or choose another port in bind"
            )
        _log.warning(
            "worker ports %d to %d are all in use; listening at %d and %d, which other "
            "hosts must be able to reach",
            *(self.worker_range.start, self.worker_range.stop - 1, control, data),
        )
        return control, data

    def _bind_control(self, port: int) -> int:
        """Return the port that was bound; 0 if it is not available."""
        listener = None
        with suppress(OSError):
            listener = listen(self._host, port)
        if listener is None:
            return 0
        self._bound.add(port := int(listener.getsockname()[1]))
        # Given an address, libzmq lists the interfaces over netlink, and aborts the
        # process if a sandbox forbids that. It takes this descriptor over instead.
        self._router.setsockopt(zmq.USE_FD, listener.detach())
        self._router.bind(f"tcp://*:{port}")
        return port

    def _bind_data(self, port: int) -> int:
        """Return the port that was bound; 0 if it is in use."""
        listener = listen(self._host, port)
        return 0 if listener is None else self._server.add_listener(listener)
