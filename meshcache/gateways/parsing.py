"""The input buffer that both protocol parsers are built on."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Final, TypeAlias, final

Request: TypeAlias = list[bytes]
"""A command name and its arguments."""

BATCH_BYTES: Final = 16_384
"""Input parsed in one call, so that a long pipeline does not delay other clients."""

MAX_LINE_BYTES: Final = 65_536


class ProtocolError(Exception):
    """The input is not a valid request, and the connection must be closed."""


@final
class RejectedData(list[bytes]):
    """The words of a request whose data was discarded, and the reason."""

    def __init__(self, words: Request, reason: str) -> None:
        super().__init__(words)
        self.reason = reason


class Parser(ABC):
    """Splits a byte stream into requests, regardless of how it was chunked.

    Attributes:
        buffer: the input that is not parsed yet. The caller appends to it.
        authenticated: until this is set, limits are small and `parse` returns one
            request at a time, because that request may lift the limits for the next.
    """

    def __init__(self, *, authenticated: bool) -> None:
        self.buffer = bytearray()
        self.authenticated = authenticated
        self._error: ProtocolError | None = None
        self._discard_bytes = 0

    def parse(self) -> list[Request]:
        """Return the next batch of requests, or an empty list if input is needed.

        Raises:
            ProtocolError: the input is invalid. All requests before the invalid one
                were returned by earlier calls.
        """
        requests: list[Request] = []
        buffer = self.buffer
        batch_end = len(buffer) - BATCH_BYTES
        try:
            while (
                buffer
                and self._error is None
                and (self._discard() or self._consume(requests))
            ):
                if requests and (len(buffer) < batch_end or not self.authenticated):
                    break
        except ProtocolError as error:
            self._error = error
        if self._error is not None and not requests:
            raise self._error
        return requests

    def _discard(self) -> bool:
        """Drop the data of a rejected request; return whether there was any."""
        count = min(self._discard_bytes, len(self.buffer))
        self._discard_bytes -= count
        del self.buffer[:count]
        return count > 0

    @abstractmethod
    def _consume(self, requests: list[Request]) -> bool:
        """Consume a piece of the buffer; return False if it needs more input.

        A request that the piece completes is appended to *requests*.
        """
