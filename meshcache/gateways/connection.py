"""In-order execution and flow control for one client, independent of the protocol.

Requests run directly in `data_received` until one has to wait, for example for another
host. A task then takes over until the backlog is empty. Every complete request that was
received is executed, even if the client has disconnected in the meantime.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections import deque
from contextlib import suppress
from socket import SO_RCVBUF, SOL_SOCKET
from ssl import SSLContext
from typing import Final, TypeAlias, final

from meshcache.atomic.record import CommandError
from meshcache.errors import MeshCacheError
from meshcache.gateways.keyspace import Keyspace
from meshcache.gateways.parsing import Parser, ProtocolError, Request
from meshcache.gateways.tls import TlsSession
from meshcache.lifecycle.gateways import ClientCounters
from meshcache.logs import Logger
from meshcache.operations.steps import Step, Steps, arun

MAX_CLIENTS: Final = 10_000

MAX_OUTPUT_BYTES: Final = 64 * 2**20
"""Unread output at which execution pauses, or a subscriber is disconnected."""

_READ_AHEAD_BYTES: Final = 2**20
"""Unexecuted input at which reading pauses, which slows the client down."""

_MAX_INPUT_BYTES: Final = 2**30
"""Unexecuted input at which reading pauses while the output is full. Many clients send
a whole pipeline before they read any reply, so pausing early would deadlock."""

_FLUSH_BYTES: Final = 2**18
_MAX_LOGGED_NAMES: Final = 256

Response: TypeAlias = "bytes | Steps[bytes]"
"""An encoded reply, or the steps that produce it."""

_Suspended: TypeAlias = "tuple[Steps[bytes], Step]"

_log = Logger("meshcache.gateways")


@final
class Clients:
    """The connections of one gateway, their counters and their TLS settings.

    A closed connection stays in `connections` until its backlog has been executed.
    """

    def __init__(self, tls: SSLContext | None = None) -> None:
        self.tls: Final = tls
        self.connections: Final[set[Connection]] = set()
        self.counters: Final = ClientCounters()
        self._logged: set[str] = set()

    def report_unsupported(self, name: str) -> None:
        """Count a refused feature, and log it once: some libraries hide the error."""
        self.counters.unsupported += 1
        if name not in self._logged and len(self._logged) < _MAX_LOGGED_NAMES:
            self._logged.add(name)
            _log.warning(
                "refused a client's request: the gateway does not support %s. The "
                "library that sent it may hide this error; check it against "
                "docs/guides/redis-clients.md. Repeats are counted in "
                "gateways.unsupported",
                name,
            )


class Connection(asyncio.Protocol):
    """One client. Confined to the gateway's loop.

    Attributes:
        quitting: once set, later requests are discarded and the connection is closed.
        task: works through the backlog, if there is one.
    """

    TOO_MANY_CLIENTS: bytes
    transport: asyncio.Transport

    def __init__(self, clients: Clients, parser: Parser, keyspace: Keyspace) -> None:
        self.clients, self.counters = clients, clients.counters
        self.parser, self.keyspace = parser, keyspace
        self.quitting = False
        self.task: asyncio.Task[None] | None = None
        self._tls = None if clients.tls is None else TlsSession(clients.tls)
        self._requests: deque[Request] = deque()
        self._replies: list[bytes] = []
        self._reply_bytes = 0
        self._writable = asyncio.Event()
        self._writable.set()
        self._input_ended = self._disconnected = self._needs_input = False

    # --- implemented by each protocol --------------------------------------------

    @abstractmethod
    def execute(self, request: Request) -> Response:
        """Run a request. `CommandError` and `MeshCacheError` become error replies."""

    @abstractmethod
    def encode_error(self, error: Exception) -> bytes:
        """Return the reply that reports *error*."""

    def parse_batch(self) -> list[Request]:
        """Return the next requests; see `Parser.parse`."""
        return self.parser.parse()

    def release(self) -> None:
        """Clean up, after the client has gone and its last request has run."""
        self.clients.connections.discard(self)

    # --- transport events --------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept the client, unless there are too many."""
        self.transport = transport  # type: ignore[assignment]
        self.clients.connections.add(self)
        self.counters.clients += 1
        self.counters.accepted += 1
        if len(self.clients.connections) > MAX_CLIENTS:
            self.counters.refused += 1
            self.quitting = True
            self._send(self.TOO_MANY_CLIENTS)
            self.transport.close()
        elif self.parser.authenticated:
            self.mark_authenticated()

    def data_received(self, data: bytes) -> None:
        """Execute new requests, or queue them behind the backlog."""
        if self.quitting:
            return
        self._buffer_input(data)
        if self.task is None:
            self._start_execution()
        else:
            self._throttle_input()

    def eof_received(self) -> bool:
        """Keep a half-closed connection open for the remaining replies."""
        self._input_ended = True
        return self.task is not None

    def connection_lost(self, exc: Exception | None) -> None:
        """Execute the remaining requests, and discard their replies."""
        self.counters.clients -= 1
        self._disconnected = True
        self._writable.set()
        self.finish()

    def pause_writing(self) -> None:
        """Stop executing until the client reads its replies."""
        self._writable.clear()

    def resume_writing(self) -> None:
        """Continue executing, because the client has read its replies."""
        self._writable.set()

    # --- used by protocols and the server ----------------------------------------

    def mark_authenticated(self) -> None:
        """Lift the limits that apply before a client has given the password."""
        self.parser.authenticated = True
        if not self.transport.is_closing():
            self.transport.set_write_buffer_limits(MAX_OUTPUT_BYTES)

    def run_next(self, requests: list[Request]) -> None:
        """Replace the request that is being executed with *requests*."""
        self.counters.requests -= 1
        self._requests.extendleft(reversed(requests))

    def push(self, message: bytes) -> None:
        """Send an out-of-band message, after the replies that are ready."""
        if self.transport.is_closing():
            return
        if self.transport.get_write_buffer_size() > MAX_OUTPUT_BYTES:
            self.disconnect_slow()
        else:
            self._replies.append(message)
            self._flush()

    def disconnect_slow(self) -> None:
        """Disconnect a client that is too far behind with its messages."""
        if not self.transport.is_closing():
            self.counters.slow += 1
            self.transport.abort()

    def finish(self) -> None:
        """Stop reading, execute the requests that have arrived, and close."""
        if not self._input_ended and not self.quitting:
            self._read_remaining_input()
        self._input_ended = True
        self._throttle_input()
        if self.task is None:
            self._start_execution()

    def abort(self) -> None:
        """Close the connection now, and discard its backlog."""
        self.quitting = True
        if not self._disconnected:
            self.transport.abort()

    # --- execution ---------------------------------------------------------------

    def _read_remaining_input(self) -> None:
        """Empty the kernel's buffer, which asyncio abandons after a failed send."""
        with suppress(OSError), self.transport.get_extra_info("socket").dup() as sock:
            self._buffer_input(sock.recv(sock.getsockopt(SOL_SOCKET, SO_RCVBUF)))

    def _buffer_input(self, data: bytes) -> None:
        if self._tls is not None:
            data = self._tls.decrypt(data)
            self._input_ended |= self._tls.ended
            self._send(b"")  # The handshake may need a reply.
        self.parser.buffer += data
        self._needs_input = False

    def _send(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.transport.write(data if self._tls is None else self._tls.encrypt(data))

    def _has_backlog(self) -> bool:
        return not self.quitting and (bool(self._requests) or not self._needs_input)

    def _start_execution(self) -> None:
        try:
            suspended = self._execute_batch()
        except Exception:  # noqa: BLE001 - logged; other clients are not affected
            self._abort_on_bug()
            suspended = None
        if suspended is None and not self._has_backlog():
            self._end_execution()
        else:
            self.task = asyncio.create_task(self._execute_backlog(suspended))

    def _execute_batch(self) -> _Suspended | None:
        """Execute requests until one has to wait, and return its steps."""
        if self.quitting or not self._writable.is_set():
            return None
        requests = self._requests
        if not requests:
            try:
                requests += self.parse_batch()
            except ProtocolError as error:
                self.counters.garbage += 1
                self.quitting = True
                self._replies.append(self.encode_error(error))
            self._needs_input = not requests or not self.parser.buffer
        while requests and not self.quitting and self._reply_bytes < _FLUSH_BYTES:
            self.counters.requests += 1
            try:
                reply = self.execute(requests.popleft())
                if not isinstance(reply, bytes):
                    return reply, next(reply)
            except StopIteration as done:
                reply = done.value
            except (CommandError, MeshCacheError) as error:
                reply = self.encode_error(error)
            assert isinstance(reply, bytes)
            self._replies.append(reply)
            self._reply_bytes += len(reply)
        return None

    async def _execute_backlog(self, suspended: _Suspended | None) -> None:
        try:
            while suspended is not None or self._has_backlog():
                if suspended is None:
                    self._flush()
                    self._throttle_input()
                    await self._writable.wait()
                    await asyncio.sleep(0)  # Give other clients a turn.
                else:
                    await self._resume_request(suspended)
                    if not self._requests:
                        suspended = None
                        continue
                suspended = self._execute_batch()
        except Exception:  # noqa: BLE001 - logged; other clients are not affected
            self._abort_on_bug()
        self.task = None
        self._throttle_input()
        self._end_execution()

    async def _resume_request(self, suspended: _Suspended) -> None:
        try:
            reply = await arun(self.keyspace.runtime, *suspended)
        except (CommandError, MeshCacheError) as error:
            reply = self.encode_error(error)
        self._replies.append(reply)
        self._reply_bytes += len(reply)

    def _abort_on_bug(self) -> None:
        _log.exception("closing a client's connection: its request failed unexpectedly")
        self.abort()

    def _end_execution(self) -> None:
        self._flush()
        if self._disconnected:
            self.release()
        elif (self.quitting or self._input_ended) and not self.transport.is_closing():
            if self._tls is not None:
                self.transport.write(self._tls.close())
            self.transport.close()

    def _flush(self) -> None:
        if self._replies:
            self._send(b"".join(self._replies))
        self._replies.clear()
        self._reply_bytes = 0

    def _throttle_input(self) -> None:
        if self.transport.is_closing():
            return
        blocked = not self._writable.is_set() and self.parser.authenticated
        limit = _MAX_INPUT_BYTES if blocked else _READ_AHEAD_BYTES
        full = self.task is not None and len(self.parser.buffer) > limit
        if full or self._input_ended:
            self.transport.pause_reading()
        else:
            self.transport.resume_reading()
