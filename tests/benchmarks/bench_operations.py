"""Every operation of a cache beside what redis-py needs for the same.

    python tests/benchmarks/bench_operations.py [--quick] [--json] [--check]

Both take turns, a batch of calls each, round after round. The ratio is meshcache's
median by redis-py's within a round, the median of all rounds; below 1 meshcache is
faster. `--check` fails where a ratio is above its bar. What a call needs to find, such
as the entry that it deletes, is stored before the clock starts.

Redis has the other core, and values are bytes on both sides. Nothing is kept near but
in the jobs that say so.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import count
from time import perf_counter
from typing import Any, NamedTuple
from uuid import uuid4

from bench_reads import Contender, Measure, Series, compete
from rivals import Absent, on_core, redis_process, shared_memory

import meshcache

ROUNDS = 15
QUICK_ROUNDS = 3
CALLS = 300
BIG_CALLS = 10
MANY = 100
TAGGED = 10
TTL = 300
VALUE = bytes(200)
MAX_BYTES = 512 << 20
SIZES = {"100 KB": 100_000, "1 MB": 1_000_000, "8 MB": 8_000_000}

Call = Callable[[str], object]


class Job(NamedTuple):
    """One thing to do, in both systems, with a key that is new at each call."""

    name: str
    bar: float
    ours: Call
    theirs: Call
    store_ours: Call | None = None
    store_theirs: Call | None = None
    calls: int = CALLS


def timed(call: Call, store: Call | None) -> Measure:
    numbers = count()

    def measure(calls: int) -> list[float]:
        times = []
        for _ in range(calls):
            key = f"key:{next(numbers)}"
            if store is not None:
                store(key)
            start = perf_counter()
            call(key)
            times.append(perf_counter() - start)
        return times

    return measure


def jobs(cache: meshcache.Cache, usual: meshcache.Cache, redis: Any) -> Iterator[Job]:
    """Yield all jobs, with the ratio that each may have at most."""

    def put(key: str) -> None:
        cache.set(key, VALUE)

    def redis_put(key: str) -> None:
        redis.set(key, VALUE, ex=TTL)

    def redis_fill(key: str) -> None:
        if redis.get(key) is None:
            redis.set(key, VALUE, ex=TTL)

    stored = (put, redis_put)
    yield Job("get", 0.1, cache.get, redis.get, *stored)
    yield Job("get, a miss", 0.1, lambda k: cache.get("no " + k), redis.get)
    yield Job(
        "get_or_load, a miss",
        0.3,
        lambda key: cache.get_or_load("load " + key, lambda: VALUE),
        lambda key: redis_fill("load " + key),
    )
    yield Job(
        "get_or_load, a miss, near",
        0.3,
        lambda key: usual.get_or_load("near " + key, lambda: 1),
        lambda key: redis_fill("near " + key),
    )
    yield Job("set", 0.2, put, redis_put)
    yield Job(
        "add",
        0.5,
        lambda key: cache.add("add " + key, VALUE),
        lambda key: redis.set("add " + key, VALUE, ex=TTL, nx=True),
    )
    yield Job("contains", 0.5, cache.__contains__, redis.exists, *stored)
    yield Job("touch", 0.5, cache.touch, lambda k: redis.expire(k, TTL), *stored)
    yield Job("delete", 0.5, cache.delete, redis.delete, *stored)
    yield Job("incr", 0.5, lambda _: usual.incr("hits"), lambda _: redis.incr("hits"))
    yield from many(cache, usual, redis)
    yield from tagged(cache, redis)
    for size, length in SIZES.items():
        yield from big(cache, redis, size, bytes(length))
    # Last, because it takes everything away.
    yield Job("clear", 0.5, lambda _: cache.clear(), lambda _: redis.flushdb(), *stored)


def many(cache: meshcache.Cache, usual: meshcache.Cache, redis: Any) -> Iterator[Job]:
    keys = [f"many:{number}" for number in range(MANY)]
    values = dict.fromkeys(keys, VALUE)

    def redis_set_many(_: str) -> None:
        redis.mset(values)

    def set_many(_: str) -> None:
        cache.set_many(values)

    yield Job(f"set_many of {MANY}", 1.0, set_many, redis_set_many)
    set_many(""), redis_set_many("")  # Also where that job is left out.
    yield Job(
        f"get_many of {MANY}",
        0.5,
        lambda _: cache.get_many(keys),
        lambda _: redis.mget(keys),
    )
    usual.set_many(values)
    yield Job(
        f"get_many of {MANY}, near",
        0.5,
        lambda _: usual.get_many(keys),
        lambda _: redis.mget(keys),
    )
    yield Job(
        f"delete_many of {MANY}",
        0.5,
        lambda _: cache.delete_many(keys),
        lambda _: redis.delete(*keys),
        set_many,
        redis_set_many,
    )


def tagged(cache: meshcache.Cache, redis: Any) -> Iterator[Job]:
    """Redis has no tags: people keep the keys of each in a set."""

    def put(key: str) -> None:
        cache.set(key, VALUE, tags=("tag " + key,))

    def redis_put(key: str, tag: str) -> None:
        with redis.pipeline() as both:
            both.set(key, VALUE, ex=TTL).sadd(tag, key).execute()

    def put_several(tag: str) -> None:
        for number in range(TAGGED):
            cache.set(f"{tag}:{number}", VALUE, tags=(tag,))

    def redis_put_several(tag: str) -> None:
        for number in range(TAGGED):
            redis_put(f"{tag}:{number}", "of " + tag)

    def redis_invalidate(tag: str) -> None:
        redis.delete("of " + tag, *redis.smembers("of " + tag))

    yield Job("set with a tag", 0.5, put, lambda key: redis_put(key, "tag " + key))
    yield Job(
        f"invalidate_tags, {TAGGED} entries",
        0.5,
        cache.invalidate_tags,
        redis_invalidate,
        put_several,
        redis_put_several,
    )


def big(cache: meshcache.Cache, redis: Any, size: str, value: bytes) -> Iterator[Job]:
    def put(_: str) -> None:
        cache.set("big", value)

    def redis_put(_: str) -> None:
        redis.set("big", value)

    yield Job(f"set of {size}", 0.5, put, redis_put, calls=BIG_CALLS)
    yield Job(
        f"get of {size}",
        0.5,
        lambda _: cache.get("big"),
        lambda _: redis.get("big"),
        calls=BIG_CALLS,
    )


def run(*, quick: bool = False, only: str = "") -> dict[str, Any]:
    """Measure each job whose name has *only* in it; plain data, fit for JSON."""
    results: dict[str, dict[str, float]] = {}
    with ExitStack() as stack:
        try:
            _, redis = stack.enter_context(redis_process())
        except Absent as error:
            return {"operations": {}, "skipped": {"redis-py": str(error)}}
        node = stack.enter_context(
            meshcache.Node(
                cluster=uuid4().hex,
                runtime_dir=stack.enter_context(
                    tempfile.TemporaryDirectory(dir=shared_memory())
                ),
                max_bytes=MAX_BYTES,
            )
        )
        cache = node.cache("bytes", ttl=TTL, near_ttl=0, codec="bytes")
        usual = node.cache("usual", ttl=TTL)
        on_core(0)
        for job in jobs(cache, usual, redis):
            if only not in job.name:
                continue
            both = [
                Contender("meshcache", timed(job.ours, job.store_ours)),
                Contender("redis-py", timed(job.theirs, job.store_theirs)),
            ]
            series = Series(job.name, job.calls, both)
            rows = compete(series, QUICK_ROUNDS if quick else ROUNDS)
            results[job.name] = rows["redis-py"] | {
                "ours_us": rows["meshcache"]["p50_us"],
                "bar": job.bar,
            }
    return {"operations": results, "skipped": {}}


def show(result: dict[str, Any]) -> None:
    print("| operation | meshcache, us | redis-py, us | ratio | middle half |")
    print("|---|--:|--:|--:|--:|")
    for name, row in result["operations"].items():
        spread = f"{row['ratio_low']:.2f}-{row['ratio_high']:.2f}"
        times = f"{row['ours_us']:.1f} | {row['p50_us']:.0f}"
        print(f"| {name} | {times} | {row['ratio']:.2f} | {spread} |")
    for name, why in result["skipped"].items():
        print(f"without {name}: {why}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="fewer rounds")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--check", action="store_true", help="against the bars")
    parser.add_argument("--only", default="", metavar="JOB", help="part of a name")
    options = parser.parse_args()
    result = run(quick=options.quick, only=options.only)
    print(json.dumps(result, indent=2)) if options.json else show(result)
    above = {
        name: row
        for name, row in result["operations"].items()
        if options.check and row["ratio"] > row["bar"]
    }
    for name, row in above.items():
        print(f"{name}: {row['ratio']:.2f}, bar {row['bar']}", file=sys.stderr)
    return 1 if above else 0


if __name__ == "__main__":
    sys.exit(main())
