"""Parser for RESP requests: arrays of bulk strings, and inline commands.

hiredis is not used because it parses replies: it allocates memory for any announced
length, accepts types that Redis rejects, and does not read inline commands.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple, final

from meshcache.config.capacity import LARGE_VALUE_ADVICE
from meshcache.gateways.parsing import (
    BATCH_BYTES,
    MAX_LINE_BYTES,
    Parser,
    ProtocolError,
    RejectedData,
    Request,
)


class Limits(NamedTuple):
    """The maximum size of one request."""

    arguments: int
    argument_bytes: int
    request_bytes: int


# The defaults of Redis.
LIMITS: Final = Limits(2**31 - 1, 2**29, 2**30)
_UNAUTHENTICATED_LIMITS: Final = Limits(10, 16_384, 2**20)

ARGUMENT_OVERHEAD: Final = 48
"""Bytes of memory that an argument takes in addition to its content."""

_ARGUMENT_TOO_LARGE: Final = (
    "ERR the command was not run: an argument exceeds max_value_bytes; store less "
    f"under one key, or {LARGE_VALUE_ADVICE}"
)
_REQUEST_TOO_LARGE: Final = (
    "ERR the command was not run: it exceeds {} bytes; split it into several"
)

_MAX_HEADER_BYTES: Final = 24
_ARRAY_LENGTHS: Final = {b"*%d" % count: count for count in range(1, 1000)}
_BULK_HEADERS: Final = {length: b"$%d" % length for length in range(1000)}
_HEADER: Final = re.compile(rb".(0|-?[1-9][0-9]{0,18})\r\n")
_INLINE_WORD: Final = re.compile(
    rb"""([^\s"']*+)(?:"((?:\\.|[^"\\])*+)"|'((?:\\'|[^'])*+)')?(?:\s+|\Z)""", re.DOTALL
)
_ESCAPE: Final = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_CONTROL_ESCAPES: Final = bytes.maketrans(b"nrtba", b"\n\r\t\b\a")


@final
class RespParser(Parser):
    """Parses the requests of one Redis client.

    A request is discarded as it arrives, and becomes a `RejectedData`, if one argument
    exceeds *argument_bytes* or all of them exceed *request_bytes*.
    """

    def __init__(
        self,
        argument_bytes: int = LIMITS.argument_bytes,
        request_bytes: int = LIMITS.request_bytes,
        *,
        authenticated: bool,
    ) -> None:
        super().__init__(authenticated=authenticated)
        self._max_argument_bytes = argument_bytes
        self._max_request_bytes = request_bytes
        self._arguments: Request = []
        self._missing_arguments = 0
        self._request_bytes = 0

    def parse(self) -> list[Request]:
        """Return the next batch of requests; see `Parser.parse`."""
        is_inside = self._missing_arguments or self._discard_bytes
        if self.authenticated and not is_inside and self._error is None:
            return self._parse_short_requests() or super().parse()
        return super().parse()

    def _parse_short_requests(self) -> list[Request]:
        """Parse requests with one `split`, while no argument is long or has a CRLF."""
        window = bytes(self.buffer[:BATCH_BYTES])
        lines, start, requests = window.split(b"\r\n"), 0, []
        while count := _ARRAY_LENGTHS.get(lines[start]):
            end = start + 1 + 2 * count
            arguments = lines[start + 2 : end : 2]
            headers = [*map(_BULK_HEADERS.get, map(len, arguments))]
            if end >= len(lines) or lines[start + 1 : end : 2] != headers:
                break
            requests.append(arguments)
            start = end
        del self.buffer[: len(window) - len(b"\r\n".join(lines[start:]))]
        return requests

    def _consume(self, requests: list[Request]) -> bool:
        limits = LIMITS if self.authenticated else _UNAUTHENTICATED_LIMITS
        if self._missing_arguments:
            return self._consume_argument(requests, limits)
        if not self.buffer.startswith(b"*"):
            return self._consume_inline(requests)
        header = self._peek_header("multibulk", limits.arguments)
        if header is None:
            return False
        count, end = header
        del self.buffer[:end]
        self._missing_arguments, self._request_bytes = max(0, count), 0
        return True

    def _peek_header(self, kind: str, limit: int) -> tuple[int, int] | None:
        """Return the length in a header line and the line's size, if it is complete."""
        match = _HEADER.match(self.buffer)
        if match is None:
            if len(self.buffer) < _MAX_HEADER_BYTES and b"\n" not in self.buffer:
                return None
        elif (length := int(match[1])) <= limit:
            return length, match.end()
        raise ProtocolError(f"invalid {kind} length")

    def _consume_argument(self, requests: list[Request], limits: Limits) -> bool:
        buffer = self.buffer
        if not buffer.startswith(b"$"):
            raise ProtocolError(f"expected '$', got {chr(buffer[0])!r}")
        header = self._peek_header("bulk", limits.argument_bytes)
        if header is None:
            return False
        length, start = header
        if length < 0:
            raise ProtocolError("invalid bulk length")
        if self._request_bytes + length > limits.request_bytes:
            raise ProtocolError("request too large")
        if length > self._max_argument_bytes:
            self._arguments = RejectedData([], _ARGUMENT_TOO_LARGE)
        elif self._request_bytes + length > self._max_request_bytes:
            reason = _REQUEST_TOO_LARGE.format(self._max_request_bytes)
            self._arguments = RejectedData([], reason)
        if type(self._arguments) is RejectedData:
            self._discard_bytes = start + length + 2
        elif start + length + 2 > len(buffer):
            return False
        else:
            self._arguments.append(bytes(buffer[start : start + length]))
            del buffer[: start + length + 2]
        self._request_bytes += length + ARGUMENT_OVERHEAD
        self._missing_arguments -= 1
        if not self._missing_arguments:
            requests.append(self._arguments)
            self._arguments = []
        return True

    def _consume_inline(self, requests: list[Request]) -> bool:
        end = self.buffer.find(b"\n", 0, MAX_LINE_BYTES)
        if end < 0:
            if len(self.buffer) >= MAX_LINE_BYTES:
                raise ProtocolError("too big inline request")
            return False
        if line := bytes(self.buffer[:end]).strip():
            requests.append(_split_inline(line))
        del self.buffer[: end + 1]
        return True


def _split_inline(line: bytes) -> Request:
    """Split a line into words, with the quoting rules of redis-cli."""
    words, position = [], 0
    while position < len(line):
        match = _INLINE_WORD.match(line, position)
        if match is None:
            raise ProtocolError("unbalanced quotes in request")
        bare, double_quoted, single_quoted = match.groups(b"")
        unescaped = _ESCAPE.sub(_unescape, double_quoted)
        words.append(bare + unescaped + single_quoted.replace(b"\\'", b"'"))
        position = match.end()
    return words


def _unescape(match: re.Match[bytes]) -> bytes:
    if match[1]:
        return bytes([int(match[1], 16)])
    return match[2].translate(_CONTROL_ESCAPES)
