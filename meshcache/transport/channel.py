"""Frames over a connected socket, with TLS if the cluster has a key.

A frame is its length (4 bytes, little-endian) and its bytes. The compiled channel is
used where available, with the same OpenSSL as Python's `ssl`.
"""

from __future__ import annotations

import errno
import socket as network
import sys
from _socket import socket as Socket  # noqa: N812 - not patched by gevent
from contextlib import suppress
from struct import Struct
from typing import TYPE_CHECKING, Final, final

from meshcache import native
from meshcache.logs import Logger
from meshcache.transport.identity import (
    create_compiled_context,
    create_contexts,
    load_identity,
)

if TYPE_CHECKING:
    import ssl


RECEIVE_BYTES: Final = 1 << 16
"""Bytes per `recv`. A larger buffer would need a memory mapping each time."""

TLS_RECORD_BYTES: Final = 1 << 14
"""The largest TLS record (RFC 8446, 5.1)."""

_KEY_MISMATCH: Final = "certificate verify failed"
_LENGTH: Final = Struct("<I")
_HEAD: Final = _LENGTH.size
_DONT_WAIT: Final = int(getattr(network, "MSG_DONTWAIT", 0))
_SEND_WAITS: Final = sys.platform == "darwin"
"""Whether `send` on a blocking socket waits in spite of `MSG_DONTWAIT`."""


@final
class Channel:
    """One end of a connection. Confined to one thread at a time.

    Args:
        socket: a connected socket.
        key: the cluster key; None for an unencrypted connection.
        max_frame: the size of the largest frame that is accepted.
        server: whether this end accepted the connection.

    Attributes:
        open: whether the handshake is complete.
        begun: the number of received bytes in the buffer.
        unsent: the number of bytes waiting to be sent.

    Raises:
        OSError: by all methods, when the connection is lost.
    """

    def __init__(
        self,
        socket: Socket,
        key: bytes | None,
        max_frame: int,
        *,
        server: bool,
    ) -> None:
        self._socket = socket
        self._max_frame = max_frame
        self._buffer = bytearray()
        self._outgoing: bytes | memoryview = b""
        self._tls: ssl.SSLObject | None = None
        self.open = key is None
        self.begun = self.unsent = 0
        if key is not None:
            import ssl  # noqa: PLC0415 - see `identity`

            context = create_contexts(key)[not server]
            self._certificate = load_identity(key).certificate
            self._want_read: type[Exception] = ssl.SSLWantReadError
            self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
            self._tls = context.wrap_bio(self._in, self._out, server_side=server)

    # --- sending -----------------------------------------------------------------

    def send(self, frame: bytes, flags: int, /) -> None:
        """Send a frame. With *flags*, buffer the rest instead of blocking."""
        data = _LENGTH.pack(len(frame)) + frame
        if self._tls is not None:
            self._tls.write(data)
            data = self._out.read()
        self._outgoing = b"".join((self._outgoing, data)) if self._outgoing else data
        self.flush(flags)

    def flush(self, flags: int, /) -> None:
        """Send the buffered bytes."""
        must_unblock = _SEND_WAITS and flags and self._socket.gettimeout() is None
        try:
            if must_unblock:
                self._socket.setblocking(False)
            while self._outgoing:
                sent = self._socket.send(self._outgoing, _DONT_WAIT if flags else 0)
                whole = sent == len(self._outgoing)
                self._outgoing = b"" if whole else memoryview(self._outgoing)[sent:]
        except BlockingIOError:
            if not flags:
                raise
        finally:
            self.unsent = len(self._outgoing)
            if must_unblock:
                self._socket.setblocking(True)

    # --- receiving ---------------------------------------------------------------

    def take(self, flags: int, /) -> bytes | None:
        """Receive from the socket, and return `next()`.

        Raises:
            BlockingIOError: no data arrived in time or, with *flags*, none is ready.
        """
        data = self._receive(flags)
        size = len(data) - _HEAD
        alone = not self.begun and 0 <= size <= self._max_frame
        if alone and _LENGTH.unpack_from(data)[0] == size:
            return data[_HEAD:]  # Exactly one frame, the usual case.
        self._buffer += data
        return self.next()

    def next(self) -> bytes | None:
        """Return the next complete frame in the buffer, or None."""
        buffer = self._buffer
        self.begun = len(buffer)
        if self.begun < _HEAD:
            return None
        (size,) = _LENGTH.unpack_from(buffer)
        if size > self._max_frame:
            raise OSError(
                errno.EMSGSIZE,
                "the peer sent a frame over the limit; use the same max_value_bytes "
                "on all nodes",
            )
        end = _HEAD + size
        if self.begun < end:
            return None
        frame = bytes(memoryview(buffer)[_HEAD:end])
        del buffer[:end]
        self.begun -= end
        return frame

    def _receive(self, flags: int) -> bytes:
        """Receive bytes from the socket, and decrypt them."""
        data, tls = (
            self._socket.recv(RECEIVE_BYTES, _DONT_WAIT if flags else 0),
            self._tls,
        )
        if not data:
            raise ConnectionResetError(
                errno.ECONNRESET, "the connection was closed by the other end"
            )
        if tls is None:
            return data
        self._in.write(data)
        if not self.open:
            self._advance_handshake(tls)
        plain = b""
        try:
            # Each read takes one whole record, so OpenSSL keeps nothing back.
            while self.open and self._in.pending:
                record = tls.read(TLS_RECORD_BYTES)
                if not record:
                    raise ConnectionResetError(
                        errno.ECONNRESET, "the peer shut down the TLS session"
                    )
                plain += record
        except self._want_read:
            pass  # The rest of a record is yet to come.
        return plain

    def _advance_handshake(self, tls: ssl.SSLObject) -> None:
        """Advance the handshake as far as the received data allows."""
        try:
            with suppress(self._want_read):
                tls.do_handshake()
                self._check_peer(tls)
                self.open = True
        finally:  # After a failure this is the alert, which tells the peer the reason.
            self._outgoing = b"".join((self._outgoing, self._out.read()))
            self.flush(1)

    def _check_peer(self, tls: ssl.SSLObject) -> None:
        """Raise unless the peer has presented the certificate of this cluster key.

        The handshake does not prove that: packages such as truststore make every
        `ssl.SSLContext` trust the machine's authorities too.
        """
        if tls.getpeercert(binary_form=True) != self._certificate:
            raise OSError(errno.EPROTO, f"{_KEY_MISMATCH}: not a member of the cluster")

    def shake(self) -> None:
        """Perform the client's handshake."""
        if not self.open and self._tls is not None:
            self._advance_handshake(self._tls)
        while not self.open:
            self._buffer += self._receive(0)
        self.begun = len(self._buffer)

    def close(self) -> None:
        """Do nothing: only the compiled channel has state to release."""


def create_channel(
    socket: Socket, key: bytes | None, max_frame: int, *, server: bool
) -> Channel:
    """Wrap *socket* in a channel, a compiled one if that is available.

    Args:
        socket: a connected socket.
        key: the cluster key; None for an insecure cluster.
        max_frame: the size of the largest frame that is accepted.
        server: whether this end accepted the connection.
    """
    kind = native.channel()
    sealed = None if kind is None or key is None else create_compiled_context(key)
    if kind is not None and (key is None or sealed is not None):
        channel: Channel = kind(socket.fileno(), sealed, max_frame, server)
        return channel
    return Channel(socket, key, max_frame, server=server)


def is_key_mismatch(error: Exception) -> bool:
    """Whether a handshake failed because the peer has another cluster key."""
    return _KEY_MISMATCH in str(error)


def report_handshake_failure(address: str, error: Exception) -> None:
    """Log an error from connecting, if it is OpenSSL's, once per host and reason.

    A key mismatch is normal while a secret is rotated, and the control link reports it.
    """
    from_ssl = type(error).__module__ == "ssl"
    is_tls = isinstance(error, OSError) and (from_ssl or error.errno == errno.EPROTO)
    if is_tls and not is_key_mismatch(error):
        Logger("meshcache.transport", defer=True).warn_once(
            "the TLS handshake with %s failed: %s. Its keys cannot be read or written; "
            "allow TLS 1.3 with Ed25519 in the OpenSSL policy of both hosts",
            address.rpartition(":")[0],
            str(error.args[-1]),
        )
