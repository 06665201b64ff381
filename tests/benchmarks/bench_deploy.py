"""What a new worker and a whole deploy cost on many real hosts, and what they lose.

    python tests/benchmarks/bench_deploy.py [--quick] [--json] [--hosts 16 50]
        [--replicas 1] [--only workers deploy stop]

Each host is one process at its own loopback address, with `preset=lan`. Every host is a
seed, as with a headless Service. The cluster holds 20,000 values of 1 KB.

    workers  A further worker starts on one host, reads 100 keys, and stops. The other
             workers' CPU time is counted above that of an idle period before it.
    deploy   Each host is replaced in turn. The old one stops as soon as the new one is
             ready, and the new one meanwhile reads and overwrites keys. At the end, one
             host reads all keys.
    stop     The oldest host stops. The others' CPU time is counted until they have
             settled.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from random import Random
from statistics import median
from typing import Any
from uuid import uuid4

from bench_hosts import read_cpu
from fleet import Worker, ask_all, serve
from rivals import shared_memory

import meshcache

PADDING = "x" * 1000
BATCH = 100
PATIENCE = 180.0


class Application:
    """A worker. Each value begins with the number of times that it was overwritten."""

    def __init__(self) -> None:
        seeds = Path(os.environ["BENCH_SEEDS"])
        self.node = meshcache.Node(seeds=lambda: seeds.read_text().split())
        self.cache = self.node.cache("bench", ttl=None)

    def __call__(self, do: str, **arguments: Any) -> Any:
        return getattr(self, do)(**arguments)

    def greet(self) -> None:
        """Answer without starting the node."""

    def is_ready(self) -> bool:
        return self.node.ready

    def is_settled(self, members: int) -> bool:
        known = sum(member.routable for member in self.node.members())
        return known == members and self.node.settled

    def write(self, keys: list[int], versions: list[int]) -> list[int]:
        values = {k: (v, PADDING) for k, v in zip(keys, versions, strict=True)}
        return list(self.cache.set_many(values))

    def read(self, keys: list[int]) -> list[int | None]:
        found = self.cache.get_many(keys)
        return [found[key][0] if key in found else None for key in keys]


def locate(host: int) -> str:
    return f"127.0.1.{host}:7946"


class Cluster:
    """The running hosts, oldest first, and the latest version of each key."""

    def __init__(
        self, stack: ExitStack, replicas: int, keys: int, script: str = __file__
    ) -> None:
        self._script = script
        self._stack, self._numbers, self._random = stack, count(1), Random(1)
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir=shared_memory()))
        self._folder = Path(folder)
        self._environ = {
            "BENCH_SEEDS": str(self._folder / "seeds"),
            "MESHCACHE_PRESET": "lan",
            "MESHCACHE_REPLICAS": str(replicas),
            "MESHCACHE_SECRET": uuid4().hex,
        }
        self.hosts: dict[int, Worker] = {}
        self.versions = [0] * keys
        self.unconfirmed: set[int] = set()
        self.failures = 0

    def start_worker(self, host: int) -> Worker:
        """Return a worker that has made its imports, but has not joined yet."""
        home = self._folder / str(host)
        home.mkdir(0o700, exist_ok=True)
        own = {"MESHCACHE_BIND": locate(host), "MESHCACHE_RUNTIME_DIR": str(home)}
        worker = Worker(self._script, self._environ | own)
        self._stack.callback(worker.close)
        self._stack.callback(worker.process.kill)
        worker.ask(do="greet")
        return worker

    def add_host(self) -> Worker:
        host = next(self._numbers)
        listing = self._folder / "new seeds"
        listing.write_text(" ".join(map(locate, [*self.hosts, host])))
        listing.replace(self._environ["BENCH_SEEDS"])
        worker = self.hosts[host] = self.start_worker(host)
        wait_until(lambda: worker.ask(do="is_ready"))
        return worker

    def settle(self) -> None:
        workers = [*self.hosts.values()]
        wait_until(lambda: all(ask_all(workers, do="is_settled", members=len(workers))))

    def draw_keys(self) -> list[int]:
        return self._random.sample(range(len(self.versions)), BATCH)

    def list_batches(self) -> list[list[int]]:
        keys = range(len(self.versions))
        return [[*keys[at : at + 10 * BATCH]] for at in keys[:: 10 * BATCH]]

    def overwrite(self, worker: Worker, keys: list[int]) -> None:
        for key in keys:
            self.versions[key] += 1
        versions = [self.versions[key] for key in keys]
        failed = worker.ask(do="write", keys=keys, versions=versions)
        self.unconfirmed = self.unconfirmed.difference(keys).union(failed)
        self.failures += len(failed)

    def check(self, worker: Worker, keys: list[int]) -> Counter[str]:
        """Count the keys that are missing or old, although their write succeeded."""
        found = zip(keys, worker.ask(do="read", keys=keys), strict=True)
        return Counter(
            "missing" if version is None else "old"
            for key, version in found
            if version != self.versions[key] and key not in self.unconfirmed
        )


def wait_until(holds: Callable[[], bool]) -> None:
    end = time.monotonic() + PATIENCE
    while not holds():
        if time.monotonic() > end:
            raise TimeoutError(f"{holds.__qualname__} is false after {PATIENCE} s")
        time.sleep(0.2)


def measure_workers(cluster: Cluster, options: argparse.Namespace) -> dict[str, float]:
    *others, _sibling = (worker.process.pid for worker in cluster.hosts.values())
    rounds, wrong = [], Counter[str]()

    def spend(action: Callable[[], object], idle: float = 0.0) -> tuple[float, float]:
        """Return the milliseconds of each other worker, and the period's seconds."""
        began, before = time.monotonic(), read_cpu(others)
        action()
        time.sleep(options.seconds)
        used, seconds = read_cpu(others) - before, time.monotonic() - began
        return 1000 * used / len(others) - idle * seconds, seconds

    def read_first_batch() -> None:
        began, before = time.monotonic(), read_cpu([new.process.pid])
        wrong.update(cluster.check(new, cluster.draw_keys()))
        row["first batch, ms"] = 1000 * (time.monotonic() - began)
        row["first batch, CPU ms"] = 1000 * (read_cpu([new.process.pid]) - before)

    time.sleep(15 * options.seconds)  # The links of the start close.
    for _ in range(options.rounds):
        new, row = cluster.start_worker(max(cluster.hosts)), {}
        used, seconds = spend(lambda: None)
        idle = row["idle worker, CPU ms a second"] = used / seconds
        row["start, CPU ms of each other worker"] = spend(read_first_batch, idle)[0]
        row["stop, CPU ms of each other worker"] = spend(new.close, idle)[0]
        rounds.append(row)
    medians = {name: median(row[name] for row in rounds) for name in rounds[0]}
    return medians | {"first batches, keys missing or old": wrong.total()}


def measure_deploy(cluster: Cluster) -> dict[str, float]:
    began, stops, meanwhile, reads = time.monotonic(), [], Counter[str](), 0
    for host in [*cluster.hosts]:
        new, old = cluster.add_host(), cluster.hosts.pop(host)
        old.process.stdin.close()
        told_at = time.monotonic()
        while old.process.poll() is None and time.monotonic() < told_at + PATIENCE:
            meanwhile += cluster.check(new, cluster.draw_keys())
            cluster.overwrite(new, cluster.draw_keys()[:10])
            reads += BATCH
            time.sleep(0.2)
        stops.append(time.monotonic() - told_at)
    seconds = time.monotonic() - began
    cluster.settle()
    end = sum((cluster.check(new, keys) for keys in cluster.list_batches()), Counter())
    return {
        "deploy, s": seconds,
        "a host's stop at the median, s": median(stops),
        "the longest stop, s": max(stops),
        "keys read meanwhile": reads,
        "misses meanwhile": meanwhile["missing"],
        "failed writes": cluster.failures,
        "old values": meanwhile["old"] + end["old"],
        "keys lost": end["missing"],
    }


def measure_stop(cluster: Cluster) -> dict[str, float]:
    leaving = cluster.hosts.pop(min(cluster.hosts))
    others = [worker.process.pid for worker in cluster.hosts.values()]
    before = read_cpu(others)
    leaving.process.stdin.close()
    leaving.process.wait(PATIENCE)
    cluster.settle()
    used = read_cpu(others) - before
    return {"a host's stop, CPU ms of each other": 1000 * used / len(others)}


def measure(hosts: int, options: argparse.Namespace) -> dict[str, float]:
    with ExitStack() as stack:
        cluster, row = Cluster(stack, options.replicas, options.keys), {}
        for _ in range(hosts):
            last = cluster.add_host()
        cluster.settle()
        for keys in cluster.list_batches():
            cluster.overwrite(last, keys)
        cluster.settle()
        if "workers" in options.only:
            row |= measure_workers(cluster, options)
            print(f"{hosts} hosts, so far: {row}", file=sys.stderr)  # A deploy is long.
        if "deploy" in options.only:
            row |= measure_deploy(cluster)
        if "stop" in options.only:
            row |= measure_stop(cluster)
        for worker in cluster.hosts.values():  # None reports another's death.
            worker.process.kill()
    return row


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--hosts", type=int, nargs="+", default=[16, 50])
    parser.add_argument("--replicas", type=int, default=1)
    parser.add_argument("--keys", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=7, help="of a worker's start")
    parser.add_argument("--seconds", type=float, default=3.0, help="of each period")
    scenes = ["workers", "deploy", "stop"]
    parser.add_argument("--only", nargs="+", choices=scenes, default=scenes)
    parser.add_argument("--quick", action="store_true", help="two hosts, briefly")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    if options.quick:
        vars(options).update(hosts=[2], keys=500, rounds=1, seconds=0.1)
    columns = {hosts: measure(hosts, options) for hosts in options.hosts}
    if options.json:
        print(json.dumps(columns))
        return
    print(f"{'hosts':40}", *(f"{hosts:9}" for hosts in columns))
    for name in columns[options.hosts[0]]:
        print(f"{name:40}", *(f"{row[name]:9.1f}" for row in columns.values()))


if __name__ == "__main__":
    serve(Application) if "--worker" in sys.argv else main()
