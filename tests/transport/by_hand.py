"""A raw ZeroMQ client, for sending the endless messages that libzmq cannot.

The handshake of a member is CURVE, as ZeroMQ RFC 26 has it.
"""

from __future__ import annotations

import os
import socket
from typing import final

from nacl.bindings import crypto_box, crypto_box_keypair, crypto_box_open
from zmq.utils import z85

from meshcache.transport.curve import Curve

__all__ = ["GREETING", "READY", "Member", "command", "greeted", "part", "shake_hands"]

GREETING = b"\xff" + bytes(8) + b"\x7f\3\0" + b"NULL".ljust(52, b"\0")
"""How everybody begins, here who has no key."""

READY = b"\x05READY\x0bSocket-Type\0\0\0\6DEALER"
"""How a DEALER introduces itself without a key."""

PATIENCE = 10.0


def greeted(address: str, mechanism: bytes) -> socket.socket:
    """Connect to a node as its own protocol has it, up to the handshake."""
    host, _, port = address.partition(":")
    stranger = socket.create_connection((host, int(port)), PATIENCE)
    stranger.sendall(
        GREETING.replace(b"NULL".ljust(5, b"\0"), mechanism.ljust(5, b"\0"))
    )
    assert _take(stranger, 64).startswith(b"\xff")
    return stranger


def command(body: bytes) -> bytes:
    """Return the frame of a command of the handshake."""
    if len(body) > 255:
        return b"\6" + len(body).to_bytes(8, "big") + body
    return b"\4" + bytes([len(body)]) + body


def part(body: bytes, *, more: bool = False) -> bytes:
    """Return the frame of a part of a message, after which *more* may come."""
    return bytes([2 | more]) + len(body).to_bytes(8, "big") + body


def shake_hands(connection: socket.socket, role: bytes) -> None:
    """Do what comes after the greetings, where nobody has a key."""
    connection.sendall(command(READY.replace(b"DEALER", role)))
    heard = b""
    while b"READY" not in heard:  # What came before would be no message.
        heard += _take(connection, 1)


@final
class Member:
    """A connection of somebody who has the cluster's key."""

    def __init__(self, address: str, key: bytes) -> None:
        self.socket = greeted(address, b"CURVE")
        public, secret = z85.decode(Curve(key).public), key
        brief, self._secret = crypto_box_keypair()
        number = (1).to_bytes(8, "big")
        box = crypto_box(bytes(64), b"CurveZMQHELLO---" + number, public, self._secret)
        hello = b"\x05HELLO\1\0" + bytes(72) + brief + number + box
        self.socket.sendall(command(hello))

        cookie = _take(self.socket, 2 + 168)[2:]
        assert cookie.startswith(b"\x07WELCOME")
        nonce, box = b"WELCOME-" + cookie[8:24], cookie[24:]
        opened = crypto_box_open(box, nonce, public, self._secret)
        self._theirs, cookie = opened[:32], opened[32:]

        nonce = os.urandom(16)
        vouch = crypto_box(brief + public, b"VOUCH---" + nonce, self._theirs, secret)
        inside = public + nonce + vouch + READY[6:]
        self._number = 1
        self.socket.sendall(
            command(b"\x08INITIATE" + cookie + self._seal(b"INITIATE", inside))
        )
        ready = _take(self.socket, 2)
        assert _take(self.socket, ready[1]).startswith(b"\x05READY")

    def send(self, body: bytes, *, more: bool = False) -> None:
        """Send one part of a message, after which *more* may come."""
        sealed = self._seal(b"MESSAGEC", bytes([more]) + body)
        self.socket.sendall(part(b"\x07MESSAGE" + sealed))

    def _seal(self, kind: bytes, inside: bytes) -> bytes:
        self._number += 1
        number = self._number.to_bytes(8, "big")
        return number + crypto_box(
            inside, b"CurveZMQ" + kind + number, self._theirs, self._secret
        )


def _take(connection: socket.socket, count: int) -> bytes:
    taken = b""
    while len(taken) < count:  # It comes in parts on a busy machine.
        some = connection.recv(count - len(taken))
        assert some
        taken += some
    return taken
