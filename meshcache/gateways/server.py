"""A gateway's thread, which acquires the port and serves all clients in one loop."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from socket import socket
from time import sleep
from typing import Final, Protocol, TypeAlias, final

from meshcache.config.address import Address, parse
from meshcache.config.gateways import PRIVATE_ADDRESS
from meshcache.config.runtime_dir import list_directories
from meshcache.errors import ConfigError
from meshcache.gateways.connection import Clients, Connection
from meshcache.gateways.port import BACKLOG, Port
from meshcache.gateways.tls import create_context
from meshcache.lifecycle.gateways import ClientCounters
from meshcache.lifecycle.sockets import close_inherited
from meshcache.lifecycle.testruns import is_run_folder
from meshcache.logs import Logger, defer_logs
from meshcache.nodes import Node
from meshcache.threads import allocate_lock, start_thread

_START_TIMEOUT: Final = 10.0

_TAKEOVER_INTERVAL: Final = 0.1
"""Seconds between attempts to acquire a port that another process holds."""

_log = Logger("meshcache.gateways")

Listen: TypeAlias = Callable[
    [Callable[[], Connection], socket], Awaitable[asyncio.Server]
]
"""Starts serving a listening socket, given a factory for its connections."""


class Service(Protocol):
    """The protocol-specific part of a gateway."""

    def create_connection(self) -> Connection:
        """Return the handler for a new client."""

    def deliver(self, channel: bytes, message: bytes) -> None:
        """Accept a message published on another member. Runs on the I/O thread."""

    async def run(self, address: Address, listen: Listen) -> None:
        """Do background work while the gateway holds its port, until cancelled."""


@final
class Server:
    """The listener for one protocol. Thread-safe.

    Attributes:
        setting: "redis" or "memcached", the setting that gives the address.
        address: where it listens, or None while another process holds the port.
    """

    def __init__(
        self, node: Node, setting: str, service: Callable[[Node, Clients], Service]
    ) -> None:
        config = node.config
        address = parse(getattr(config, setting) or PRIVATE_ADDRESS, any_port=True)
        folders = list_directories(config.cluster, config.runtime_dir, os.environ)
        self.setting: Final = setting
        self.address: Address | None = None
        self._clients: Final = Clients(create_context(config))
        self._listening_ports: set[int] = set()
        self._port = Port(setting, address, folders)
        self._service = service(node, self._clients)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._stopping = asyncio.Event()
        self._drain_timeout = 0.0
        self._started = allocate_lock()
        self._started.acquire()
        # With the lock held, the port is about to be freed or belongs to another
        # program. Wait to find out, so that `start` can report the conflict.
        try:
            while (listener := self._acquire_port()) is None and self._port.locked:
                sleep(_TAKEOVER_INTERVAL)
        except ConfigError:
            if not is_run_folder(config.runtime_dir):
                raise
            listener = None  # The development server has the port, or another run.
        serve = defer_logs()(lambda: asyncio.run(self._serve(listener)))
        self._join = start_thread(setting, serve)
        if not self._started.acquire(timeout=_START_TIMEOUT):
            raise ConfigError(
                f"the {setting} gateway did not start within {_START_TIMEOUT:g} s; "
                "check whether the host is overloaded"
            )

    @property
    def counters(self) -> ClientCounters:
        """The counters of this gateway's clients."""
        return self._clients.counters

    def _acquire_port(self) -> socket | None:
        listener = self._port.try_acquire()
        if listener is not None:
            self.address = Address(*listener.getsockname()[:2])
        return listener

    async def _wait_for_port(self) -> socket | None:
        warned = False
        while not self._stopping.is_set():
            try:
                if (listener := self._acquire_port()) is not None:
                    _log.info("took over the %s port %s", self.setting, self.address)
                    return listener
            except ConfigError as error:
                if not warned:
                    _log.warning(
                        "cannot take over the gateway, and will keep trying: %s", error
                    )
                warned = True
            with suppress(TimeoutError):
                await asyncio.wait_for(self._stopping.wait(), _TAKEOVER_INTERVAL)
        return None

    async def _serve(self, listener: socket | None) -> None:
        self._loop = asyncio.get_running_loop()
        self._loop.set_exception_handler(_log_loop_error)
        self._started.release()
        listener = listener or await self._wait_for_port()
        if listener is None:
            return
        assert self.address is not None
        server = await self._listen(self._service.create_connection, listener)
        background = asyncio.create_task(self._service.run(self.address, self._listen))
        try:
            await self._stopping.wait()
        finally:
            background.cancel()
            server.close()
            await asyncio.gather(background, return_exceptions=True)
            await self._close_connections()

    async def _close_connections(self) -> None:
        """Execute the requests that were received, as far as time allows."""
        connections = self._clients.connections
        for connection in list(connections):
            connection.finish()
        if tasks := [each.task for each in connections if each.task is not None]:
            await asyncio.wait(tasks, timeout=self._drain_timeout)
        for connection in list(connections):
            connection.abort()

    async def _listen(
        self, factory: Callable[[], Connection], listener: socket
    ) -> asyncio.Server:
        self._listening_ports.add(listener.getsockname()[1])
        server = await asyncio.get_running_loop().create_server(
            factory, sock=listener, backlog=BACKLOG, start_serving=False
        )
        try:
            await server.start_serving()
        except asyncio.CancelledError:  # The caller would never get it to close.
            server.close()
            raise
        return server

    def stop(self, timeout: float) -> bool:
        """Shut down gracefully; return False if that takes more than *timeout*."""
        assert self._loop is not None
        self._drain_timeout = timeout / 2
        with suppress(RuntimeError):  # The loop is already closed.
            self._loop.call_soon_threadsafe(self._stopping.set)
        stopped = self._join(timeout)
        self._port.release()
        return stopped

    def deliver(self, channel: bytes, message: bytes) -> None:
        """Pass a message that was published on another member to subscribers."""
        self._service.deliver(channel, message)

    def abandon_after_fork(self) -> None:
        """In a forked child, close the sockets and the lock of the parent."""
        if self._listening_ports:
            close_inherited(self._listening_ports, set())
        self._port.release()
        # Garbage collection would close descriptors that have since been reused.
        _inherited.append(self)


_inherited: Final[list[Server]] = []


def _log_loop_error(_: object, context: dict[str, object]) -> None:
    """Replace asyncio's own logging, which would run handlers on the gateway's loop."""
    error = context.get("exception")
    _log.exception("a gateway has failed: %s: %r", context["message"], error)
