"""What the calls of Django, Flask, FastAPI and other libraries cost, beside Redis.

    python tests/benchmarks/bench_interfaces.py [--hosts 1 3] [--only REGEX] [--json]

The caller is the default node of its process, and each further host is a process on
loopback. They have default settings, except for stores of 128 MB. A figure is the CPU
time of one call in all processes of a side: the caller and the other hosts, or the
caller and Redis. One Redis is plain. The other has TLS and a replica, for which no
call waits. The sides take turns, and a ratio is the median of those of the rounds.

The calls are in interface_calls.py. Where one includes a framework's request or a
write to SQLite, it does so on every side. Each kind of write, clear and commit also has
a row with reads of other keys after it, which the median leaves out. The last column
counts the values that a call has had to fetch from other hosts.
"""

from __future__ import annotations

import argparse
import asyncio
import inspect
import json
import multiprocessing
import os
import re
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from statistics import median
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import uuid4

from fleet import Worker
from rivals import port_of, redis_process, shared_memory

import meshcache

if TYPE_CHECKING:
    from interface_calls import Row

TURN_SECONDS = 0.025
START_TIMEOUT = 60.0
COLUMNS = {
    "meshcache_us": "µs",
    "redis_us": "Redis, µs",
    "by_redis": "/ Redis",
    "by_replicated": "/ Redis with a replica and TLS",
    "fetched": "fetched from other hosts",
}

Table = dict[str, dict[str, float]]


class Side(NamedTuple):
    url: str | None
    """That of Redis, or None for meshcache."""
    pids: Sequence[int]
    """The processes besides the caller."""


def wait_until(is_done: Callable[[], Any], *, lasting: float = 0.0) -> None:
    started = since = time.monotonic()
    while (now := time.monotonic()) < started + START_TIMEOUT:
        if not is_done():
            since = now
        elif now - since >= lasting:
            return
        time.sleep(0.05)
    raise TimeoutError(f"not ready after {START_TIMEOUT} s")


@contextmanager
def start_hosts(hosts: int, replicas: int | None) -> Iterator[Side]:
    settings = {"CLUSTER": uuid4().hex, "MAX_BYTES": "128MB", "LINGER": "0"}
    if hosts > 1:
        settings |= {"SECRET": uuid4().hex, "BIND": "127.0.0.1:0"}
        settings |= {} if replicas is None else {"REPLICAS": str(replicas)}
    with ExitStack() as stack:
        settings["RUNTIME_DIR"], *homes = (
            stack.enter_context(tempfile.TemporaryDirectory(dir=shared_memory()))
            for _ in range(hosts)
        )
        os.environ.update({f"MESHCACHE_{name}": settings[name] for name in settings})
        node, others = meshcache.start(), []
        stack.callback(meshcache.stop)
        for home in homes:
            own = {
                "MESHCACHE_RUNTIME_DIR": home,
                "MESHCACHE_SEEDS": str(node.me.address),
            }
            others.append(Worker(__file__, own))
            stack.callback(others[-1].close)
        node.wait_ready(peers=len(others), timeout=START_TIMEOUT)
        if others:
            wait_until(lambda: node.settled, lasting=3.0)
        # A running site has long paid for the first write to each page of its store.
        filler = meshcache.Cache("filler", codec="bytes", near_ttl=0)
        for n in range(2500 if others else 2000):
            filler.set(n, bytes(50_000))
        filler.clear()
        yield Side(None, [other.process.pid for other in others])


@contextmanager
def start_redis() -> Iterator[tuple[Side, Side]]:
    """Yield a plain server, and one with TLS and a replica."""
    with (
        redis_process(pinned=False) as (plain_pid, plain),
        redis_process(pinned=False, tls=True) as (primary_pid, primary),
        redis_process(pinned=False, tls=True) as (replica_pid, replica),
    ):
        certificate = primary.config_get("tls-cert-file")["tls-cert-file"]
        primary.config_set("repl-diskless-sync-delay", 0)
        replica.config_set("repl-diskless-load", "swapdb")
        replica.config_set("tls-ca-cert-file", certificate, "tls-replication", "yes")
        replica.replicaof("127.0.0.1", port_of(primary))
        wait_until(lambda: replica.info()["master_link_status"] == "up")
        url = f"rediss://127.0.0.1:{port_of(primary)}?ssl_cert_reqs=none"
        yield (
            Side(f"redis://127.0.0.1:{port_of(plain)}", [plain_pid]),
            Side(url, [primary_pid, replica_pid]),
        )


def count_fetched() -> int:
    return meshcache.start().stats()["reads"]["peer"]


class Timer:
    """Times one row on one side, and counts the values `fetched` from other hosts."""

    def __init__(self, row: Row, side: Side, runner: asyncio.Runner) -> None:
        self.row, self.loop = row, runner.get_loop()
        self.fetched = 0
        # These are the ids that clock_getcpuclockid() returns on Linux.
        self.clocks = [~pid << 3 | 2 for pid in side.pids]
        self.clocks.append(time.CLOCK_PROCESS_CPUTIME_ID)

    def take_turn(self, calls: int) -> float:
        """Return the CPU seconds per call."""
        from interface_calls import KEYS

        _, call, prepare = self.row

        async def await_calls() -> None:
            for n in range(calls):
                await call(n % KEYS)

        if prepare is not None:
            prepare(calls)
            time.sleep(0.01)
        fetched = count_fetched()
        before = sum(map(time.clock_gettime, self.clocks))
        if inspect.iscoroutinefunction(call):
            self.loop.run_until_complete(await_calls())
        else:
            for n in range(calls):
                call(n % KEYS)
        time.sleep(0.002)  # For the work that the calls have left to the background.
        seconds = sum(map(time.clock_gettime, self.clocks)) - before
        self.fetched += count_fetched() - fetched
        return seconds / calls

    def warm_up(self) -> int:
        """Read each key twice unless that is slow, and return the calls of a turn."""
        from interface_calls import KEYS

        self.take_turn(1)
        if (cost := self.take_turn(3)) < TURN_SECONDS / 2:
            self.take_turn(2 * KEYS)
            cost = self.take_turn(12)
        least = 3 if cost < TURN_SECONDS else 1
        return min(5000, max(least, round(TURN_SECONDS / cost)))


def compare(timers: Sequence[Timer], rounds: int, *, quick: bool) -> dict[str, float]:
    turns = [(timer, 1 if quick else timer.warm_up()) for timer in timers]
    timers[0].fetched = 0
    costs = [[timer.take_turn(calls) for timer, calls in turns] for _ in range(rounds)]
    return {
        "meshcache_us": median(ours for ours, _, _ in costs) * 1e6,
        "redis_us": median(plain for _, plain, _ in costs) * 1e6,
        "by_redis": median(ours / plain for ours, plain, _ in costs),
        "by_replicated": median(ours / replicated for ours, _, replicated in costs),
        "fetched": timers[0].fetched / rounds / turns[0][1],
    }


def measure(hosts: int, options: argparse.Namespace) -> Table:
    """Time the rows. It sets up Django and the default node, so it needs a process."""
    from interface_calls import GROUPS, THEN_READS, configure_django

    table: Table = {}
    with (
        start_hosts(hosts, options.replicas) as ours,
        start_redis() as servers,
        asyncio.Runner() as runner,
    ):
        sides = ours, *servers
        configure_django([server.url for server in servers])
        for list_rows in GROUPS:
            for rows in zip(*(list_rows(side.url) for side in sides), strict=True):
                if re.search(options.only, rows[0].name):
                    pairs = zip(rows, sides, strict=True)
                    timers = [Timer(row, side, runner) for row, side in pairs]
                    table[rows[0].name] = compare(
                        timers, options.rounds, quick=options.quick
                    )
    if not table:
        raise SystemExit(f"no row matches {options.only!r}")
    if plain := [row for name, row in table.items() if not name.endswith(THEN_READS)]:
        table[f"the median of {len(plain)} rows"] = {
            column: median(row[column] for row in plain) for column in COLUMNS
        }
    return table


def print_tables(tables: dict[int, Table]) -> None:
    titles = [f"{n} host(s): {title}" for n in tables for title in COLUMNS.values()]
    print("| call |", *(f"{title} |" for title in titles))
    print("|---|" + "--:|" * len(titles))
    for name in next(iter(tables.values())):
        cells = (
            f"{figure:.0f} |" if column.endswith("_us") else f"{figure:.2f} |"
            for table in tables.values()
            for column, figure in table[name].items()
        )
        print(f"| {name} |", *cells)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--hosts", type=int, nargs="+", default=[1, 3])
    parser.add_argument("--only", default="", metavar="REGEX", help="names of rows")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--replicas", type=int, help="instead of the default")
    parser.add_argument("--quick", action="store_true", help="each call once, 2 hosts")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.quick:
        options.hosts, options.rounds = [2], 1
    tables = {}
    for hosts in options.hosts:
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            tables[hosts] = pool.submit(measure, hosts, options).result()
    if options.json:
        print(json.dumps(tables))
    else:
        print_tables(tables)


def serve_as_host() -> None:
    meshcache.start()
    sys.stdin.read()
    meshcache.stop()


if __name__ == "__main__":
    serve_as_host() if "--worker" in sys.argv else main()
