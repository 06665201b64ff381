"""How the connections between nodes behave."""

from __future__ import annotations

from dataclasses import dataclass

from meshcache.config.capacity import Capacity
from meshcache.config.setting import SECONDS, count, seconds, setting

__all__ = ["Transport"]


# A section, as those of `membership`.
@dataclass(frozen=True, slots=True, kw_only=True)
class Transport(Capacity):
    """Connections: one pair per peer, for control and for data.

    Their limits are per peer, so that a slow one costs the others nothing.
    """

    control_hwm: int = count(
        64,
        1,
        10_000,
        "Control messages that wait for one peer.",
        "Few: a probe that comes late is worth less than none.",
    )
    data_hwm: int = count(
        1000,
        1,
        100_000,
        "Data messages that wait for one peer.",
        "Over the limit frames are dropped, and requests end by time-out.",
    )
    heartbeat_interval: float = setting(
        None,
        unit=SECONDS,
        low=0.05,
        high=60,
        none="1s, or half of a heartbeat_timeout of up to 1s",
        meaning="Idle time after which the kernel probes the other host, in whole "
        "seconds; on data connections, half as often.",
        choose="It finds a dead host or path, not a stopped or busy process.",
    )
    heartbeat_timeout: float = seconds(
        1.5,
        0.1,
        300,
        "Silence after which a connection is lost; on data connections, twice that.",
        "Above one heartbeat, and above the longest pause of a well network.",
    )
    handshake_timeout: float = seconds(
        5.0,
        0.1,
        60,
        "How long a new connection may take to introduce itself.",
        "Shorter frees the sockets of port scanners sooner.",
    )
    reconnect_min: float = seconds(
        0.1,
        0.01,
        60,
        "The first wait before a lost connection is tried again.",
        "It doubles from here with each failure.",
    )
    reconnect_max: float = seconds(
        2.0,
        0.01,
        300,
        "The longest wait between two such attempts.",
        "It bounds how late the return of a peer is noticed.",
    )
    link_idle: float = seconds(
        30.0,
        1,
        86_400,
        "Time without traffic after which a connection is closed, until it is needed.",
        "Shorter holds fewer descriptors in large clusters; a probe may then have to "
        "connect first.",
    )
