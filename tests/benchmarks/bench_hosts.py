"""What ordinary traffic costs on several hosts with default settings, beside one Redis.

    python tests/benchmarks/bench_hosts.py [traffic] [sessions] [copies] [--quick]
        [--plot FILE]

A host is a group of worker processes with a store of its own, on loopback. Hosts
encrypt their traffic, and Redis does not. CPU time is that of all processes.

traffic   4 hosts of 2 workers read and write 50,000 keys (Zipf 0.95), after a warm-up.
          Each worker makes 150 calls a second. meshcache's time includes its background
          threads, and Redis's only the server and the calling threads. The share of
          writes rises from 0 to 50 %, and a cache with `near_ttl=0`, which makes no
          copies, gets the same calls. `--plot` draws the result as SVG.
sessions  One of 6 or 16 hosts writes 40 sessions a second, which nobody has a copy of.
          The time that the processes use when idle is subtracted on both sides.
copies    4 hosts of 4 workers read 50,000 values of 200 bytes at random, after each
          host has read them all. Exits with 1 if over 2 % of reads leave their host.
"""

from __future__ import annotations

import argparse
import json
import pickle
import socket
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from itertools import accumulate
from pathlib import Path
from random import Random
from statistics import median
from typing import Any, NamedTuple
from uuid import uuid4

from fleet import Worker, ask_all, serve
from plots import Axis, draw_lines
from rivals import port_of, redis_process, shared_memory

import meshcache

USER = {"id": 7, "name": "Ada Lovelace " * 6, "groups": [1, 2, 3]}
PAGE = bytes(range(200))
CALLS_PER_SECOND = 150
CALLS_PER_REQUEST = 5
WRITE_SHARES = (0.0, 0.05, 0.1, 0.2, 0.3, 0.5)
SESSIONS_PER_SECOND = 40
MAX_REMOTE_PERCENT = 2.0


class Scale(NamedTuple):
    """The size of a run. Clusters are given as hosts and workers per host."""

    keys: int
    seconds: float
    rounds: int
    traffic: tuple[int, int]
    sessions: tuple[int, ...]
    copies: tuple[int, int]


FULL = Scale(50_000, 2.0, 3, traffic=(4, 2), sessions=(6, 16), copies=(4, 4))
QUICK = Scale(2_000, 0.3, 1, traffic=(2, 1), sessions=(2,), copies=(2, 2))


class Application:
    """A worker, which makes the same calls to meshcache, to Redis or to nothing."""

    def __init__(self) -> None:
        self.node = meshcache.Node().__enter__()
        self.cache = self.node.cache("bench")
        self.uncopied = self.node.cache("uncopied", near_ttl=0)
        self.sessions = self.node.cache("sessions", near_ttl=0)
        self.random = Random()
        self.redis: Any = None
        self.weights: list[float] = []

    def __call__(self, do: str, **arguments: Any) -> Any:
        return getattr(self, do)(**arguments)

    def join(self, peers: int, redis_port: int | None) -> None:
        if peers:
            self.node.wait_ready(peers=peers, timeout=120)
        if redis_port is not None:
            import redis

            self.redis = redis.Redis("127.0.0.1", redis_port)

    def fill(self, keys: int, *, pages: bool = False) -> None:
        for start in range(0, keys, 500):
            batch = range(start, min(start + 500, keys))
            self.cache.set_many(dict.fromkeys(batch, PAGE if pages else USER))
            if self.redis is not None:
                self.uncopied.set_many(dict.fromkeys(batch, USER))
                self.redis.mset(dict.fromkeys(batch, pickle.dumps(USER)))

    def read_all(self, keys: int) -> int:
        batches = (range(at, min(at + 500, keys)) for at in range(0, keys, 500))
        return sum(len(self.cache.get_many(batch)) for batch in batches)

    def serve_requests(
        self, side: str, keys: int, writes: float, seconds: float
    ) -> float:
        """Return the CPU time of the calling thread."""
        cache, redis, random = self.cache, self.redis, self.random
        read, write = {
            "meshcache": (cache.get, lambda key: cache.set(key, USER)),
            "uncopied": (self.uncopied.get, lambda key: self.uncopied.set(key, USER)),
            "redis": (
                lambda key: pickle.loads(redis.get(key)),
                lambda key: redis.set(key, pickle.dumps(USER), ex=300),
            ),
            "idle": (id, id),
        }[side]
        count = int(seconds * CALLS_PER_SECOND)
        calls = [
            (write if random.random() < writes else read, key)
            for key in random.choices(range(keys), cum_weights=self.weights, k=count)
        ]
        return pace(calls, CALLS_PER_SECOND, CALLS_PER_REQUEST)

    def rank_keys(self, keys: int) -> None:
        self.weights = list(accumulate(rank**-0.95 for rank in range(1, keys + 1)))

    def save_sessions(self, side: str, seconds: float) -> None:
        save = {
            "meshcache": lambda key: self.sessions.set(key, PAGE),
            "redis": lambda key: self.redis.set(key, pickle.dumps(PAGE), ex=300),
            "idle": id,
        }[side]
        count = int(seconds * SESSIONS_PER_SECOND)
        pace([(save, f"session:{n}") for n in range(count)], SESSIONS_PER_SECOND, 1)

    def count_reads(self, keys: int, seconds: float) -> dict[str, int]:
        """Read at random; return the number of reads by the tier that answered."""
        chosen = self.random.choices(range(keys), k=int(seconds * CALLS_PER_SECOND))
        counters = self.cache.region.counters
        before = Counter(counters.as_dict())
        calls = [(self.cache.get, key) for key in chosen]
        pace(calls, CALLS_PER_SECOND, CALLS_PER_REQUEST)
        return Counter(counters.as_dict()) - before + Counter(reads=len(calls))


def pace(
    calls: Sequence[tuple[Callable[[Any], Any], Any]], rate: float, burst: int
) -> float:
    """Make *rate* calls a second, in bursts; return this thread's CPU time."""
    time.sleep(Random().random() * burst / rate)  # Workers are not in step.
    started, before = time.monotonic(), time.thread_time()
    for number, (call, key) in enumerate(calls):
        if not number % burst:
            time.sleep(max(started + number / rate - time.monotonic(), 0))
        call(key)
    return time.thread_time() - before


@contextmanager
def start_hosts(
    hosts: int, workers: int, redis_port: int | None = None, script: str = __file__
) -> Iterator[list[Worker]]:
    """Yield the workers of a cluster, host by host."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        seed = f"127.0.0.1:{probe.getsockname()[1]}"
    common = {"MESHCACHE_SECRET": uuid4().hex, "MESHCACHE_SEEDS": seed}
    with ExitStack() as stack:
        started: list[Worker] = []
        for _ in range(hosts):
            home = stack.enter_context(tempfile.TemporaryDirectory(dir=shared_memory()))
            for _ in range(workers):
                own = {
                    "MESHCACHE_RUNTIME_DIR": home,
                    "MESHCACHE_BIND": "127.0.0.1:0" if started else seed,
                }
                started.append(Worker(script, common | own))
                stack.callback(started[-1].close)
                stack.callback(started[-1].kill)  # Nothing needs to be handed over.
            ask_all(started[-workers:], do="join", peers=0, redis_port=None)
        for worker in started:  # All at once, so that none reports another's death.
            stack.callback(worker.process.kill)
        ask_all(started, do="join", peers=len(started) - 1, redis_port=redis_port)
        time.sleep(min(hosts, 4))  # Until the first handovers and their leases end.
        yield started


def read_cpu(pids: Sequence[int]) -> float:
    """Return the CPU seconds of some processes, by `clock_getcpuclockid`'s ids."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def summarize(rounds: Sequence[tuple[float, float]]) -> dict[str, float]:
    """Return the medians of both sides' CPU seconds per call, and of their ratios."""
    return {
        "ratio": median(ours / theirs for ours, theirs in rounds),
        "meshcache_us": median(ours for ours, _ in rounds) * 1e6,
        "redis_us": median(theirs for _, theirs in rounds) * 1e6,
    }


def measure_traffic(scale: Scale) -> Iterator[tuple[str, dict[str, float]]]:
    with (
        redis_process(pinned=False) as (server, client),
        start_hosts(*scale.traffic, port_of(client)) as workers,
    ):
        pids = [worker.process.pid for worker in workers]
        calls = len(workers) * int(scale.seconds * CALLS_PER_SECOND)
        workers[0].ask(do="fill", keys=scale.keys)
        ask_all(workers, do="rank_keys", keys=scale.keys)
        ask_all(workers[:: scale.traffic[1]], do="read_all", keys=scale.keys)

        def run(side: str, writes: float, counted: Sequence[int]) -> list[float]:
            load = {"keys": scale.keys, "writes": writes, "seconds": scale.seconds}
            before = read_cpu(counted)
            threads = sum(ask_all(workers, do="serve_requests", side=side, **load))
            return [threads, read_cpu(counted) - before]

        loop, _ = run("idle", 0, ())
        for writes in WRITE_SHARES:
            run("meshcache", writes, ())
            rounds = [
                (
                    (run("meshcache", writes, pids)[1] - loop) / calls,
                    (run("uncopied", writes, pids)[1] - loop) / calls,
                    (sum(run("redis", writes, [server])) - loop) / calls,
                )
                for _ in range(scale.rounds)
            ]
            row = summarize([(ours, theirs) for ours, _, theirs in rounds])
            row["uncopied_ratio"] = median(plain / redis for _, plain, redis in rounds)
            row["by_uncopied"] = median(ours / plain for ours, plain, _ in rounds)
            yield f"call, {writes:.0%} writes", row


def measure_sessions(scale: Scale) -> Iterator[tuple[str, dict[str, float]]]:
    for hosts in scale.sessions:
        with (
            redis_process(pinned=False) as (server, client),
            start_hosts(hosts, 1, port_of(client)) as workers,
        ):
            pids = [worker.process.pid for worker in workers]
            workers[0].ask(do="fill", keys=200)
            ask_all(workers, do="read_all", keys=200)
            rounds = [
                (
                    time_session(workers[0], "meshcache", pids, scale.seconds),
                    time_session(workers[0], "redis", [pids[0], server], scale.seconds),
                )
                for _ in range(scale.rounds)
            ]
            yield f"session write, {hosts} hosts", summarize(rounds)


def time_session(writer: Worker, side: str, pids: list[int], seconds: float) -> float:
    """Return the CPU seconds that a write adds to those of idle processes."""

    def run(side: str) -> tuple[float, float]:
        started, before = time.monotonic(), read_cpu(pids)
        writer.ask(do="save_sessions", side=side, seconds=seconds)
        return read_cpu(pids) - before, time.monotonic() - started

    (idle, idle_seconds), (used, used_seconds) = run("idle"), run(side)
    added = used - idle * used_seconds / idle_seconds
    return added / int(seconds * SESSIONS_PER_SECOND)


def measure_copies(scale: Scale) -> Iterator[tuple[str, dict[str, float]]]:
    with start_hosts(*scale.copies) as workers:
        workers[0].ask(do="fill", keys=scale.keys, pages=True)
        for _ in range(2):  # An owner grants no copy while its lock is taken.
            ask_all(workers[:: scale.copies[1]], do="read_all", keys=scale.keys)
        load = {"keys": scale.keys, "seconds": 5 * scale.seconds}
        started = time.monotonic()
        total = sum(map(Counter, ask_all(workers, do="count_reads", **load)), Counter())
        rate = total["reads"] / (time.monotonic() - started) / len(workers)
    remote = total["reads"] - total["near"] - total["host"]
    yield (
        "read-only",
        {
            "remote_percent": 100 * remote / total["reads"],
            "missed_percent": 100 * (remote - total["peer"]) / total["reads"],
            "worker_reads_per_second": rate,
        },
    )


def draw_sweep(results: dict[str, dict[str, float]]) -> str:
    """Return the traffic series as an SVG plot."""
    rows = [results[f"call, {writes:.0%} writes"] for writes in WRITE_SHARES]
    lines = {
        "meshcache": ("#0b62c4", [row["ratio"] for row in rows]),
        "without copies": ("#b45309", [row["uncopied_ratio"] for row in rows]),
        "Redis": ("#555", [1.0] * len(rows)),
    }
    top = max(max(ratios) for _, ratios in lines.values())
    shares = {writes: f"{100 * writes:.0f} %" for writes in WRITE_SHARES}
    return draw_lines(
        Axis("share of calls that are writes", shares),
        Axis.cover("CPU time per call, divided by that of Redis", top),
        {
            (name, colour): [*zip(WRITE_SHARES, ratios, strict=True)]
            for name, (colour, ratios) in lines.items()
        },
    )


SERIES = {
    "traffic": measure_traffic,
    "sessions": measure_sessions,
    "copies": measure_copies,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("series", nargs="*", help=", ".join(SERIES))
    parser.add_argument("--quick", action="store_true", help="two small hosts")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--plot", type=Path, metavar="FILE", help="of `traffic`")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        serve(Application)
        return 0
    if unknown := set(options.series) - set(SERIES):
        parser.error(f"unknown series: {', '.join(sorted(unknown))}")
    results = {}
    for series in options.series or SERIES:
        for name, row in SERIES[series](QUICK if options.quick else FULL):
            results[name] = row
            if not options.json:
                cells = (f"{label} {value:.2f}" for label, value in row.items())
                print(f"{name:26}", *cells, sep="  ", flush=True)
    if options.plot:
        options.plot.write_text(draw_sweep(results))
    if options.json:
        print(json.dumps(results, indent=2))
    remote_percent = results.get("read-only", {}).get("remote_percent", 0)
    return int(remote_percent > MAX_REMOTE_PERCENT)


if __name__ == "__main__":
    sys.exit(main())
