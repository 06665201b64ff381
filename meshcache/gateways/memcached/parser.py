"""Parser for the Memcached text and meta protocols.

A request is the list of words in a command line. A storage command has its data block
as one more element, unless the request is a `RejectedData`.
"""

from __future__ import annotations

from typing import Final, final

from meshcache.gateways.parsing import (
    MAX_LINE_BYTES,
    Parser,
    ProtocolError,
    RejectedData,
    Request,
)

LENGTH_POSITIONS: Final = {
    **dict.fromkeys((b"set", b"add", b"replace", b"append", b"prepend", b"cas"), 4),
    b"ms": 2,
}
"""For each storage command, the index of the word that gives the data length."""

BAD_CHUNK: Final = "CLIENT_ERROR bad data chunk"
BAD_LENGTH: Final = "CLIENT_ERROR bad command line format"
TOO_LARGE: Final = "SERVER_ERROR object too large for cache"

_MAX_GET_LINE_BYTES: Final = 2**24
_MAX_LENGTH_DIGITS: Final = 10
_BINARY_MAGIC: Final = b"\x80"
_BINARY_HEADER_BYTES: Final = 24


class BinaryProtocolError(ProtocolError):
    """The client uses the binary protocol. `header` is that of its first request."""

    def __init__(self, header: bytes) -> None:
        super().__init__("the binary protocol is not supported; use the text protocol")
        self.header = header.ljust(_BINARY_HEADER_BYTES, b"\0")


@final
class MemcachedParser(Parser):
    """Parses the requests of one Memcached client."""

    def __init__(self, max_value_bytes: int, *, authenticated: bool) -> None:
        super().__init__(authenticated=authenticated)
        self._max_value_bytes = max_value_bytes
        self._first_line = True
        self._scanned_bytes = 0
        self._awaiting_data: tuple[Request, int] | None = None
        self._discard_line = False

    def _consume(self, requests: list[Request]) -> bool:
        buffer = self.buffer
        if self._awaiting_data is not None:
            return self._consume_data(requests, *self._awaiting_data)
        if self._discard_line:
            end = buffer.find(b"\n")
            self._discard_line = end < 0
            del buffer[: end + 1 or len(buffer)]
        elif (words := self._read_line()) is None:
            return False
        elif words and words[0] in LENGTH_POSITIONS:
            self._expect_data(requests, words)
        else:
            requests.append(words)
        return True

    def _read_line(self) -> Request | None:
        buffer = self.buffer
        if self._first_line and buffer.startswith(_BINARY_MAGIC):
            raise BinaryProtocolError(bytes(buffer[:_BINARY_HEADER_BYTES]))
        self._first_line = False
        many_keys = self.authenticated and buffer.startswith((b"get", b"gat"))
        limit = _MAX_GET_LINE_BYTES if many_keys else MAX_LINE_BYTES
        end = buffer.find(b"\n", self._scanned_bytes, limit)
        if end < 0:
            if len(buffer) >= limit:
                raise ProtocolError("line too long")
            self._scanned_bytes = len(buffer)
            return None
        # Only spaces separate words: a key may contain a tab.
        words = [*filter(None, bytes(buffer[:end]).removesuffix(b"\r").split(b" "))]
        del buffer[: end + 1]
        self._scanned_bytes = 0
        if words and words[0].isupper() and words[-1].startswith(b"HTTP/"):
            # Otherwise a web page could send commands in the body of a request.
            raise ProtocolError("this is not an HTTP server")
        return words

    def _expect_data(self, requests: list[Request], words: Request) -> None:
        position = LENGTH_POSITIONS[words[0]]
        digits = words[position] if position < len(words) else b""
        limit = self._max_value_bytes if self.authenticated else MAX_LINE_BYTES
        if not digits.isdigit() or len(digits) > _MAX_LENGTH_DIGITS:
            requests.append(RejectedData(words, BAD_LENGTH))
        elif int(digits) > limit:
            # The client sends the data before it reads the error.
            requests.append(RejectedData(words, TOO_LARGE))
            self._discard_bytes = int(digits) + 2
        else:
            self._awaiting_data = words, int(digits)

    def _consume_data(self, requests: list[Request], words: Request, size: int) -> bool:
        buffer = self.buffer
        if len(buffer) < size + 2:
            return False
        self._awaiting_data = None
        if buffer.startswith(b"\r\n", size):
            requests.append([*words, bytes(buffer[:size])])
            del buffer[: size + 2]
        else:
            requests.append(RejectedData(words, BAD_CHUNK))
            del buffer[:size]
            self._discard_line = True
        return True
