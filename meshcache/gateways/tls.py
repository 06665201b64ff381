"""TLS for gateway clients.

asyncio's TLS transport discards the input that it has not decrypted when a connection
fails. A gateway must execute those requests, so it decrypts a plain transport itself.
"""

from __future__ import annotations

import ssl
from contextlib import suppress
from typing import Final, final

from meshcache.config import Config
from meshcache.errors import ConfigError
from meshcache.forks import delay_forks

_RECORD_BYTES: Final = 16_384


def create_context(config: Config) -> ssl.SSLContext | None:
    """Return the TLS settings of the gateways, or None if there is no certificate.

    Raises:
        ConfigError: the certificate or its key cannot be loaded.
    """
    if config.gateway_cert is None:
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.options |= ssl.OP_NO_RENEGOTIATION  # A write never has to wait for input.
    try:
        context.load_cert_chain(config.gateway_cert, config.gateway_key)
    except OSError as error:  # Includes SSLError.
        raise ConfigError(
            f"gateway_cert={config.gateway_cert!r}: {error.strerror or error}; set it "
            "to a PEM certificate file, and gateway_key to the file with its key"
        ) from None
    return context


@final
class TlsSession:
    """The server's side of one TLS connection. It does no I/O.

    Attributes:
        ended: the client has closed the session, or has sent invalid data.
    """

    @delay_forks()
    def __init__(self, context: ssl.SSLContext) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self.ended = False

    @delay_forks()
    def decrypt(self, data: bytes) -> bytes:
        """Advance the handshake, and return the plaintext that *data* completes."""
        self._incoming.write(data)
        records = []
        try:
            while record := self._ssl.read(_RECORD_BYTES):
                records.append(record)
            self.ended = True
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLError:
            self.ended = True
        return b"".join(records)

    def encrypt(self, data: bytes) -> bytes:
        """Return the bytes to send: any pending handshake messages, and then *data*.

        *data* is dropped if the session has failed or is not established.
        """
        remaining = memoryview(data)
        with suppress(ssl.SSLError):
            while remaining:
                remaining = remaining[self._ssl.write(remaining) :]
        return self._outgoing.read()

    def close(self) -> bytes:
        """Return the bytes that tell the client that the session is over."""
        with suppress(ssl.SSLError):
            self._ssl.unwrap()
        return self._outgoing.read()
