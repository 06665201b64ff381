"""Calls on a store on disk beside one in memory, and the bytes that go to the disk.

    python tests/benchmarks/bench_disk.py [--directory ON_DISK] [--rate CALLS] [--json]

Two stores of the default size hold the same sessions. Each paced call goes to one of
them at random: 85 % read a session, 10 % save one, and 5 % count. A run lasts 70 s, so
that it includes Linux's writeback of the changed pages, every 30 s by default. Bytes
are those of /proc/self/io.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
import time
from collections import defaultdict
from contextlib import ExitStack, suppress
from pathlib import Path
from random import Random
from statistics import fmean, quantiles

from rivals import shared_memory

import meshcache

SESSIONS = 40_000
SHARES = {"get": 85, "set": 10, "incr": 5}
PLACES = "memory", "disk"


def read_written() -> int:
    with suppress(OSError):
        return int(
            Path("/proc/self/io").read_text().split("write_bytes:")[1].split()[0]
        )
    return 0


def make_session(random: Random) -> dict[str, object]:
    return {"user": random.getrandbits(24), "token": random.randbytes(280).hex()}


def time_calls(
    caches: dict[str, meshcache.Cache], rate: int, seconds: int
) -> dict[tuple[str, str], list[float]]:
    random, times, began = Random(1), defaultdict(list), time.monotonic()
    for number in range(2 * rate * seconds):
        (method,) = random.choices([*SHARES], [*SHARES.values()])
        place, key = random.choice(PLACES), random.randrange(SESSIONS)
        arguments = {
            "get": (f"session:{key}",),
            "set": (f"session:{key}", make_session(random)),
            "incr": (f"limit:{key % 1000}",),
        }[method]
        call = getattr(caches[place], method)
        time.sleep(max(0.0, began + number / rate / 2 - time.monotonic()))
        start = time.perf_counter()
        result = call(*arguments)
        took = 1e6 * (time.perf_counter() - start)
        assert result or method == "set"
        times[method, place].append(took)
        times["all", place].append(took)
    return times


def summarize(times: list[float]) -> dict[str, float]:
    cuts = quantiles(times, n=100)
    return {"mean": fmean(times), "p50": cuts[49], "p99": cuts[98]}


def measure(directory: str, rate: int, seconds: int) -> dict[str, dict]:
    with ExitStack() as stack:
        caches, random = {}, Random(0)
        sessions = {f"session:{key}": make_session(random) for key in range(SESSIONS)}
        for place, parent in zip(PLACES, (shared_memory(), directory), strict=True):
            folder = stack.enter_context(tempfile.TemporaryDirectory(dir=parent))
            node = meshcache.Node(cluster=place, runtime_dir=folder, linger=600)
            caches[place] = stack.enter_context(node).cache("sessions", ttl=3600)
            caches[place].set_many(sessions)
        for path in Path(folder).glob("*/disk.*/[0-9s]*"):  # Start with clean pages.
            with path.open("rb") as file:
                os.fsync(file.fileno())
        before = read_written()
        times = time_calls(caches, rate, seconds)
        written, start = read_written() - before, time.monotonic()
        node.stop()
        stopping = time.monotonic() - start
    return {
        "microseconds": {
            method: {place: summarize(times[method, place]) for place in PLACES}
            for method in (*SHARES, "all")
        },
        "disk": {"bytes_per_second": written / seconds, "seconds_to_stop": stopping},
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--directory", default="/var/tmp")
    parser.add_argument("--rate", type=int, default=1000, help="per second and store")
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    result = measure(options.directory, options.rate, 2 if options.quick else 70)
    if options.json:
        print(json.dumps(result))
        return
    print("microseconds on disk / in memory")
    for method, places in result["microseconds"].items():
        disk, memory = places["disk"], places["memory"]
        cells = (
            f"{k} {disk[k]:6.1f} / {v:6.1f} = {disk[k] / v:4.2f}"
            for k, v in memory.items()
        )
        print(f"{method:5}", *cells, sep="   ")
    for name, value in result["disk"].items():
        print(f"{name.replace('_', ' ')}: {value:,.2f}")


if __name__ == "__main__":
    main()
