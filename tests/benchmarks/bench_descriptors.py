"""How many file descriptors a worker holds, by the size of its cluster.

    python tests/benchmarks/bench_descriptors.py [--quick] [--json] [--shapes 3x8 12x3]

A shape is the number of hosts and of the workers on each. They run on loopback with
`preset=lan` and backups. Every 3 s, each worker reads and writes a batch of 100 keys,
and its descriptors are counted. A figure is the median over the workers of the highest
count in one period. The periods follow each other:

    start    the first minute and a half
    steady   half a minute more
    threads  half a minute in which eight threads of each worker call at the same time
    changes  a minute in which a further host joins, and then stops
"""

from __future__ import annotations

import argparse
import json
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from random import sample
from statistics import median

from bench_deploy import BATCH, Application, Cluster
from fleet import Worker, ask_all, serve

KEYS = 5000
THREADS = 8


class Caller(Application):
    def call(self, threads: int) -> None:
        def use_batch(keys: list[int]) -> None:
            self.read(keys)
            self.write(keys, [0] * len(keys))

        batches = [sample(range(KEYS), BATCH) for _ in range(threads)]
        with ThreadPoolExecutor(threads) as pool:
            list(pool.map(use_batch, batches))


def count_descriptors(worker: Worker) -> int:
    return len([*Path(f"/proc/{worker.process.pid}/fd").iterdir()])


def watch_workers(workers: list[Worker], seconds: float, threads: int = 1) -> float:
    """Keep the workers calling, and return the median of their highest counts."""
    end, counts = time.monotonic() + seconds, []
    while not counts or time.monotonic() < end:
        next_round = min(end, time.monotonic() + 3)
        ask_all(workers, do="call", threads=threads)
        counts.append([*map(count_descriptors, workers)])
        time.sleep(max(0, next_round - time.monotonic()))
    return median(map(max, zip(*counts, strict=True)))


def measure(hosts: int, per_host: int, minute: float) -> dict[str, float]:
    with ExitStack() as stack:
        cluster = Cluster(stack, replicas=1, keys=KEYS, script=__file__)
        workers = [cluster.add_host() for _ in range(hosts)]
        for host in cluster.hosts:
            workers += [cluster.start_worker(host) for _ in range(per_host - 1)]
        row = {
            "start": watch_workers(workers, 1.5 * minute),
            "steady": watch_workers(workers, minute / 2),
            "threads": watch_workers(workers, minute / 2, THREADS),
        }
        visitor = cluster.add_host()
        joined = watch_workers(workers, minute / 2)
        visitor.process.stdin.close()
        row["changes"] = max(joined, watch_workers(workers, minute / 2))
        for worker in workers:  # None reports another's death.
            worker.process.kill()
    return row


def parse_shape(text: str) -> tuple[int, int]:
    hosts, workers = text.split("x")
    return int(hosts), int(workers)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    add = parser.add_argument
    add("--shapes", type=parse_shape, nargs="+", default=[(3, 8), (12, 3)])
    add("--quick", action="store_true", help="two hosts, briefly")
    add("--json", action="store_true")
    options = parser.parse_args()
    shapes, minute = ([(2, 2)], 0.5) if options.quick else (options.shapes, 60.0)
    rows = {f"{hosts}x{each}": measure(hosts, each, minute) for hosts, each in shapes}
    if options.json:
        print(json.dumps(rows))
        return
    for shape, row in rows.items():
        print(f"{shape:6}", *(f"{name} {count:.0f} " for name, count in row.items()))


if __name__ == "__main__":
    serve(Caller) if "--worker" in sys.argv else main()
