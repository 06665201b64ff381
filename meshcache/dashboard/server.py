"""A standalone HTTP server for the dashboard, built on the standard library."""

from __future__ import annotations

import socket
from contextlib import suppress
from hmac import compare_digest
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import active_count
from typing import Any, Final, final

from meshcache.config.address import Address
from meshcache.dashboard.pages import Pages
from meshcache.errors import ConfigError

MAX_THREADS: Final = 64
"""New connections are closed while the process has this many threads."""


@final
class _Request(BaseHTTPRequestHandler):
    """Handles one request per connection."""

    timeout = 10.0
    server: Server

    def handle(self) -> None:
        """Answer the request. A page stops waiting while this process is paused."""
        with suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        """Send the response."""
        path, _, query = self.path.partition("?")
        prefix = self.server.prefix
        if not compare_digest(path[: len(prefix)].encode(), prefix.encode()):
            self.send_error(403, "Open the address that the command has printed")
            return
        path = path[len(prefix) :]
        headers = {name.lower(): value for name, value in self.headers.items()}
        pages, client = self.server.pages, self.client_address[0]
        answer = pages.answer(self.command, path, query, headers, client)
        self.send_response(answer.status)
        for name, value in answer.headers.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(answer.body)

    def do_HEAD(self) -> None:
        """Send the response without its body."""
        self.do_GET()

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - its name
        """Log nothing, because the page polls every second."""


@final
class Server(ThreadingHTTPServer):
    """Binds its address when created. Call `serve_forever`, and later `shutdown`.

    With a *token*, it answers only below that path, because any user of the machine
    can connect.

    Raises:
        ConfigError: the address cannot be bound.
    """

    def __init__(self, at: Address, pages: Pages, token: str = "") -> None:
        self.prefix: Final = token and f"/{token}"
        self.pages: Final = pages
        if ":" in at.host:
            self.address_family = socket.AF_INET6
        try:
            super().__init__((at.host, at.port), _Request)
        except OSError as error:
            raise ConfigError(
                f"the dashboard cannot listen at {at}: {error.strerror or error}; "
                "choose another address with --bind HOST:PORT"
            ) from error

    @property
    def url(self) -> str:
        """The URL for a browser on this machine."""
        host, port = self.server_address[:2]
        name = host.decode() if isinstance(host, bytes) else str(host)
        if name in {"0.0.0.0", "::", "127.0.0.1"}:  # noqa: S104 - compared, not bound
            name = "localhost"
        return f"http://{f'[{name}]' if ':' in name else name}:{port}{self.prefix}/"

    def verify_request(self, request: Any, client_address: Any) -> bool:
        """Refuse connections beyond `MAX_THREADS`."""
        return active_count() < MAX_THREADS
