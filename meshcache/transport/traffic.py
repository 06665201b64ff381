"""Received frames, and the transport's counters."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple, final

from meshcache.counters import Counters, counter
from meshcache.wire.outgoing import Route


class Arrival(NamedTuple):
    """A frame, the way back to its sender, and whether it came to a listener."""

    frame: bytes
    route: Route
    inbound: bool


@final
@dataclass(slots=True, repr=False, eq=False)
class Traffic(Counters):
    """The transport's counters."""

    frames_sent: int = counter("frames sent on the control and data planes")
    frames_received: int = counter("frames received on both planes")
    bytes_sent: int = counter("size of the frames sent", "bytes")
    bytes_received: int = counter("size of the frames received", "bytes")
    frames_relayed: int = counter(
        "frames passed between other hosts and siblings whose ports they cannot reach"
    )
    dropped_full: int = counter("frames dropped because a peer's queue was full")
    dropped_stale: int = counter("frames that waited too long for a connection")
    dropped_large: int = counter("frames over the plane's limit, not sent")
    unroutable: int = counter("replies dropped because their connection had closed")
    malformed: int = counter("messages with several parts or a bad relay header")
    links_opened: int = counter("connections opened to peers")
    links_idled: int = counter("connections closed after link_idle without traffic")
    refused_keys: int = counter("connections without the cluster's secret")
    endless: int = counter(
        "connections closed for an oversized message, or too many large ones at once"
    )
    errors: int = counter(
        "unexpected errors on the I/O thread, which are logged; should be 0"
    )
    discovery_failures: int = counter("failed look-ups of seeds or the directory")


@dataclass(slots=True, repr=False, eq=False)
class InvalidFrames(Counters):
    """Frames that were dropped, by reason."""

    magic: int = counter("frames of another protocol")
    protocol: int = counter("frames of an unsupported protocol version")
    cluster: int = counter("frames for another cluster")
    kind: int = counter("frames of an unknown message type")
    body: int = counter("frames that could not be decoded")
    field: int = counter("frames with a field out of range")
