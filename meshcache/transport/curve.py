"""CURVE encryption with the cluster key, and the ZAP handler that enforces it.

The cluster key yields one key pair, which every node uses as both client and server.
Only a process that has the key can complete the handshake. ZeroMQ asks a ZAP handler
about each client key. Without one it *accepts* (libzmq 4.3.5, unless
ZAP_ENFORCE_DOMAIN is set), so the domain is enforced and the handler answers from the
node's own poll loop: one per context, gone when the node is gone.
"""

from __future__ import annotations

from typing import Final, final

import zmq
from zmq.utils import z85

ZAP_ENDPOINT: Final = "inproc://zeromq.zap.01"
ZAP_DOMAIN: Final = b"meshcache"
_REQUEST_PARTS: Final = 7


@final
class Curve:
    """The CURVE key pair that is derived from the cluster key. Thread-safe."""

    __slots__ = ("public", "secret")

    def __init__(self, key: bytes) -> None:
        self.secret: bytes = z85.encode(key)
        self.public: bytes = zmq.curve_public(self.secret)

    def configure_server(self, listener: zmq.Socket[bytes]) -> None:
        """Make *listener* accept only clients with the key. Call it before binding."""
        listener.setsockopt(zmq.CURVE_SERVER, 1)
        listener.setsockopt(zmq.CURVE_SECRETKEY, self.secret)
        listener.setsockopt(zmq.ZAP_DOMAIN, ZAP_DOMAIN)
        listener.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)

    def configure_client(self, link: zmq.Socket[bytes]) -> None:
        """Make *link* authenticate with the key. Call it before connecting."""
        link.setsockopt(zmq.CURVE_SERVERKEY, self.public)
        link.setsockopt(zmq.CURVE_PUBLICKEY, self.public)
        link.setsockopt(zmq.CURVE_SECRETKEY, self.secret)


@final
class ZapAuthenticator:
    """The ZAP handler (ZeroMQ RFC 27). Confined to the I/O thread."""

    __slots__ = ("_public", "refused", "socket")

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], curve: Curve) -> None:
        self._public = z85.decode(curve.public)
        self.refused = 0
        self.socket = context.socket(zmq.ROUTER)
        self.socket.setsockopt(zmq.LINGER, 0)
        self.socket.bind(ZAP_ENDPOINT)

    def answer_requests(self) -> None:
        """Reply to all pending authentication requests."""
        while True:
            try:
                envelope, question = _split(self.socket.recv_multipart(zmq.NOBLOCK))
            except zmq.Again:
                return
            version, request_id = question[0], question[1]
            allowed = (
                len(question) == _REQUEST_PARTS
                and question[2] == ZAP_DOMAIN
                and question[5] == b"CURVE"
                and question[6] == self._public
            )
            self.refused += not allowed
            verdict = (b"200", b"OK") if allowed else (b"400", b"unknown key")
            answer = [version, request_id, *verdict, b"member" if allowed else b"", b""]
            self.socket.send_multipart([*envelope, b"", *answer], zmq.NOBLOCK)


def _split(parts: list[bytes]) -> tuple[list[bytes], list[bytes]]:
    """Return the envelope before the empty delimiter, and the request after it."""
    at = parts.index(b"")
    return parts[:at], parts[at + 1 :]
