"""The CPU time of a memoized hit by its argument, beside joblib, diskcache and Redis.

    python tests/benchmarks/bench_arguments.py [--quick] [--json]

Each call gets a new, equal argument, as from a request. Redis has the SHA-256 of the
pickled argument as its key, and only its client is charged. "digest" is the time of
BLAKE2b alone, over as many bytes as that pickle has.
"""

from __future__ import annotations

import argparse
import json
import pickle
import tempfile
import time
from contextlib import ExitStack, suppress
from hashlib import blake2b, sha256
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


ARGUMENTS = {
    "an id": 7,
    "a prompt of 6 kB": "word " * 1200,
    "a request model": Search(text="green tea", tags=["loose", "organic"]),
    "768 floats": [n / 768 for n in range(768)],
    "an array of 1 MB": np.arange(125_000.0),
}


def answer(argument):
    return "answer"


def memoize_in_redis(client):
    def call(argument):
        key = sha256(pickle.dumps(argument)).digest()
        if (stored := client.get(key)) is None:
            client.set(key, stored := pickle.dumps(answer(argument)))
        return pickle.loads(stored)

    return call


def time_hit(function, argument, rounds):
    """Return the microseconds of one call in the median round."""
    pickled, times = pickle.dumps(argument), []
    for _ in range(1 + rounds):
        copies = [pickle.loads(pickled) for _ in range(min(300, 10**7 // len(pickled)))]
        started = time.thread_time()
        for copy in copies:
            function(copy)
        times.append((time.thread_time() - started) / len(copies))
    return round(median(times[1:]) * 1e6, 1)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    rounds, rows = 1 if options.quick else 9, {}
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
        for label, argument in ARGUMENTS.items():
            rows[label] = {n: time_hit(f, argument, rounds) for n, f in caches.items()}
            rows[label]["digest"] = time_hit(blake2b, pickle.dumps(argument), rounds)
    if options.json:
        print(json.dumps(rows))
        return
    print("| µs for a hit with", *caches, "digest |", sep=" | ")
    print("|---|" + "--:|" * (len(caches) + 1))
    for label, row in rows.items():
        print(f"| {label} |", *(f"{cell:,} |" for cell in row.values()))


if __name__ == "__main__":
    main()
