"""Frames over a connected socket, encrypted by TLS where the cluster has a key.

A frame is its length (4 bytes, little-endian) and its bytes. Where it can be, this is
done by compiled code, which has OpenSSL from where Python's `ssl` has it.
"""

from __future__ import annotations

import errno
import logging
import socket as network
from _socket import socket as Socket  # noqa: N812 - gevent leaves it alone
from contextlib import suppress
from functools import lru_cache
from struct import Struct
from typing import TYPE_CHECKING, Final, final

from meshcache import native
from meshcache.transport.identity import compiled, contexts

if TYPE_CHECKING:
    import ssl

__all__ = ["Channel", "channel", "is_key_mismatch", "report_handshake_failure"]

ROOM: Final = 1 << 16
"""Bytes that are taken from the kernel at once. More would cost a mapping each time."""

RECORD: Final = 1 << 14
"""The most that TLS gives at once (RFC 8446, 5.1)."""

_LENGTH: Final = Struct("<I")
_HEAD: Final = _LENGTH.size
_AT_ONCE: Final = int(getattr(network, "MSG_DONTWAIT", 0))


@final
class Channel:
    """One end of a connection. Confined to one thread at a time.

    Args:
        socket: connected.
        context: of TLS; None for none.
        most: the largest frame that is taken.
        server: whether this end was connected to.

    Attributes:
        open: whether hands have been shaken.
        begun: how many bytes of frames have come that are not complete, or not taken.
        unsent: how many bytes the kernel had no room for yet.

    Raises:
        OSError: by all methods, when the connection is lost.
    """

    def __init__(
        self,
        socket: Socket,
        context: ssl.SSLContext | None,
        most: int,
        *,
        server: bool,
    ) -> None:
        self._socket = socket
        self._most = most
        self._buffer = bytearray()
        self._left: bytes | memoryview = b""
        self._tls: ssl.SSLObject | None = None
        self.open = context is None
        self.begun = self.unsent = 0
        if context is not None:
            import ssl  # noqa: PLC0415 - loaded already, with the context

            self._wants: type[Exception] = ssl.SSLWantReadError
            self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
            self._tls = context.wrap_bio(self._in, self._out, server_side=server)

    # --- sending -----------------------------------------------------------------

    def send(self, frame: bytes, flags: int, /) -> None:
        """Send a frame; with *flags* what the kernel has no room for is left."""
        data = _LENGTH.pack(len(frame)) + frame
        if self._tls is not None:
            self._tls.write(data)
            data = self._out.read()
        self._left = b"".join((self._left, data)) if self._left else data
        self.flush(flags)

    def flush(self, flags: int, /) -> None:
        """Send what is left."""
        try:
            while self._left:
                sent = self._socket.send(self._left, _AT_ONCE if flags else 0)
                whole = sent == len(self._left)
                self._left = b"" if whole else memoryview(self._left)[sent:]
        except BlockingIOError:
            if not flags:
                raise
        finally:
            self.unsent = len(self._left)

    # --- receiving ---------------------------------------------------------------

    def take(self, flags: int, /) -> bytes | None:
        """Take what has come, and return what `next` does.

        Raises:
            BlockingIOError: nothing has come in time; with *flags*, nothing is there.
        """
        data = self._take(flags)
        size = len(data) - _HEAD
        alone = not self.begun and 0 <= size <= self._most
        if alone and _LENGTH.unpack_from(data)[0] == size:
            return data[_HEAD:]  # One whole frame, as mostly: it needs no buffer.
        self._buffer += data
        return self.next()

    def next(self) -> bytes | None:
        """Return the next frame of what was taken; None if not all of it was."""
        buffer = self._buffer
        self.begun = len(buffer)
        if self.begun < _HEAD:
            return None
        (size,) = _LENGTH.unpack_from(buffer)
        if size > self._most:
            raise OSError(errno.EMSGSIZE, "a frame over the limit")
        end = _HEAD + size
        if self.begun < end:
            return None
        frame = bytes(memoryview(buffer)[_HEAD:end])
        del buffer[:end]
        self.begun -= end
        return frame

    def _take(self, flags: int) -> bytes:
        """Return what the kernel has, or wait for it."""
        data, tls = self._socket.recv(ROOM, _AT_ONCE if flags else 0), self._tls
        if not data:
            raise ConnectionResetError(errno.ECONNRESET, "closed by the other end")
        if tls is None:
            return data
        self._in.write(data)
        if not self.open:
            self._shake(tls)
        plain = b""
        try:
            # Each read takes one whole record, so OpenSSL keeps nothing back.
            while self.open and self._in.pending:
                record = tls.read(RECORD)
                if not record:
                    raise ConnectionResetError(errno.ECONNRESET, "TLS was shut down")
                plain += record
        except self._wants:
            pass  # The rest of a record is yet to come.
        return plain

    def _shake(self, tls: ssl.SSLObject) -> None:
        """Go on with the handshake as far as it goes."""
        try:
            with suppress(self._wants):
                tls.do_handshake()
                self.open = True
        finally:  # After a failure this is the alert, which tells the peer the reason.
            self._left = b"".join((self._left, self._out.read()))
            self.flush(1)

    def shake(self) -> None:
        """Shake hands, as the end that has connected."""
        if not self.open and self._tls is not None:
            self._shake(self._tls)
        while not self.open:
            self._buffer += self._take(0)
        self.begun = len(self._buffer)

    def close(self) -> None:
        """The socket itself knows that it is closed."""


def channel(socket: Socket, key: bytes | None, most: int, *, server: bool) -> Channel:
    """Return the end of a connection that *socket* is.

    Args:
        socket: connected.
        key: the cluster's, if it has one.
        most: the largest frame that is taken.
        server: whether this end was connected to.
    """
    kind = native.channel()
    sealed = None if kind is None or key is None else compiled(key)
    if kind is not None and (key is None or sealed is not None):
        made: Channel = kind(socket.fileno(), sealed, most, server)
        return made
    context = None if key is None else contexts(key)[not server]
    return Channel(socket, context, most, server=server)


def is_key_mismatch(error: Exception) -> bool:
    """Whether a handshake failed because the peer has another cluster key."""
    return "certificate verify failed" in str(error)


def report_handshake_failure(address: str, error: Exception) -> None:
    """Log an error from connecting, if it is OpenSSL's, once per host and reason.

    A key mismatch is normal while a secret is rotated, and the control link reports it.
    """
    from_ssl = type(error).__module__ == "ssl"
    is_tls = isinstance(error, OSError) and (from_ssl or error.errno == errno.EPROTO)
    if is_tls and not is_key_mismatch(error):
        _warn_once(address.rpartition(":")[0], str(error.args[-1]))


@lru_cache(maxsize=1024)
def _warn_once(host: str, reason: str) -> None:
    logging.getLogger("meshcache.transport").warning(
        "the TLS handshake with %s failed: %s. Its keys cannot be read or written; "
        "allow TLS 1.3 with Ed25519 in the OpenSSL policy of both hosts",
        host,
        reason,
    )
