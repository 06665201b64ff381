"""One Memcached client: authentication, dispatch and `noreply`."""

from __future__ import annotations

import hmac
import socket
import struct
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple, TypeAlias, final

from meshcache.atomic.memcached import meta, text
from meshcache.atomic.record import CommandError
from meshcache.errors import MeshCacheError, ValueTooLarge
from meshcache.gateways.connection import Clients, Connection, Response
from meshcache.gateways.keyspace import Keyspace, wall_ms
from meshcache.gateways.memcached.parser import (
    LENGTH_POSITIONS,
    TOO_LARGE,
    BinaryProtocolError,
    MemcachedParser,
)
from meshcache.gateways.parsing import ProtocolError, RejectedData, Request
from meshcache.nodes import Node
from meshcache.operations.steps import Steps

ERROR: Final = b"ERROR\r\n"

_QUICKACK: Final[int | None] = getattr(socket, "TCP_QUICKACK", None)

# Other unknown words are not logged, because they may be part of a value.
_UNSUPPORTED: Final = frozenset(
    {b"me", b"watch", b"slabs", b"lru", b"lru_crawler", b"shutdown", b"config"}
)
_BINARY_RESPONSE: Final = struct.Struct(">BB4xHI4s8x")
"""Magic, opcode, status, body length and opaque."""
_BINARY_RESPONSE_MAGIC: Final = 0x81
_BINARY_NOT_SUPPORTED: Final = 0x83

Handler: TypeAlias = Callable[["Session", Request], Response]


class Command(NamedTuple):
    """A handler, and how many words its command line has without `noreply`.

    A command with no maximum does not take `noreply`.
    """

    run: Handler
    min_words: int
    max_words: int | None


_COMMANDS: Final[dict[bytes, Command]] = {}


def command(
    names: str, min_words: int, max_words: int | None = None
) -> Callable[[Handler], Handler]:
    """Return a decorator that registers a handler under space-separated names."""

    def register(run: Handler) -> Handler:
        for name in names.split():
            _COMMANDS[name.encode()] = Command(run, min_words, max_words)
        return run

    return register


class Gateway(NamedTuple):
    """The state that all Memcached clients of a node share."""

    node: Node
    clients: Clients
    keyspace: Keyspace
    started_at: float


@final
class Session(Connection):
    """One Memcached client. Confined to the gateway's loop."""

    TOO_MANY_CLIENTS = b"ERROR Too many open connections\r\n"

    def __init__(self, gateway: Gateway) -> None:
        self.gateway = gateway
        self._password = gateway.node.config.gateway_password
        parser = MemcachedParser(
            text.MAX_VALUE_BYTES, authenticated=self._password is None
        )
        super().__init__(gateway.clients, parser, gateway.keyspace)

    def data_received(self, data: bytes) -> None:
        """Acknowledge the data at once, then execute it.

        After a `noreply` command, a client with Nagle's algorithm holds back its next
        request until the ACK. Linux delays that by 40 ms unless told not to each time.
        """
        sock = self.transport.get_extra_info("socket")
        if _QUICKACK is not None and sock is not None:
            sock.setsockopt(socket.IPPROTO_TCP, _QUICKACK, 1)
        super().data_received(data)

    def encode_error(self, error: Exception) -> bytes:
        """Return the reply that reports *error*."""
        match error:
            case BinaryProtocolError(header=header):
                self.clients.report_unsupported("the binary Memcached protocol")
                body = str(error).encode()
                fields = header[1], _BINARY_NOT_SUPPORTED, len(body), header[12:16]
                return _BINARY_RESPONSE.pack(_BINARY_RESPONSE_MAGIC, *fields) + body
            case ProtocolError():
                return text.encode_error(f"CLIENT_ERROR {error}")
            case CommandError():
                return text.encode_error(str(error))
            case ValueTooLarge():
                return text.encode_error(TOO_LARGE)
        return text.encode_error(f"SERVER_ERROR {error}")

    def execute(self, request: Request) -> Response:
        """Validate a Memcached request, and run its handler."""
        if not request:
            return ERROR
        if not self.parser.authenticated:
            return self._authenticate(request)
        name = request[0]
        if name not in _COMMANDS:
            shown = name.decode() if name in _UNSUPPORTED else "(unknown name)"
            self.clients.report_unsupported(f"the Memcached command {shown}")
            return ERROR
        run, min_words, max_words = _COMMANDS[name]
        words = len(request)
        if isinstance(request, RejectedData):
            run = _reject_data
        elif name in LENGTH_POSITIONS:
            words -= 1
        if not min_words <= words <= (max_words or words) + 1:
            return ERROR
        if max_words is None:
            return run(self, request)
        noreply = words > min_words and request[words - 1] == b"noreply"
        if noreply or words > max_words:  # memcached ignores one extra word.
            del request[words - 1]
        return self._run_silently(run, request) if noreply else run(self, request)

    def _run_silently(self, run: Handler, request: Request) -> Steps[bytes]:
        """Run a `noreply` command, and discard its reply or error.

        The client would mistake an error for the reply to its next command.
        """
        with suppress(CommandError, MeshCacheError):
            response = run(self, request)
            if not isinstance(response, bytes):
                yield from response
        return b""

    def _authenticate(self, request: Request) -> bytes:
        """Expect a `set` whose data is "user password", as `memcached -Y` does."""
        assert self._password is not None
        credentials = [] if isinstance(request, RejectedData) else request[-1].split()
        if request[0] != b"set" or not credentials:
            return b"CLIENT_ERROR unauthenticated\r\n"
        if not hmac.compare_digest(credentials[-1], self._password.encode()):
            return b"CLIENT_ERROR authentication failure\r\n"
        self.mark_authenticated()
        return text.STORED

    def reject_oversized(self, key: bytes) -> Steps[bytes]:
        """Refuse an overwrite, and delete the old value, which is now stale."""
        yield from self.keyspace.delete([key])
        return text.encode_error(TOO_LARGE)


def _reject_data(session: Session, request: Request) -> Response:
    assert isinstance(request, RejectedData)
    if request.reason == TOO_LARGE and request[0] == b"set":
        return session.reject_oversized(text.check_key(request[1]))
    if request.reason == TOO_LARGE and request[0] == b"ms":
        key = meta.parse_request([*request, b""], wall_ms()).key
        return session.reject_oversized(key)
    return text.encode_error(request.reason)
