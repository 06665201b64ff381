"""Measure the round trip between two hosts of a lab, until the process is killed.

    python round_trips.py echo ADDRESS
    python round_trips.py ping ADDRESS FILE

Each line of the file has the monotonic time of a ping, and the seconds that it took.
"""

from __future__ import annotations

import socket
import sys
import time
from contextlib import suppress
from pathlib import Path

PORT = 7007
INTERVAL = 0.2
TIMEOUT = 1.0


def echo(address: str) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind((address, PORT))
        while True:
            server.sendto(*server.recvfrom(1))


def ping(address: str, file: str) -> None:
    with Path(file).open("w", buffering=1) as lines:
        while True:
            time.sleep(INTERVAL)
            # A new socket cannot get the late answer to an earlier ping.
            with socket.socket(type=socket.SOCK_DGRAM) as client, suppress(OSError):
                client.settimeout(TIMEOUT)
                client.connect((address, PORT))
                began = time.monotonic()
                client.send(b"?")
                client.recv(1)
                print(began, time.monotonic() - began, file=lines)


def read_round_trips(file: Path, start: float, end: float) -> list[float]:
    """Return the seconds of the pings between two times."""
    pings = (map(float, line.split()) for line in file.read_text().splitlines())
    return [seconds for at, seconds in pings if start <= at < end]


if __name__ == "__main__":
    {"echo": echo, "ping": ping}[sys.argv[1]](*sys.argv[2:])
