"""A switch that holds every frame for a while, for kernels that lack netem.

    python slow_switch.py SECONDS TAP...

The taps belong to hosts 1 and up. Their neighbours are fixed, so the last byte of a
frame's destination is enough to find its way. It ends when its stdin is closed.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import sys
from collections import deque
from contextlib import suppress
from time import monotonic

TUNSETIFF, TAP_WITHOUT_HEADER = 0x400454CA, 0x1002
MAX_FRAME_BYTES = 1 << 16
MAX_HELD = 100_000


def open_tap(name: str) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH", name.encode(), TAP_WITHOUT_HEADER))
    return tap


def forward(taps: list[int], seconds: float) -> None:
    held = deque[tuple[float, bytes]](maxlen=MAX_HELD)
    by_host = dict(enumerate(taps, 1))
    while True:
        timeout = max(held[0][0] - monotonic(), 0) if held else None
        ready, _, _ = select.select([0, *taps], [], [], timeout)
        if 0 in ready:
            return
        held += ((monotonic() + seconds, os.read(t, MAX_FRAME_BYTES)) for t in ready)
        while held and held[0][0] <= monotonic():
            _, frame = held.popleft()
            with suppress(KeyError, OSError):  # A multicast, or a full queue.
                os.write(by_host[frame[5] if frame[0] == 2 else 0], frame)


if __name__ == "__main__":
    opened = [*map(open_tap, sys.argv[2:])]
    print("ready", flush=True)
    forward(opened, float(sys.argv[1]))
