"""Decode the events of ZeroMQ socket monitors: zmq_socket_monitor(3)."""

from __future__ import annotations

import errno
import sys
from enum import Enum
from typing import Final, cast

import zmq

_MADE: Final = zmq.EVENT_HANDSHAKE_SUCCEEDED
_ABORTED: Final = zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL

REFUSALS: Final = (
    zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | _ABORTED
)
"""The events of a handshake that fails."""

LISTENER_EVENTS: Final = zmq.EVENT_ACCEPTED | REFUSALS
"""The events that `next_accepted` understands."""

ALL: Final = (
    zmq.EVENT_CONNECTED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CLOSED | _MADE | REFUSALS
)
"""The events that `next_event` understands."""

_CLOSED_BY_PEER: Final = {errno.EPIPE, errno.ECONNRESET}
"""The errors of a handshake that the peer closed, as it does for a wrong key."""


class Event(Enum):
    """A change in a connection's state."""

    BEGUN = "begun"
    MADE = "made"
    REFUSED = "refused"
    BROKEN = "broken"


def has_event(monitor: zmq.Socket[bytes]) -> bool:
    """Return whether *monitor* is readable."""
    return bool(cast("int", monitor.getsockopt(zmq.EVENTS)) & zmq.POLLIN)


def next_event(monitor: zmq.Socket[bytes]) -> tuple[Event, int]:
    """Read the next event from a link's *monitor*, which must be readable.

    Returns:
        the event; with `BEGUN` the descriptor of the connection, else 0.
    """
    kind, value = _read_event(monitor)
    if kind == zmq.EVENT_CONNECTED:
        return Event.BEGUN, value
    if kind == _MADE:
        return Event.MADE, 0
    if kind & REFUSALS and (kind != _ABORTED or value in _CLOSED_BY_PEER):
        return Event.REFUSED, 0
    return Event.BROKEN, 0


def next_accepted(monitor: zmq.Socket[bytes]) -> int | None:
    """Read the next event from a listener's *monitor*, which must be readable.

    Returns:
        the descriptor of a connection that it has accepted; None for one refused.
    """
    kind, value = _read_event(monitor)
    return value if kind == zmq.EVENT_ACCEPTED else None


def _read_event(monitor: zmq.Socket[bytes]) -> tuple[int, int]:
    # pyzmq's own function for this would load asyncio, and with it OpenSSL.
    event, _ = monitor.recv_multipart()
    kind = int.from_bytes(event[:2], sys.byteorder)
    return kind, int.from_bytes(event[2:6], sys.byteorder)
