"""What one failing host costs the visitors of a Django site on the other hosts.

    python tests/benchmarks/bench_failing_host.py [--quick] [--json] [--hosts 3|4]
        [--faults power flap inbound stutter] [--caches backups plain redis]
        [--seconds 30] [--down 7] [--up 2] [--logs FOLDER]

Hosts are network namespaces; that needs root, iproute2 and nftables. Each runs the shop
of `tests/hosts` on two sync gunicorn workers, with its sessions only in the cache. The
load balancer has dropped the last host, which fails. The others get 20 pages a second
from 200 visitors. A page reads a session and two fragments, and one in ten saves its
session. `/health` uses no cache, so it is slow only while both workers are waiting.

The faults:

    none       nothing fails
    power      the host vanishes
    flap       its link is down for `--down` seconds and up for `--up`, again and again
    inbound    a firewall drops connections to it, but not those that it makes
    stutter    its processes stand still for `--down` seconds and run for `--up`

The caches:

    backups    meshcache with its default settings
    plain      meshcache with `replicas=0`
    redis      django-redis with timeouts of 1 s. The failing host has the primary, and
               the first the replica. Three Sentinels fail over after 5 s.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack, suppress
from itertools import count, product
from pathlib import Path
from random import Random

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from tests.benchmarks.sites import (
    WORKERS,
    Reply,
    Site,
    create_parser,
    kill_group,
    parse_positive,
    print_row,
    wait_until,
)
from tests.processes.namespaces import why_not

FAULTS = "power", "flap", "inbound", "stutter"
CACHES = "backups", "plain", "redis"
PAGES_PER_SECOND = 20
POPULAR_PAGES = 100
NEW_PAGE_SHARE = 0.05
SAVE_SHARE = 0.1
PROBE_INTERVAL = 0.25
SLOW_PROBE = 1.0
"""The default timeout of a probe in Kubernetes."""
SENTINELS = 3
SENTINEL_PORT = 26379
CLOSED_PORTS = """table inet fault { chain input { type filter hook input priority 0;
    iifname eth0 tcp dport < 32768 drop; }; }"""
"""The ports of outgoing connections are higher."""
COLUMNS = {
    "fault": "fault",
    "cache": "cache",
    "health_slow_seconds": "/health slow, s",
    "health_worst_seconds": "at worst, s",
    "pages": "pages",
    "pages_failed": "failed",
    "page_worst_seconds": "at worst, s",
    "logged_out": "logged out",
    "load": "load",
}


class FailingSite(Site):
    """The shop on hosts of which the last can fail."""

    def __init__(self, stack: ExitStack, hosts: int, cache: str, logs: Path | None):
        super().__init__(stack, hosts, cache, logs)
        *self.healthy, self.failing = self.hosts
        self._masters: dict[int, int] = {}
        self._servers: dict[int, list[int]] = defaultdict(list)

    async def start(self) -> None:
        """Start everything, and wait until the failure of a host could be survived."""
        creating = sys.executable, "-m", "tests.hosts.shop.wsgi"
        self._run(1, *creating)
        if self._cache == "redis":
            await self._start_redis()
        for host in self.hosts:
            self._masters[host] = self._start_gunicorn(host)
        for host in self.hosts:
            await wait_until(lambda host=host: self._is_ready(host), f"host {host}")

    def _run(self, host: int, *command: str) -> str:
        return subprocess.run(
            [*self.lab.network.prefix(host), *command],
            env=self._environment,
            stdout=subprocess.PIPE,
            text=True,
            check=True,
        ).stdout

    def _start_gunicorn(self, host: int) -> int:
        if self._cache == "redis":
            addresses = map(self.lab.network.address, self.hosts[-SENTINELS:])
            sentinels = " ".join(f"{each}:{SENTINEL_PORT}" for each in addresses)
            variables = {"SHOP_SENTINELS": sentinels, "MESHCACHE_DISABLE": "1"}
        else:
            variables = self._prepare_node(host)
        return self._spawn(
            host,
            *(sys.executable, "-m", "gunicorn", f"--workers={WORKERS}"),
            *(f"--bind=unix:{self.get_socket(host)}", "tests.hosts.shop.wsgi"),
            **variables,
        )

    async def _start_redis(self) -> None:
        primary = self.lab.network.address(self.failing)
        options = "--protected-mode", "no", "--save", ""
        options += "--repl-diskless-sync-delay", "0"
        self._start_server(self.failing, *options)
        self._start_server(1, *options, "--replicaof", primary, "6379")

        async def is_replicating() -> bool:
            return "master_link_status:up" in self._read_info(1, 6379)

        await wait_until(is_replicating, "the replica")
        for host in self.hosts[-SENTINELS:]:
            settings = self.lab.folder / f"sentinel-{host}.conf"
            settings.write_text(
                f"port {SENTINEL_PORT}\nprotected-mode no\n"
                f"sentinel monitor shop {primary} 6379 2\n"
                "sentinel down-after-milliseconds shop 5000\n"
                "sentinel failover-timeout shop 10000\n"
            )
            self._start_server(host, str(settings), "--sentinel")

    def _start_server(self, host: int, *arguments: str) -> None:
        self._servers[host].append(self._spawn(host, "redis-server", *arguments))

    async def _is_ready(self, host: int) -> bool:
        if self._cache != "redis":
            return await self._is_settled(host)
        if not (await self.request(host, "health")).body:
            return False
        if host not in self.hosts[-SENTINELS:]:
            return True
        return f"slaves=1,sentinels={SENTINELS}" in self._read_info(host, SENTINEL_PORT)

    def _read_info(self, host: int, port: int) -> str:
        """Return a Redis server's `INFO`, or the error if it does not listen yet."""
        return self._run(host, "sh", "-c", f"redis-cli -p {port} info 2>&1 || true")

    def set_fault(self, fault: str, *, is_on: bool) -> None:
        """Begin or end a fault of the last host. A loss of power does not end."""
        host, network = self.failing, self.lab.network
        master, servers = self._masters[host], self._servers[host]
        if fault == "power" and is_on:
            network.unplug([host])
            for pid in (master, *servers):
                kill_group(pid)
        elif fault == "flap":
            (network.unplug if is_on else network.plug)([host])
        elif fault == "inbound":
            self._run(host, "nft", CLOSED_PORTS if is_on else "flush ruleset")
        elif fault == "stutter":
            # A master that had stood still would kill its workers for their silence.
            children = Path(f"/proc/{master}/task/{master}/children").read_text()
            for pid in (*map(int, children.split()), *servers):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGSTOP if is_on else signal.SIGCONT)


class Visitors:
    """The traffic and the probes of the healthy hosts."""

    def __init__(self, site: FailingSite) -> None:
        self._site = site
        self._rng = Random(1)
        self._new_pages = count(POPULAR_PAGES)
        self._sessions: list[str] = []
        self._logged_out: set[str] = set()
        self._pages: list[Reply] = []
        self._probes: dict[int, list[Reply]] = {host: [] for host in site.healthy}

    async def log_in(self, visitors: int) -> None:
        """Create the sessions on all hosts, and cache the popular pages."""
        site = self._site
        for number in range(visitors):
            host = site.hosts[number % len(site.hosts)]
            session = (await site.request(host, "login")).body["session"]
            self._sessions.append(session)
            await site.request(host, f"page/{number % POPULAR_PAGES}", session)

    async def browse(self, end: float) -> None:
        """Send requests until the time *end*, however long earlier ones take."""
        async with asyncio.TaskGroup() as tasks:
            for host in self._site.healthy:
                tasks.create_task(self._keep_probing(tasks, host, end))
            while time.monotonic() < end:
                tasks.create_task(self._visit())
                await asyncio.sleep(self._rng.expovariate(PAGES_PER_SECOND))

    async def _keep_probing(self, tasks: asyncio.TaskGroup, host: int, end: float):
        async def probe() -> None:
            self._probes[host].append(await self._site.request(host, "health"))

        while time.monotonic() < end:
            tasks.create_task(probe())
            await asyncio.sleep(PROBE_INTERVAL)

    async def _visit(self) -> None:
        rng = self._rng
        is_new = rng.random() < NEW_PAGE_SHARE
        number = next(self._new_pages) if is_new else rng.randrange(POPULAR_PAGES)
        path = f"page/{number}?save" if rng.random() < SAVE_SHARE else f"page/{number}"
        host, session = rng.choice(self._site.healthy), rng.choice(self._sessions)
        self._pages.append(await self._show_page(host, path, session))

    async def _show_page(self, host: int, path: str, session: str) -> Reply:
        reply = await self._site.request(host, path, session)
        if reply.body and not reply.body["logged_in"]:
            self._logged_out.add(session)  # Django has told the browser to forget it.
        return reply

    async def check_sessions(self) -> None:
        """Have each visitor return once more."""
        for session in self._sessions:

            async def is_answered(session: str = session) -> object:
                return (await self._show_page(1, "page/0", session)).body

            await wait_until(is_answered, "a page after the fault")

    def summarize(self) -> dict[str, float]:
        """Return the figures. Those of `/health` are of the worst host."""
        probes = self._probes.values()
        slow = max(
            sum(probe.seconds > SLOW_PROBE or not probe.body for probe in each)
            for each in probes
        )
        worst = max(probe.seconds for each in probes for probe in each)
        return {
            "health_slow_seconds": slow * PROBE_INTERVAL,
            "health_worst_seconds": round(worst, 2),
            "pages": len(self._pages),
            "pages_failed": sum(page.body is None for page in self._pages),
            "page_worst_seconds": round(max(page.seconds for page in self._pages), 2),
            "logged_out": len(self._logged_out),
            "load": round(os.getloadavg()[0], 1),
        }


async def inject(site: FailingSite, fault: str, options: argparse.Namespace) -> None:
    end = time.monotonic() + options.seconds
    down = options.down if fault in {"flap", "stutter"} else options.seconds
    while (left := end - time.monotonic()) > 0:
        site.set_fault(fault, is_on=True)
        await asyncio.sleep(min(down, left))
        site.set_fault(fault, is_on=False)
        await asyncio.sleep(options.up)


async def measure(site: FailingSite, fault: str, options: argparse.Namespace) -> dict:
    await site.start()
    visitors = Visitors(site)
    await visitors.log_in(options.visitors)
    await asyncio.sleep(options.up)  # For replication that does not wait.
    end = time.monotonic() + options.seconds + options.after
    await asyncio.gather(visitors.browse(end), inject(site, fault, options))
    await visitors.check_sessions()
    return visitors.summarize()


def parse_options() -> argparse.Namespace:
    parser = create_parser(__doc__)
    add = parser.add_argument
    add("--hosts", type=int, choices=(3, 4), default=3)
    add("--faults", nargs="+", choices=("none", *FAULTS), default=FAULTS)
    add("--caches", nargs="+", choices=CACHES, default=CACHES)
    add("--seconds", type=parse_positive(float), default=30.0, help="of the fault")
    add("--after", type=parse_positive(float), default=5.0, help="seconds after it")
    add("--down", type=parse_positive(float), default=7.0)
    add("--up", type=parse_positive(float), default=2.0)
    add("--visitors", type=parse_positive(int), default=200)
    if parser.parse_args().quick:
        parser.set_defaults(faults=["stutter"], caches=["backups", "redis"])
        parser.set_defaults(seconds=0.5, after=0.5, up=0.2, visitors=6)
    return parser.parse_args()


def main() -> None:
    """Measure each fault with each cache, on a new site."""
    options, rows = parse_options(), []
    programs = ["nft", "redis-server"] if "redis" in options.caches else ["nft"]
    if missing := [each for each in programs if not shutil.which(each)]:
        sys.exit(f"install {' and '.join(missing)} first")
    if reason := why_not():
        sys.exit(reason)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # To end the hosts too.
    if not options.json:
        print_row(COLUMNS, COLUMNS)
    for fault, cache in product(options.faults, options.caches):
        logs = options.logs and options.logs.resolve() / f"{fault}-{cache}"
        with ExitStack() as stack:
            site = FailingSite(stack, options.hosts, cache, logs)
            figures = asyncio.run(measure(site, fault, options))
        rows.append({"fault": fault, "cache": cache} | figures)
        if not options.json:
            print_row(COLUMNS, rows[-1])
    if options.json:
        print(json.dumps(rows))


if __name__ == "__main__":
    main()
