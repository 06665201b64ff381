"""Two shops, each on meshcache and on Redis: `python demos/shops/run.py`.

The same code, with four workers, serves 64 clients; each page reads the cache ten
times. The two sides take turns, so that whatever else the machine does hits both.
It starts all that it needs; `redis-server` must be installed.
"""

from __future__ import annotations

import argparse
import os
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median
from urllib.request import urlopen

from visitors import Visit, visit

HERE = Path(__file__).parent
WORKERS = "4"
CLIENTS = 64
SERVERS = {
    "django": "gunicorn --workers {workers} --worker-class gthread --threads 16 "
    "--keep-alive 60 --bind 127.0.0.1:{port} django_shop",
    "fastapi": "uvicorn --workers {workers} --port {port} --log-level warning "
    "fastapi_shop:app",
}


def free_port() -> int:
    """Return a free port."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        return int(listening.getsockname()[1])


@contextmanager
def running(command: str, port: int, **env: str) -> Iterator[int]:
    """Run a server until the body is done; yield its port once it answers."""
    program, *arguments = shlex.split(command)
    found = shutil.which(program, path=f"{Path(sys.executable).parent}:{os.defpath}")
    if found is None:
        sys.exit(f"{program} is not installed")
    server = subprocess.Popen(
        [found, *arguments],
        cwd=HERE,
        env=os.environ | env,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        while server.poll() is None:
            try:
                socket.create_connection(("127.0.0.1", port)).close()
                break
            except OSError:
                time.sleep(0.05)
        else:
            sys.exit(f"{command} has ended: run it by hand, in {HERE}")
        yield port
    finally:
        server.terminate()
        server.wait()


def middle(rounds: list[Visit]) -> Visit:
    """Return the medians of some rounds, and the total of failed requests."""
    return Visit(
        median(one.per_second for one in rounds),
        median(one.p50 for one in rounds),
        median(one.p99 for one in rounds),
        sum(one.failed for one in rounds),
    )


def compare(shop: str, rounds: int, seconds: float) -> dict[str, Visit]:
    """Serve *shop* on both sides; return how each did."""
    with ExitStack() as stack:
        place = stack.enter_context(tempfile.TemporaryDirectory())
        redis = free_port()
        keeps_nothing = f"--save '' --appendonly no --dir {place}"
        stack.enter_context(
            running(f"redis-server --port {redis} {keeps_nothing}", redis)
        )
        ports = {}
        for side, env in {
            "meshcache": {"MESHCACHE_RUNTIME_DIR": place},
            "redis": {"SHOP_REDIS": f"redis://127.0.0.1:{redis}/0"},
        }.items():
            port = free_port()
            command = SERVERS[shop].format(workers=WORKERS, port=port)
            ports[side] = stack.enter_context(running(command, port, **env))
            urlopen(f"http://127.0.0.1:{port}/", timeout=60).close()
            visit(port, CLIENTS, seconds)  # warm
        seen: dict[str, list[Visit]] = {side: [] for side in ports}
        for _ in range(rounds):
            for side, port in ports.items():
                seen[side].append(visit(port, CLIENTS, seconds))
    return {side: middle(found) for side, found in seen.items()}


def main() -> None:
    """Compare, and print a line for each shop and side."""
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("shops", nargs="*", default=list(SERVERS), help="which")
    options.add_argument("--rounds", type=int, default=3)
    options.add_argument("--seconds", type=float, default=5.0, help="of each round")
    chosen = options.parse_args()
    results = {s: compare(s, chosen.rounds, chosen.seconds) for s in chosen.shops}
    print(f"{'':20}{'pages/s':>9}{'p50 ms':>9}{'p99 ms':>9}{'failed':>9}")
    for shop, sides in results.items():
        for side, one in sides.items():
            numbers = f"{one.per_second:9.0f}{one.p50:9.1f}{one.p99:9.1f}"
            print(f"{shop:9}{side:11}{numbers}{one.failed:9}")


if __name__ == "__main__":
    main()
