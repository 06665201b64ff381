"""Settings for the connections between nodes."""

from __future__ import annotations

from dataclasses import dataclass

from meshcache.config.capacity import Capacity
from meshcache.config.setting import SECONDS, count, seconds, setting


# A base class of `Config`; see `membership`.
@dataclass(frozen=True, slots=True, kw_only=True, init=False, repr=False, eq=False)
class Transport(Capacity):
    """Connections.

    Each peer has a control and a data connection. Limits apply per peer, so a slow peer
    does not affect the others.
    """

    control_hwm: int = count(
        64,
        1,
        10_000,
        "The maximum number of control messages queued for one peer.",
        "Keep it small, since a late probe is worse than a dropped one.",
    )
    data_hwm: int = count(
        1000,
        1,
        100_000,
        "The maximum number of data messages queued for one peer.",
        "Over the limit, messages are dropped and their requests time out.",
    )
    heartbeat_interval: float = setting(
        None,
        unit=SECONDS,
        low=0.05,
        high=60,
        none="1s, or half of a heartbeat_timeout of up to 1s",
        meaning="The interval at which the kernel repeats an unanswered keep-alive, "
        "in whole seconds.",
        choose="Ten in a row close an idle connection from a host that has vanished.",
    )
    heartbeat_timeout: float = seconds(
        1.5,
        0.1,
        300,
        "How long a message may stay unconfirmed before its connection counts as lost; "
        "doubled for data connections.",
        "Set it above the heartbeat interval and the longest normal network pause.",
    )
    handshake_timeout: float = seconds(
        5.0,
        0.1,
        60,
        "The timeout for a new connection's handshake.",
        "Shorter frees the sockets of port scanners sooner.",
    )
    reconnect_min: float = seconds(
        0.1,
        0.01,
        60,
        "The initial delay before reconnecting.",
        "The delay doubles after each failure.",
    )
    reconnect_max: float = seconds(
        2.0,
        0.01,
        300,
        "The maximum delay before reconnecting.",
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
