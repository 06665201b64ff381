"""The cost of a full host store by its size, and lock retries with 16 writers.

    python tests/benchmarks/bench_store.py [--only sizes|writers|resize] [--quick]

`sizes` fills a store with tagged 1,000-byte values and runs traffic that evicts. It
reports the CPU time of `get` and `set` on random keys with the near cache off, and the
longest CPU time of each kind of step under a segment's lock. `writers` counts the
retries of 16 processes that write as fast as they can, by the number of segments.
`resize` has a second process raise `max_bytes` by half, as in a reload, while the first
writes a thousand times a second. The store has 3,000 small entries for each MB, with a
reservation. It reports the longest write, and the CPU time of a segment's recount.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import tempfile
from collections.abc import Callable, Iterable
from pathlib import Path
from random import Random
from time import monotonic, sleep, thread_time, time_ns
from typing import Any

import meshcache
from meshcache.hashing import PARTITIONS, key_hash
from meshcache.host.stores import open_store
from meshcache.store.layout import SharedHeader, Words
from meshcache.testing import isolated

VALUE = bytes(1000)
RESERVED_BYTES = SharedHeader.RESERVATIONS + 1
WRITERS = 16
WRITERS_BYTES = 1_024_000_000


def mean_us(call: Callable[[int], object], keys: list[int]) -> float:
    start = thread_time()
    for key in keys:
        call(key)
    return (thread_time() - start) / len(keys) * 1e6


def best_us(call: Callable[[int], object], keys: list[int]) -> float:
    """Return the mean of the fastest batch, which other processes disturbed least."""
    return min(mean_us(call, keys[at : at + 500]) for at in range(0, len(keys), 500))


def longest_ms(call: Callable[[int], object], arguments: Iterable[int]) -> float:
    return max(mean_us(call, [argument]) for argument in arguments) / 1000


def measure_size(megabytes: int, calls: int) -> dict[str, float]:
    count, rng = megabytes * 1000, Random(1)
    with isolated(max_bytes=megabytes * 10**6):
        cache = meshcache.Cache("c", ttl=None, near_ttl=0)
        for first in range(0, count, 1000):
            batch = dict.fromkeys(range(first, first + 1000), VALUE)
            cache.set_many(batch, tags=[] if first // 1000 % 4 else ["tag"])
        # Every second one of the oldest entries is read, so eviction must relocate.
        oldest = count - meshcache.node().stats()["store"]["entries"]
        cache.get_many(range(oldest, oldest + 4 * calls, 2))

        def write(key: int) -> None:
            cache.set(key, VALUE)

        row = {
            "get_us": best_us(
                cache.get, rng.choices(range(count // 2, count), k=calls)
            ),
            "set_us": best_us(write, [*range(count, count + calls)]),
        }
        cache.invalidate_tags("tag")
        row["compacting_set_ms"] = longest_ms(write, range(-calls, 0))
        store = cache.region.bind().store
        segment, steps = store.segments[0], range(calls // 200)
        store.headers[0][Words.SCRUB_SLOT] = 0
        row["survey_ms"] = longest_ms(lambda _: segment.survey(monotonic()), steps)
        row["scrub_ms"] = longest_ms(lambda _: segment.scrub(), steps)
        row["sweep_ms"] = longest_ms(lambda step: segment.sweep(4096 * step), steps)
        row["resizing_set_ms"] = measure_resizing(cache, store.headers[0], count)
        return row


def measure_resizing(cache: meshcache.Cache, header: memoryview, count: int) -> float:
    """Return the longest write while the index shrinks and then grows again."""
    large, keys = bytes(20_000), range(2 * count, 2 * count + count // 15)
    longest = longest_ms(lambda key: cache.set(key, large), keys)
    sets, keys = header[Words.USED_SETS], range(3 * count, 3 * count + count // 2)
    longest = max(longest, longest_ms(lambda key: cache.set(key, b""), keys))
    if header[Words.USED_SETS] <= sets:
        raise RuntimeError("the index did not change its size")
    return longest


def run_writer(path: Path, calls: int, barrier: Any, results: Any) -> None:
    place = open_store(path, WRITERS_BYTES)
    store, rng, delayed = place.store, Random(), 0
    barrier.wait(60)
    for _ in range(calls):
        key, before = b"c\0%d" % rng.randrange(100_000), store.lock_retries
        for pause in store.write(key, key_hash(key), bytes(100), 2.0, 1.0, time_ns()):
            sleep(pause)
        delayed += store.lock_retries > before
    results.put((store.lock_retries, delayed))
    place.leave()


def measure_writers(segments: int, calls: int) -> dict[str, float]:
    context = multiprocessing.get_context("fork")
    barrier, results = context.Barrier(WRITERS), context.Queue()
    memory = "/dev/shm" if Path("/dev/shm").is_dir() else None
    with tempfile.TemporaryDirectory(dir=memory) as folder:
        path = Path(folder, "user", "cluster")
        place = open_store(path, WRITERS_BYTES, segments=segments)
        for partition in range(PARTITIONS):
            place.store.shared.floors[partition] = 0
        arguments = path, calls, barrier, results
        writers = [
            context.Process(target=run_writer, args=arguments) for _ in range(WRITERS)
        ]
        for writer in writers:
            writer.start()
        retries, delayed = zip(*(results.get(timeout=90) for _ in writers), strict=True)
        for writer in writers:
            writer.join()
        place.leave()
    return {
        "retries_per_write": sum(retries) / WRITERS / calls,
        "percent_of_writes": 100 * sum(delayed) / WRITERS / calls,
    }


def run_resizer(folder: str, size: int, may_start: Any, may_end: Any) -> None:
    may_start.wait(3600)
    with meshcache.Node(cluster="bench", runtime_dir=folder, max_bytes=size):
        may_end.wait(3600)


def measure_resize(megabytes: int) -> dict[str, float]:
    context, size = multiprocessing.get_context("spawn"), megabytes * 10**6
    events, count, rng = (context.Event(), context.Event()), megabytes * 3000, Random(1)
    memory = "/dev/shm" if Path("/dev/shm").is_dir() else None
    with (
        tempfile.TemporaryDirectory(dir=memory) as folder,
        meshcache.Node(cluster="bench", runtime_dir=folder, max_bytes=size) as node,
    ):
        arguments = folder, size * 3 // 2, *events
        (resizer := context.Process(target=run_resizer, args=arguments)).start()
        cache = node.cache("c", ttl=None, codec="bytes", reserve=size // 2)
        for first in range(0, count, 1000):
            cache.set_many(dict.fromkeys(range(first, first + 1000), bytes(100)))
        store, longest, began = cache.region.bind().store, 0.0, 0.0
        stored, first = store.stats(1)["entries"], store.headers[0]
        first[Words.RECOUNT_AT] = (
            1  # The next survey finds the cache over its reservation.
        )
        reserved, store.shared.words[RESERVED_BYTES] = size // 2, 64
        recount_ms = longest_ms(lambda _: store.segments[0].survey(monotonic()), [0])
        store.shared.words[RESERVED_BYTES] = reserved
        store.segments[0].survey(monotonic())
        events[0].set()
        while store.shared.max_bytes == size:
            start = monotonic()
            cache.set(rng.randrange(count), bytes(100))
            longest = max(longest, monotonic() - start)
            began = began or (start if store.shared.processes[4] else 0.0)
            sleep(0.001)
        seconds = monotonic() - began
        store.follow_resizes()
        lost = stored - store.stats(1)["entries"]
        events[1].set()
        resizer.join()
    return {
        "seconds": seconds,
        "longest_set_ms": 1000 * longest,
        "lost": lost,
        "recount_ms": recount_ms,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--only", choices=["sizes", "writers", "resize"])
    parser.add_argument("--megabytes", type=int, nargs="+", default=[64, 640, 4000])
    parser.add_argument("--quick", action="store_true", help="only check that it runs")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    calls, rows = 200 if options.quick else 10_000, {}
    if options.only == "resize":
        for megabytes in [8] if options.quick else options.megabytes:
            rows[f"{megabytes} MB"] = measure_resize(megabytes)
    if options.only in {None, "writers"}:
        for segments in [4] if options.quick else [4, 8, 16, 32]:
            rows[f"{segments} segments"] = measure_writers(segments, calls)
    if options.only in {None, "sizes"}:
        for megabytes in [8] if options.quick else options.megabytes:
            rows[f"{megabytes} MB"] = measure_size(megabytes, calls)
    if options.json:
        print(json.dumps(rows, indent=2))
        return
    for name, row in rows.items():
        print(f"{name:12}", *(f"{key} {value:.2f} " for key, value in row.items()))


if __name__ == "__main__":
    main()
