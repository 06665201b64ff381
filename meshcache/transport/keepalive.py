"""Detect dead connections with TCP keep-alives: tcp(7)."""

from __future__ import annotations

from math import ceil

import zmq


def keep_alive(any_socket: zmq.Socket[bytes], every: float, timeout: float) -> None:
    """Probe after *every* idle seconds, and disconnect after *timeout* without reply.

    The interval is rounded up to whole seconds. Call this before connecting or binding.
    """
    interval = ceil(every)
    for option, value in (
        (zmq.TCP_KEEPALIVE, 1),
        (zmq.TCP_KEEPALIVE_IDLE, interval),
        (zmq.TCP_KEEPALIVE_INTVL, interval),
        # macOS has no such timeout, and counts unanswered probes instead.
        (zmq.TCP_KEEPALIVE_CNT, ceil(timeout / interval)),
        (zmq.TCP_MAXRT, int(timeout * 1000)),
    ):
        any_socket.setsockopt(option, value)
