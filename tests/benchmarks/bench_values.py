"""The CPU time of storing and reading typical values, beside Redis with pickle.

    python tests/benchmarks/bench_values.py [--quick] [--json] [--only NAME]

meshcache has default options, except that `near_ttl=0` makes every read decode, and
that `max_bytes` is 512 MiB so that the largest value fits. The other host is a second
node in this process, reached by TLS over loopback. Each write also goes to a backup,
which this Redis does not have. Both systems are charged for their client and their
server, and have been written to until their memory is allocated.

A second table has the hits of a memoized function with default options, for which each
caller gets its own result, and with `copy=False`.
"""

from __future__ import annotations

import argparse
import enum
import json
import pickle
import random
import secrets
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import partial
from operator import truediv
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple
from uuid import UUID, uuid4

import attrs
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pydantic
from rivals import Absent, redis_process, shared_memory

import meshcache

MAX_BYTES = 512 << 20
ROUNDS = 7
BYTES_PER_ROUND = 1_000_000
MAX_CALLS = 20
START = datetime(2025, 1, 1, tzinfo=UTC)


class Status(enum.Enum):
    PAID = "paid"


FIELDS = {"id": UUID, "total": Decimal, "at": datetime, "status": Status, "note": str}


def define(name: str, *bases: type) -> type:
    return type(name, bases, {"__annotations__": dict(FIELDS), "__module__": __name__})


Order = meshcache.register(dataclass(define("Order")))
AttrsOrder = meshcache.register(attrs.define(define("AttrsOrder")))
Model = meshcache.register(define("Model", pydantic.BaseModel))
Unregistered = define("Unregistered", pydantic.BaseModel)
Row = NamedTuple("Row", list(FIELDS.items()))


def make_orders(cls: type) -> list[object]:
    return [
        cls(
            id=UUID(int=7**44 + n),
            total=Decimal(n * 37) / 100,
            at=START + timedelta(hours=n),
            status=Status.PAID,
            note=f"note {n}",
        )
        for n in range(100)
    ]


def make_columns(rows: int) -> dict[str, object]:
    return {
        "id": np.arange(rows),
        "price": np.random.default_rng(1).random(rows),
        "town": [f"Town {n % 500}" for n in range(rows)],
    }


def make_values(*, quick: bool) -> Iterator[tuple[str, object]]:
    rng = random.Random(1)
    items = [
        {
            "id": n,
            "price": rng.random(),
            "tags": ["a", "b"],
            "seller": {"city": f"T{n}"},
        }
        for n in range(80)
    ]
    yield "5 KB document", {"page": 1, "items": items}
    yield "1,000 tuples", [(n, f"name {n}", n / 7, True) for n in range(1000)]
    yield (
        "1,000 dated prices",
        [(START.date() + timedelta(n), n / 7) for n in range(1000)],
    )
    yield "100 dataclasses", make_orders(Order)
    yield "100 attrs instances", make_orders(AttrsOrder)
    yield "100 named tuples", make_orders(Row)
    yield "100 pydantic models", make_orders(Model)
    yield "1,000 paths", [Path(f"/srv/files/{n}.txt") for n in range(1000)]
    yield "1,000 references to one dict", [items[0]] * 1000
    yield "1 MB of bytes", rng.randbytes(1_000_000)
    yield "pandas frame, 100 rows", pd.DataFrame(make_columns(100))
    if not quick:
        yield "7 MB of bytes", rng.randbytes(7_000_000)
        yield "50 MB numpy array", np.random.default_rng(1).random(50_000_000 // 8)
        yield "pandas frame, 100,000 rows", pd.DataFrame(make_columns(100_000))
        yield "polars frame, 100,000 rows", pl.DataFrame(make_columns(100_000))
        yield "Arrow table, 100,000 rows", pa.table(make_columns(100_000))


def make_results() -> Iterator[tuple[str, object]]:
    models = make_orders(Unregistered)
    yield "a number", 7
    yield "a small dict", {"id": 7, "name": "Ada"}
    yield "a dict of 1 KB", {f"field {n}": f"value {n} " * 4 for n in range(22)}
    yield "one pydantic model", models[0]
    yield "100 pydantic models", models
    yield "10,000 dicts", [{"id": n, "name": f"user {n}"} for n in range(10_000)]


def start_hosts(stack: ExitStack) -> list[meshcache.Node]:
    settings = {"cluster": uuid4().hex, "secret": secrets.token_hex(24), "linger": 0}
    settings |= {"bind": "127.0.0.1:0", "max_bytes": MAX_BYTES, "request_timeout": 30}
    nodes: list[meshcache.Node] = []
    for _ in range(2):
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir=shared_memory()))
        seeds = [node.me.address for node in nodes]
        node = meshcache.Node(runtime_dir=folder, seeds=seeds, **settings)
        nodes.append(stack.enter_context(node))
    for node in nodes:
        node.wait_ready(peers=1, timeout=30)
    while not all(node.settled for node in nodes):
        time.sleep(0.01)
    return nodes


def find_key(owner: meshcache.Node) -> int:
    mine = owner.me.node_id
    return next(key for key in range(999) if owner.owner("values", key).node_id == mine)


def measure(
    calls: dict[str, Callable[[], object]], server: int, repeat: int, rounds: int
):
    """Return the CPU seconds of one call of each function, in each round."""
    # Linux names the CPU clock of another process like this.
    clocks = time.CLOCK_PROCESS_CPUTIME_ID, ~server << 3 | 2
    costs: dict[str, list[float]] = {name: [] for name in calls}
    for _ in range(rounds):
        for name, call in calls.items():
            before = sum(map(time.clock_gettime, clocks))
            for _ in range(repeat):
                call()
            costs[name].append((sum(map(time.clock_gettime, clocks)) - before) / repeat)
    return costs


def compare(cache, keys: dict[str, int], redis, server: int, value, *, rounds: int):
    dumps, loads = (lambda v: pickle.dumps(v, 5)), pickle.loads
    if isinstance(value, bytes):
        dumps = loads = bytes
    calls = {
        "set": lambda: redis.set("value", dumps(value), ex=300),
        "get": lambda: loads(redis.get("value")),
    }
    for place, key in keys.items():
        calls[f"set {place}"] = lambda key=key: cache.set(key, value)
        calls[f"get {place}"] = lambda key=key: cache.get(key)
    repeat = max(1, min(MAX_CALLS, BYTES_PER_ROUND * 4 // len(dumps(value))))
    costs = measure(calls, server, repeat, rounds)
    assert all(type(cache.get(key)) is type(value) for key in keys.values())
    return {
        name: median(
            ours / theirs for ours, theirs in zip(each, costs[name[:3]], strict=True)
        )
        for name, each in costs.items()
        if " " in name
    }


def compare_hits(cache, redis, server: int, value, *, rounds: int):
    """Return the microseconds of a hit, and their ratio to Redis's."""

    def load(key: int) -> list[Unregistered] | object:
        return value

    redis.set("value", stored := pickle.dumps(value, 5), ex=300)
    calls = {"redis": lambda: pickle.loads(redis.get("value"))}
    for name, options in {"default": {}, "shared": {"copy": False}}.items():
        memoize = cache.memoize(name=uuid4().hex, identity="code", **options)
        calls[name] = partial(memoize(load), 7)
        assert all(calls[name]() == value for _ in range(5))
    repeat = max(5, min(500, BYTES_PER_ROUND // len(stored)))
    costs = measure(calls, server, repeat, rounds)
    assert all(1 == calls[n].func.cache_info().misses for n in ("default", "shared"))
    ratios = map(truediv, costs["default"], costs["redis"])
    return {n: median(each) * 1e6 for n, each in costs.items()} | {
        "ratio": median(ratios)
    }


def run(*, quick: bool, only: str) -> dict[str, Any]:
    with ExitStack() as stack:
        try:
            server, redis = stack.enter_context(redis_process(pinned=False))
        except Absent as error:
            return {"values": {}, "hits": {}, "skipped": {"redis-py": str(error)}}
        here, there = start_hosts(stack)
        cache = here.cache("values", near_ttl=0)
        keys = {"here": find_key(here), "elsewhere": find_key(there)}
        for node, key in (
            () if quick else zip((here, there), keys.values(), strict=True)
        ):
            for size in [50_000] * 2000 + [8_000_000] * 40:
                node.cache("values").set(key, bytes(size))
        rows = {
            name: compare(
                cache, keys, redis, server, value, rounds=1 if quick else ROUNDS
            )
            for name, value in make_values(quick=quick)
            if only in name
        }
        assert cache.region.counters.as_dict()["peer"]
        hits = {
            name: compare_hits(
                here.cache("hits"), redis, server, value, rounds=1 if quick else ROUNDS
            )
            for name, value in make_results()
            if only in name
        }
    return {"values": rows, "hits": hits, "skipped": {}}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="one round, small values")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--only", default="", metavar="NAME", help="part of a name")
    options = parser.parse_args()
    result = run(quick=options.quick, only=options.only)
    if options.json:
        print(json.dumps(result, indent=2))
        return 0
    print("| value | `set`, this host | `get` | `set`, another host | `get` |")
    print("|---|--:|--:|--:|--:|")
    for name, row in result["values"].items():
        print(f"| {name} |", *(f"{ratio:.2f} |" for ratio in row.values()))
    print("\n| result | Redis, µs | a hit, µs | with `copy=False` | hit / Redis |")
    print("|---|--:|--:|--:|--:|")
    for name, row in result["hits"].items():
        print(f"| {name} |", *(f"{figure:.3g} |" for figure in row.values()))
    for name, why in result["skipped"].items():
        print(f"without {name}: {why}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
