"""What comes in, by whatever way, and what is counted of it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple, final

from meshcache.codec.mail import Route
from meshcache.counters import Counters, counter

__all__ = ["Arrival", "Garbage", "Traffic"]


class Arrival(NamedTuple):
    """A frame, the way back to its sender, and whether it came to a listener."""

    frame: bytes
    route: Route
    inbound: bool


@final
@dataclass(slots=True)
class Traffic(Counters):
    """What the transport counts."""

    frames_sent: int = counter("traffic on both planes")
    frames_received: int = counter("traffic on both planes")
    bytes_sent: int = counter("traffic on both planes", "bytes")
    bytes_received: int = counter("traffic on both planes", "bytes")
    frames_relayed: int = counter(
        "frames passed between other hosts and siblings whose ports they cannot reach"
    )
    dropped_full: int = counter("frames for a peer that takes no more")
    dropped_stale: int = counter("frames that waited too long for a connection")
    dropped_large: int = counter("frames over the plane's limit, not sent")
    unroutable: int = counter("answers whose connection is gone")
    malformed: int = counter("messages with several parts or a bad relay header")
    links_opened: int = counter("connections to peers begun")
    links_idled: int = counter(
        "of these, closed because nothing went over them for link_idle"
    )
    refused_keys: int = counter("connections without the cluster's secret")
    endless: int = counter(
        "connections closed because more came by them than a message takes, or because "
        "too many large messages were under way"
    )
    errors: int = counter(
        "turns of the I/O thread, or messages, that failed; should be 0, and the log "
        "says why"
    )
    discovery_failures: int = counter("failed look-ups of seeds or the directory")


@dataclass(slots=True)
class Garbage(Counters):
    """Frames that were dropped, by reason."""

    magic: int = counter("no frame of this protocol")
    protocol: int = counter("of a version that this node does not speak")
    cluster: int = counter("of a cluster with another name")
    kind: int = counter("of a kind of message that this node does not know")
    body: int = counter("whose body cannot be read")
    field: int = counter("with a field out of its bounds")
