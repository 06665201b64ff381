"""The CPU time of a memoized hit and miss by its argument, beside other caches.

    python tests/benchmarks/bench_arguments.py [--quick] [--json]

Each call gets a new argument, as from a request: an equal one for a hit, and another
for a miss. Redis has the SHA-256 of the pickled argument as its key. Only the calling
thread is charged, so Redis's server is not. "digest" is the time of BLAKE2b alone, over
as many bytes as that pickle has. The caches take turns, and each figure is the median
of its rounds.
"""

from __future__ import annotations

import argparse
import json
import pickle
import tempfile
import time
from contextlib import ExitStack, suppress
from hashlib import blake2b, sha256
from itertools import count
from statistics import median

import diskcache
import joblib
import numpy as np
import pydantic
from rivals import Absent, redis_process, shared_memory

import meshcache


class Search(pydantic.BaseModel):
    text: str
    tags: list[str] = []
    page: int = 1
    in_stock: bool = True


def make_chat(number, turns):
    return [
        {"role": "user", "content": f"{number} {turn} {'word ' * 60}"}
        for turn in range(turns)
    ]


ARGUMENTS = {
    "an id": lambda n: n,
    "a prompt of 6 kB": lambda n: f"{n} {'word ' * 1200}",
    "a request model": lambda n: Search(text=f"tea {n}", tags=["loose", "organic"]),
    "a chat of 20 turns": lambda n: make_chat(n, 20),
    "a chat of 400 turns": lambda n: make_chat(n, 400),
    "768 floats": lambda n: [n + each / 768 for each in range(768)],
    "an array of 1 MB": lambda n: np.arange(125_000.0) + n,
}
"""Each makes the argument for a number."""

_numbers = count(1)


def answer(argument):
    return "answer"


def memoize_in_redis(client):
    def call(argument):
        key = sha256(pickle.dumps(argument)).digest()
        if (stored := client.get(key)) is not None:
            return pickle.loads(stored)
        client.set(key, pickle.dumps(result := answer(argument)), ex=300)
        return result

    return call


def time_calls(function, arguments):
    """Return the microseconds of one call."""
    started = time.thread_time()
    for argument in arguments:
        function(argument)
    return (time.thread_time() - started) / len(arguments) * 1e6


def measure(caches, make, rounds, *, is_hit):
    """Return the microseconds of one call for each cache, in its median round."""
    pickled = pickle.dumps(make(0))
    calls = min(300 if is_hit else 50, 5_000_000 // len(pickled))
    times = {name: [] for name in (*caches, "digest")}
    for _ in range(1 + rounds):
        for name, function in caches.items():
            numbers = [0 if is_hit else next(_numbers) for _ in range(calls)]
            times[name].append(time_calls(function, [*map(make, numbers)]))
        times["digest"].append(time_calls(blake2b, [pickled] * calls))
    return {name: round(median(each[1:]), 1) for name, each in times.items()}


def print_table(kind, rows):
    names = [*next(iter(rows.values()))]
    print(f"| µs for a {kind} with", *names[:-1], f"{names[-1]} |", sep=" | ")
    print("|---|" + "--:|" * len(names))
    for label, row in rows.items():
        print(f"| {label} |", *(f"{cell:,} |" for cell in row.values()))
    print()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    rounds, tables = 1 if options.quick else 9, {"hit": {}, "miss": {}}
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir=shared_memory()))
        stack.callback(meshcache.start(runtime_dir=folder, linger=0).stop)
        disk = stack.enter_context(diskcache.Cache(f"{folder}/diskcache"))
        caches = {
            "meshcache": meshcache.memoize(answer),
            "joblib": joblib.Memory(folder, verbose=0).cache(answer),
            "diskcache": disk.memoize()(answer),
        }
        with suppress(Absent):
            caches["Redis"] = memoize_in_redis(stack.enter_context(redis_process())[1])
        for label, make in ARGUMENTS.items():
            for kind, rows in tables.items():
                rows[label] = measure(caches, make, rounds, is_hit=kind == "hit")
    if options.json:
        print(json.dumps(tables))
        return
    for kind, rows in tables.items():
        print_table(kind, rows)


if __name__ == "__main__":
    main()
