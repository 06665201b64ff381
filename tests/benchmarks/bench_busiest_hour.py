"""Pages served against pages offered, on hosts that run out of CPU.

    python tests/benchmarks/bench_busiest_hour.py [--quick] [--json] [--plot FILE]
        [--caches plain backups redis] [--worker sync|threads|gevent|asyncio]
        [--threads 8] [--hosts 3] [--cores 0.25] [--rates 15 30 45 60 90]
        [--seconds 15] [--round-trip-ms 0] [--page-ms 20] [--logs FOLDER]
        [--warm-up SECONDS] [--max-requests N] [--master-imports] [--together]

Hosts are network namespaces with a CPU limit; that needs root, iproute2 and cgroups.
Each runs the shop of `tests/hosts` on two workers: Django under gunicorn, or FastAPI
under uvicorn. No host fails. A page reads one of 3,000 sessions, increments a counter,
gets seven fragments, waits 5 ms for a query and uses 20 ms of CPU. One page in ten
saves its session, and one in twenty needs a new fragment, which takes 30 ms to load.

Visitors arrive at random, at each rate in turn, however slow the site is. The load
balancer refuses a page if its host already has 50 open requests.

The caches:

    plain      meshcache with `replicas=0`
    backups    meshcache with its default settings
    redis      one Redis server on a further host, without a CPU limit or timeouts

They run one after the other. With `--together` they run at the same time, so that a
change in the machine's speed affects all alike; it needs the cores for that.

The columns that need a definition:

    cache, ms   the mean time of a page's cache calls, without its loaders
    CPU, ms     the CPU time of all processes of the web hosts, divided by the pages
                served; it includes meshcache's background work, but not Redis's server
    RTT, ms     the median of pings from the first host to the last, during that rate
    recycled    the new workers that served their first page

With `--max-requests`, gunicorn replaces a worker after that many requests and up to
30 % more, and the new one imports the application. All workers begin at the same age,
so let `--warm-up` last half of a worker's life, and `--seconds` a multiple of it. With
`--master-imports`, gunicorn's master imports meshcache, as the deploy guide advises, or
on the site with Redis its client. The application is still not preloaded.

Django does not report a failed save, which shows as an old or a lost session instead.
Lost sessions are counted once, after the last rate.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import multiprocessing
import shutil
import signal
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from itertools import accumulate, cycle
from pathlib import Path
from random import Random
from statistics import mean, median
from threading import Barrier

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))

from tests.benchmarks import round_trips
from tests.benchmarks.plots import Axis, draw_lines
from tests.benchmarks.sites import (
    PATIENCE,
    WORKERS,
    Site,
    create_parser,
    parse_positive,
    print_row,
    wait_until,
)
from tests.hosts.cgroups import CpuGroup, why_no_limits
from tests.hosts.shop.rush import POPULAR_FRAGMENTS, SESSIONS
from tests.processes.namespaces import why_not

CACHES = {
    "plain": ("no backups", "#b45309"),
    "backups": ("meshcache", "#0b62c4"),
    "redis": ("Redis", "#555"),
}
WORKER_KINDS = "sync", "threads", "gevent", "asyncio"
OUR_IMPORTS = "meshcache.preload, meshcache.apps, meshcache.integrations.django"
REDIS_IMPORTS = "django_redis.cache, django_redis.client"
MAX_OPEN_REQUESTS = 50
FRAGMENTS_PER_PAGE = 7
NEW_FRAGMENT_SHARE = 0.05
SAVE_SHARE = 0.1
JITTER_SHARE = 0.3
STAGGER_SECONDS = 0.25
"""Sites that run together get the same visitors, but not at the same instants."""
ZIPF_WEIGHTS = [*accumulate(1 / (rank + 1) for rank in range(len(POPULAR_FRAGMENTS)))]
COUNTS = {
    "recycled": "recycled",
    "refused": "refused",
    "pages_failed": "errors",
    "logouts": "logouts",
    "old_sessions": "old",
    "failed_writes": "failed writes",
    "loads": "loads",
    "loads_needed": "needed",
}
COLUMNS = {
    "cache": "cache",
    "offered": "offered/s",
    "served": "served/s",
    "median_ms": "p50, ms",
    "cache_ms": "cache, ms",
    "cpu_ms": "CPU, ms",
    "round_trip_ms": "RTT, ms",
    **COUNTS,
    "lost_sessions": "lost",
}


class LimitedSite(Site):
    """The shop on hosts that have a cgroup each."""

    def __init__(self, stack: ExitStack, cache: str, options: argparse.Namespace):
        count = options.hosts + (cache == "redis")
        super().__init__(stack, count, cache, options.logs and options.logs / cache)
        self.web_hosts = self.hosts[: options.hosts]
        self.pings = self.lab.folder / "pings"
        self._options = options
        self._environment["SHOP_PAGE_MS"] = str(options.page_ms)
        if seconds := options.round_trip_ms / 1000:
            stack.enter_context(self.lab.network.delayed(self.hosts, seconds))
        self._groups = {
            host: stack.enter_context(closing(CpuGroup(f"host{host}")))
            for host in self.hosts
        }

    def _get_prefix(self, host: int) -> tuple[str, ...]:
        return *self._groups[host].prefix, *super()._get_prefix(host)

    async def start(self) -> None:
        """Start the hosts without limits, and store the sessions and the fragments."""
        self._start_pings()
        if self._cache == "redis":
            server = self.hosts[-1]
            self._spawn(server, "redis-server", "--protected-mode", "no", "--save", "")
            url = f"redis://{self.lab.network.address(server)}"
            self._environment |= {"SHOP_REDIS": url, "MESHCACHE_DISABLE": "1"}
        for host in self.web_hosts:
            variables = {} if self._cache == "redis" else self._prepare_node(host)
            self._spawn(host, *self._build_command(host), **variables)
        for host in self.web_hosts:
            await wait_until(partial(self._is_ready, host), f"host {host}")
        await self.request(1, "rush/fill")
        expected = {"sessions": len(SESSIONS), "fragments": len(POPULAR_FRAGMENTS)}
        if (found := await self.count_entries()) != expected:
            raise RuntimeError(f"stored {expected}, but found {found}; see --logs")
        # A site that has run for a while has read its popular fragments on every host.
        for host in self.web_hosts:
            for first in range(0, len(POPULAR_FRAGMENTS), 100):
                path = format_path(POPULAR_FRAGMENTS[first : first + 100])
                pages = (self.request(host, path, each) for each in SESSIONS[:WORKERS])
                await asyncio.gather(*pages)

    def _start_pings(self) -> None:
        """Ping outside the cgroups, so that no host is charged for it."""
        network, last = self.lab.network, self.hosts[-1]
        script, address = (sys.executable, round_trips.__file__), network.address(last)
        roles = (last, "echo", address), (1, "ping", address, str(self.pings))
        for host, *arguments in roles:
            self._start_process(host, [*network.prefix(host), *script, *arguments], {})

    def _build_command(self, host: int) -> list[str]:
        kind, socket = self._options.worker, self.get_socket(host)
        if kind == "asyncio":
            server = ["uvicorn", "tests.hosts.shop.asgi:application"]
            server += [f"--uds={socket}", "--no-access-log"]
        else:
            server = ["gunicorn", "tests.hosts.shop.wsgi", f"--bind=unix:{socket}"]
            threads = f"--threads={self._options.threads}"
            server.append(threads if kind == "threads" else f"--worker-class={kind}")
            if requests := self._options.max_requests:
                server.append(f"--max-requests={requests}")
                server.append(f"--max-requests-jitter={int(JITTER_SHARE * requests)}")
            if self._options.master_imports:
                imports = REDIS_IMPORTS if self._cache == "redis" else OUR_IMPORTS
                config = self.lab.folder / "gunicorn.conf.py"
                if not config.exists():  # An earlier host may be reading it.
                    config.write_text(f"import {imports}\n")
                server.append(f"--config={config}")
        return [sys.executable, "-m", *server, f"--workers={WORKERS}"]

    async def _is_ready(self, host: int) -> bool:
        if self._cache == "redis":
            return bool((await self.request(host, "rush/count")).body)
        return await self._is_settled(host)

    def set_limits(self, cores: float | None) -> None:
        for host in self.web_hosts:
            self._groups[host].set_limit(cores)

    def list_pids(self) -> set[int]:
        return {pid for group in self._groups.values() for pid in group.list_pids()}

    def read_cpu_seconds(self) -> float:
        return sum(self._groups[host].read_cpu_seconds() for host in self.web_hosts)

    async def count_entries(self) -> dict[str, int]:
        """Count the sessions and the popular fragments, once the hosts are settled."""
        await wait_until(partial(self._is_ready, 1), "the hosts to settle")
        if not (counts := (await self.request(1, "rush/count")).body):
            raise RuntimeError("the site could not count its entries; see --logs")
        return counts


def average_ms(average: Callable, seconds: list[float]) -> float | None:
    return round(1e3 * average(seconds), 2) if seconds else None


class Step:
    """One rate, and what became of the pages that arrived at it."""

    def __init__(self, rate: float, start: float, seconds: float) -> None:
        self.rate, self.start, self.seconds = rate, start, seconds
        self.end = start + seconds
        self.counts: Counter[str] = Counter()
        self.latencies: list[float] = []
        self.cache_times: list[float] = []
        self.cpu_seconds = 0.0

    def summarize(self, served_times: list[float], pings: Path) -> dict:
        """Return the figures. A page counts as served in the step in which it ends."""
        served = sum(self.start <= at < self.end for at in served_times)
        trips = round_trips.read_round_trips(pings, self.start, self.end)
        return {
            "offered": self.rate,
            "served": round(served / self.seconds, 1),
            "median_ms": average_ms(median, self.latencies),
            "cache_ms": average_ms(mean, self.cache_times),
            "cpu_ms": round(1e3 * self.cpu_seconds / served, 2) if served else None,
            "round_trip_ms": average_ms(median, trips),
            "pages": len(self.latencies),
        } | {name: self.counts[name] for name in COUNTS}


class Visitors:
    """The traffic and the load balancer. A visitor has one open request at most."""

    def __init__(self, site: LimitedSite) -> None:
        self.served_times: list[float] = []
        self._site = site
        self._rng = Random(1)
        self._hosts = cycle(site.web_hosts)
        self._open: Counter[int] = Counter()
        self._idle = deque(SESSIONS)
        self._versions = dict.fromkeys(SESSIONS, 1)
        self._pids = site.list_pids()

    async def browse(self, steps: list[Step]) -> None:
        """Offer the pages of all steps, and wait for the last answer."""
        rng = self._rng
        async with asyncio.TaskGroup() as tasks:
            for step in steps:
                used = self._site.read_cpu_seconds()
                pages = range(round(step.rate * step.seconds))
                for offset in sorted(rng.uniform(0, step.seconds) for _ in pages):
                    await asyncio.sleep(step.start + offset - time.monotonic())
                    tasks.create_task(self._visit(step, Random(rng.random())))
                await asyncio.sleep(step.end - time.monotonic())
                step.cpu_seconds = self._site.read_cpu_seconds() - used

    async def _visit(self, step: Step, rng: Random) -> None:
        host = next(self._hosts)
        if self._open[host] >= MAX_OPEN_REQUESTS or not self._idle:
            step.counts["refused"] += 1
            return
        fragments = rng.choices(
            POPULAR_FRAGMENTS, cum_weights=ZIPF_WEIGHTS, k=FRAGMENTS_PER_PAGE
        )
        if rng.random() < NEW_FRAGMENT_SHARE:
            fragments[0] = f"new{rng.getrandbits(64)}"
            step.counts["loads_needed"] += 1
        saves = rng.random() < SAVE_SHARE
        path = format_path(fragments) + ("&save" if saves else "")
        self._idle.rotate(rng.randrange(len(self._idle)))
        session = self._idle.pop()

        self._open[host] += 1
        seconds, page = await self._site.request(host, path, session)
        self._open[host] -= 1

        if page is None:
            step.counts["pages_failed"] += 1
            self._idle.append(session)
            return
        self.served_times.append(time.monotonic())
        step.latencies.append(seconds)
        step.cache_times.append(page["cache_seconds"])
        step.counts["recycled"] += page["pid"] not in self._pids
        self._pids.add(page["pid"])
        step.counts.update(loads=page["loads"], failed_writes=page["failed_writes"])
        if page["version"] is None:
            step.counts["logouts"] += 1  # This visitor does not come back.
            return
        step.counts["old_sessions"] += page["version"] < self._versions[session]
        was_saved = saves and not page["failed_writes"]
        self._versions[session] = page["version"] + was_saved
        self._idle.append(session)


def format_path(fragments: list[str]) -> str:
    return "rush/page?" + "&".join(f"fragment={name}" for name in fragments)


async def run_steps(
    site: LimitedSite, options: argparse.Namespace, barrier: Barrier | None
) -> list[dict]:
    await site.start()
    if barrier:
        await asyncio.sleep(STAGGER_SECONDS * barrier.wait(2 * PATIENCE))
    site.set_limits(options.cores)
    visitors = Visitors(site)
    steps = [Step(options.rates[0], time.monotonic(), options.warm_up)]
    for rate in options.rates:
        steps.append(Step(rate, steps[-1].end, options.seconds))
    await visitors.browse(steps)
    site.set_limits(None)
    rows = [step.summarize(visitors.served_times, site.pings) for step in steps[1:]]
    try:
        kept = (await site.count_entries())["sessions"]
    except TimeoutError as error:
        raise RuntimeError(f"the site has not recovered from {rows}") from error
    rows[-1]["lost_sessions"] = len(SESSIONS) - kept
    return rows


def measure(
    cache: str, options: argparse.Namespace, barrier: Barrier | None = None
) -> list[dict]:
    """Return a row of figures for each rate, from one new site."""
    with ExitStack() as stack:
        site = LimitedSite(stack, cache, options)
        rows = asyncio.run(run_steps(site, options, barrier))
    return [{"cache": cache} | row for row in rows]


def measure_all(options: argparse.Namespace) -> Iterator[list[dict]]:
    """Yield the rows of each cache. A process can have only one site at a time."""
    caches, measure_one = options.caches, partial(measure, options=options)
    if not options.together:
        yield from map(measure_one, caches)
        return
    context = multiprocessing.get_context("fork")  # It keeps the handler of SIGTERM.
    with context.Manager() as manager, context.Pool(len(caches)) as pool:
        barrier = manager.Barrier(len(caches))
        yield from pool.imap(partial(measure_one, barrier=barrier), caches)
        pool.close()
        pool.join()


def draw_plot(results: dict[str, list[dict]]) -> str:
    lines = {
        CACHES[cache]: [(row["offered"], row["served"]) for row in rows]
        for cache, rows in results.items()
    }
    points = [point for line in lines.values() for point in line]
    offered, served = zip(*points, strict=True)
    return draw_lines(
        Axis.cover("pages offered a second", max(offered)),
        Axis.cover("pages served a second", max(served)),
        lines,
    )


def parse_options(arguments: list[str]) -> argparse.Namespace:
    parser, number = create_parser(__doc__), parse_positive(float)
    add = parser.add_argument
    add("--plot", type=Path, metavar="FILE", help="write an SVG plot")
    add("--caches", nargs="+", choices=CACHES, default=[*CACHES])
    add("--worker", choices=WORKER_KINDS, default="threads")
    add("--threads", type=parse_positive(int), default=8, help="of a threaded worker")
    add("--hosts", type=parse_positive(int), default=3)
    add("--cores", type=number, default=0.25, help="the CPU limit of a host")
    add("--rates", nargs="+", type=number, help="pages offered a second")
    add("--seconds", type=number, default=15.0, help="of each rate")
    add("--round-trip-ms", type=float, default=0.0, help="added between all hosts")
    add("--page-ms", type=number, default=20.0, help="the CPU time of a page")
    add("--warm-up", type=number, default=0.0, help="seconds that are not reported")
    add("--max-requests", type=parse_positive(int), help="of a gunicorn worker")
    add("--master-imports", action="store_true", help="the library of the cache")
    add("--together", action="store_true", help="run all caches at the same time")
    parser.set_defaults(rates=[15, 30, 45, 60, 90])
    if parser.parse_args(arguments).quick:
        parser.set_defaults(caches=["backups", "redis"], hosts=2)
        parser.set_defaults(rates=[5, 15], seconds=1.0)
    options = parser.parse_args(arguments)
    if (options.max_requests or options.master_imports) and options.worker == "asyncio":
        parser.error("--max-requests and --master-imports need gunicorn's workers")
    return options


def main() -> None:
    options, results = parse_options(sys.argv[1:]), {}
    if "redis" in options.caches and not shutil.which("redis-server"):
        sys.exit("install redis-server first")
    if reason := why_not() or why_no_limits():
        sys.exit(reason)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # To end the hosts too.
    if not options.json:
        print_row(COLUMNS, COLUMNS)
    for cache, rows in zip(options.caches, measure_all(options), strict=True):
        results[cache] = rows
        if not options.json:
            for row in rows:
                print_row(COLUMNS, row)
    if options.json:
        print(json.dumps(results))
    if options.plot:
        options.plot.write_text(draw_plot(results))


if __name__ == "__main__":
    main()
