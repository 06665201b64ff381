"""The shop's customers, whom scenes.py runs inside the cluster. Prints JSON."""

from __future__ import annotations

import json
import os
import select
import socket
import sys
import time
from collections import Counter
from contextlib import suppress
from functools import cache
from itertools import count
from urllib.request import urlopen

CARTS = range(500)


@cache
def find_service() -> str:
    """Look up the Service once, so that a lost DNS packet fails no request."""
    address = str(socket.getaddrinfo("shop", 80)[0][4][0])
    return f"[{address}]" if ":" in address else address


def request(path: str, body: str | None = None, host: str = "") -> object:
    """Return the answer of the Service, or of one pod."""
    data = None if body is None else body.encode()
    url = f"http://{host or find_service()}/{path}"
    with urlopen(url, data, timeout=20) as response:
        return json.load(response)


def fill_carts() -> None:
    """Store the carts that must survive."""
    for number in CARTS:
        request(f"cart/{number}", f"tea {number}")


def count_lost_carts() -> int:
    """Return how many of those carts are missing or wrong."""
    return sum(request(f"cart/{number}") != f"tea {number}" for number in CARTS)


def read_load_time() -> object:
    """Return a price, with the time at which it was loaded."""
    return request("price/green")


def browse() -> Counter[str]:
    """Write and read carts until the standard input closes; count the outcomes."""
    seen: Counter[str] = Counter()
    for turn in count():
        old, mine = turn % len(CARTS), f"cart/browsing-{turn % 10}"
        try:
            request(mine, str(turn))
            for path, right in (mine, str(turn)), (f"cart/{old}", f"tea {old}"):
                found = request(path)
                seen["right" if found == right else "old" if found else "missed"] += 1
        except OSError:
            seen["failed"] += 1
        if select.select([sys.stdin], [], [], 0.1)[0]:
            break
    return seen


def count_disagreements(*pods: str) -> int:
    """Write through each pod in turn; count the reads of any pod that differ."""
    hosts, wrong = [f"[{p}]:8000" if ":" in p else f"{p}:8000" for p in pods], 0
    for turn, writer in enumerate(hosts * 10):
        request("cart/shared", str(turn), writer)
        wrong += sum(request("cart/shared", host=host) != str(turn) for host in hosts)
    return wrong


def look_up_too_early() -> None:
    """Have the name server cache that the seeds' name does not exist."""
    with suppress(OSError):
        socket.getaddrinfo("shop-mesh", 7946)


def overfill() -> None:
    """Write 300 MB."""
    for _ in range(1500):
        request(f"cart/{time.time_ns()}", os.urandom(100_000).hex())


if __name__ == "__main__":
    json.dump(globals()[sys.argv[1]](*sys.argv[2:]), sys.stdout)
