"""Warns of a request header that prevents all hits of the response cache."""

from __future__ import annotations

from typing import Final, final

from meshcache.integrations.responses.rules import Request
from meshcache.logs import Logger

_log = Logger("meshcache.integrations")

_MISSES_TO_WARN: Final = 20
"""The number of requests in a row that a header must have kept from a hit."""

# Clients choose the headers, so all that is kept or logged of them has a bound.
_MAX_HEADERS: Final = 128
_MAX_WARNINGS: Final = 8
_MAX_NAME_BYTES: Final = 100


@final
class MissMonitor:
    """Looks for headers whose values never repeat, or that count as credentials."""

    def __init__(self) -> None:
        # The hashes of each header's values since its last hit or repeated value.
        self._values: dict[bytes, set[int]] = {}
        self._reported: set[bytes] = set()
        self._bypasses = 0
        self._has_pages = False

    def record_credentials(self, request: Request) -> None:
        """Note a request with credentials, as long as nothing has been cached."""
        if self._has_pages or self._bypasses >= _MISSES_TO_WARN:
            return
        names = request.list_credential_headers()
        if names and names.isdisjoint({b"authorization", b"cookie"}):
            self._bypasses += 1
            if self._bypasses == _MISSES_TO_WARN:
                self._warn(min(names), "it is named like a credential")

    def record_hit(self, request: Request) -> None:
        """Note that the headers of *request* do not prevent hits."""
        self._has_pages = True
        for name in list(self._values):
            if request.has_header(name):
                self._values.pop(name, None)

    def record_miss(self, request: Request, *, is_new_url: bool) -> None:
        """Note that a page was rendered for the cache."""
        self._has_pages = True
        if is_new_url:
            return
        for name, value in request.list_keyed_headers().items():
            if name == b"host" or name in self._reported:
                continue
            if len(self._values) >= _MAX_HEADERS:
                self._values.clear()
            seen = self._values.setdefault(name, set())
            if hash(value) in seen:
                seen.clear()
            seen.add(hash(value))
            if len(seen) >= _MISSES_TO_WARN:
                self._values.pop(name, None)
                self._warn(name, "its value differs each time")

    def _warn(self, name: bytes, reason: str) -> None:
        if len(self._reported) < _MAX_WARNINGS:
            self._reported.add(name)
            _log.warning(
                "requests with the header %(name)a get no hits in the response cache, "
                "because %(reason)s; if a proxy adds it, and it selects no user, "
                "tenant or content, pass ignore_headers=[%(name)a] to ResponseCache",
                {"name": name[:_MAX_NAME_BYTES].decode("latin-1"), "reason": reason},
            )
