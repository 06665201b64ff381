"""One process of `bench_footprint.py`. It imports only the library that it measures."""

from __future__ import annotations

import gc
import json
import os
import pickle
import sys
import time
from collections.abc import Callable
from importlib import import_module
from itertools import chain
from pathlib import Path

# Web frameworks import these anyway, so neither library pays for them.
FRAMEWORK = "asyncio", "dataclasses", "decimal", "http.client", "logging", "ssl", "uuid"


def read_private_mb() -> float:
    gc.collect()
    status = Path("/proc/self/status").read_text()
    return int(status.partition("RssAnon:")[2].split()[0]) / 1024


def connect(server: str) -> tuple[Callable[[str], object], Callable[..., object]]:
    """Import a library; return its functions to read and to write."""
    if not server:
        cache = import_module("meshcache").Cache("pages", ttl=3600)
        return cache.get, cache.set
    sys.modules["opentelemetry"] = None  # redis-py would import it, if it is installed.
    client = import_module("redis").Redis(server)
    return client.get, lambda key, value: client.set(key, pickle.dumps(value))


def main() -> None:
    for name in FRAMEWORK:
        import_module(name)
    server, members = os.environ["REDIS_HOST"], int(sys.argv[1])
    before, began, used = read_private_mb(), time.monotonic(), time.process_time()
    read, write = connect(server)
    facts = {"began": began, "import": time.process_time() - used}
    if not members:  # A job.
        assert read("page:0")
        print(json.dumps(facts))
        return
    if not server:
        node = import_module("meshcache").start()
        if members > 1:  # This asks every member, which a recycled worker does not do.
            node.wait_ready(members - 1, timeout=120)
    if read("page:0") is None:
        for number in range(50):
            write(f"page:{number}", "x" * 2000)
    for command in chain(["connect\n"], sys.stdin):
        if command == "connect\n":
            for _ in range(20):  # These reach every host.
                read(os.urandom(8).hex())
            print("{}", flush=True)
            continue
        assert all(read(f"page:{number}") for number in range(50))
        print(json.dumps({"memory": read_private_mb() - before}), flush=True)


if __name__ == "__main__":
    main()
