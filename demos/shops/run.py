"""Two shops, each on meshcache and on Redis: `python demos/shops/run.py`.

The same code serves 64 clients from three hosts of two workers; each page reads the
cache ten times. A host is a server on loopback with a store of its own. The two sides
take turns, so that whatever else the machine does hits both, and are measured once
their rates are steady.
It starts all that it needs; `redis-server` must be installed.
"""

from __future__ import annotations

import argparse
import os
import secrets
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

import meshcache

HERE = Path(__file__).parent
CLIENTS = 64
MAX_WARM_UP_ROUNDS = 15
STEADY_ROUNDS, STEADY_GROWTH = 3, 0.05
"""The rate is steady once so many rounds have raised it by no more than this share."""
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


def wait_for_hosts(hosts: int, seeds: str, secret: str, place: str) -> None:
    """Exit unless the servers form one cluster, so that no host is measured alone."""
    deadline = time.monotonic() + 60
    with meshcache.Node(
        seeds=seeds, secret=secret, runtime_dir=place, bind="127.0.0.1:0", observer=True
    ) as observer:
        while len({m.host_id for m in observer.members() if m.weight}) < hosts:
            if time.monotonic() > deadline:
                sys.exit(f"the {hosts} hosts have not found each other")
            time.sleep(0.1)


def warm_up(ports: list[int], seconds: float) -> None:
    """Visit a shop until its rate has stopped rising."""
    rates: list[float] = []
    for _ in range(MAX_WARM_UP_ROUNDS):
        rates.append(visit(ports, CLIENTS, seconds).per_second)
        earlier, latest = rates[:-STEADY_ROUNDS], rates[-STEADY_ROUNDS:]
        if earlier and max(latest) <= (1 + STEADY_GROWTH) * max(earlier):
            return


def compare(shop: str, options: argparse.Namespace) -> dict[str, Visit]:
    """Serve *shop* on both sides; return how each did."""
    with ExitStack() as stack:
        place = stack.enter_context(tempfile.TemporaryDirectory())
        redis = free_port()
        keeps_nothing = f"--bind 127.0.0.1 --save '' --appendonly no --dir {place}"
        stack.enter_context(
            running(f"redis-server --port {redis} {keeps_nothing}", redis)
        )

        def serve(**env: str) -> int:
            port = free_port()
            command = SERVERS[shop].format(workers=options.workers, port=port)
            stack.enter_context(running(command, port, **env))
            urlopen(f"http://127.0.0.1:{port}/", timeout=60).close()
            return port

        seed, secret = f"127.0.0.1:{free_port()}", secrets.token_hex(24)
        ports = {
            "meshcache": [
                serve(
                    MESHCACHE_RUNTIME_DIR=tempfile.mkdtemp(dir=place),
                    MESHCACHE_BIND="127.0.0.1:0" if host else seed,
                    MESHCACHE_SEEDS=seed,
                    MESHCACHE_SECRET=secret,
                )
                for host in range(options.hosts)
            ],
            "redis": [
                serve(SHOP_REDIS=f"redis://127.0.0.1:{redis}/0")
                for _ in range(options.hosts)
            ],
        }
        wait_for_hosts(options.hosts, seed, secret, place)
        for each in ports.values():
            warm_up(each, options.seconds)
        seen: dict[str, list[Visit]] = {side: [] for side in ports}
        for _ in range(options.rounds):
            for side, each in ports.items():
                seen[side].append(visit(each, CLIENTS, options.seconds))
    return {side: middle(found) for side, found in seen.items()}


def main() -> None:
    """Compare, and print a line for each shop and side."""
    options = argparse.ArgumentParser(description=__doc__)
    options.add_argument("shops", nargs="*", default=list(SERVERS), help="which")
    options.add_argument("--hosts", type=int, default=3)
    options.add_argument("--workers", type=int, default=2, help="on each host")
    options.add_argument("--rounds", type=int, default=3)
    options.add_argument("--seconds", type=float, default=5.0, help="of each round")
    chosen = options.parse_args()
    results = {shop: compare(shop, chosen) for shop in chosen.shops}
    print(f"{'':20}{'pages/s':>9}{'p50 ms':>9}{'p99 ms':>9}{'failed':>9}")
    for shop, sides in results.items():
        for side, one in sides.items():
            numbers = f"{one.per_second:9.0f}{one.p50:9.1f}{one.p99:9.1f}"
            print(f"{shop:9}{side:11}{numbers}{one.failed:9}")


if __name__ == "__main__":
    main()
