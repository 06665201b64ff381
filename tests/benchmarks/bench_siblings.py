"""What the processes of one host cost each other: writes, and waiting for a load.

    python tests/benchmarks/bench_siblings.py [--quick] [--json] [--only NAME]

**busy**: one process writes while three siblings compute; beside redis-py.

**tail**: four processes do 2,000 operations a second each, half of them writes, and
compute in between; beside redis-py at the same rate.

**waiters**: one process loads, and a caller in each of eight others waits. The time is
from the end of the loader until a caller has the value.

**idle**: the processor time of eight processes, in each of which 50 threads wait.

**memoized**: a call that the host's store answers, by a `get` from there.

Nothing is pinned. Ratios are of one round, and the median of all rounds is shown.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from random import Random
from statistics import median
from threading import Thread
from time import monotonic, process_time, sleep
from typing import Any
from uuid import uuid4

from fleet import Worker, ask_all, fleet, serve
from rivals import Absent, port_of, redis_process, shared_memory

import meshcache

ROUNDS = 15
KEYS = 10_000
VALUE = bytes(200)
RATE = 2000
LOAD = 0.03
THREADS = 50
CALLS = 20_000

Rows = dict[str, float]


@cache
def redis_at(port: int) -> Any:
    from redis import Redis

    return Redis(port=port)


class Sibling:
    """One process of the host."""

    def __init__(self) -> None:
        self.node = meshcache.Node().__enter__()
        self.cache = self.node.cache("siblings")
        self.loop = asyncio.Runner()

    def __call__(self, do: str, **asked: Any) -> Any:
        return getattr(self, do)(**asked)

    def meet(self, peers: int) -> None:
        self.node.wait_ready(peers=peers, timeout=60)

    def compute(self, until: float) -> None:
        while monotonic() < until:
            pass

    def write(self, port: int, until: float, every: float, reads: float) -> list[float]:
        """Return what each write took: to Redis, if there is a *port*."""
        client, rng, took = redis_at(port) if port else self.cache, Random(), []
        due = monotonic()
        while not took or monotonic() < until:
            self.compute(due := due + every)
            key = f"key:{rng.randrange(KEYS)}"
            if rng.random() < reads:
                client.get(key)
                continue
            began = monotonic()
            client.set(key, VALUE)
            took.append(monotonic() - began)
        return took

    def wait(self, key: str, callers: str) -> float | None:
        """Return how late this caller has the value; None if it has loaded it."""
        loaded = []

        def load(seconds: float = LOAD) -> float:
            loaded.append(key)
            sleep(seconds)
            return monotonic()

        async def aload() -> float:
            await asyncio.sleep(LOAD)
            return load(0)

        async def task() -> tuple[float, float]:
            return await self.cache.aget_or_load(key, aload), monotonic()

        if callers == "threads":
            ended, had = self.cache.get_or_load(key, load), monotonic()
        else:
            ended, had = self.loop.run(task())
        sleep(LOAD / 3)  # Its answer is not to take a processor from the others.
        return None if loaded else had - ended

    def idle(self, seconds: float) -> float:
        """Return the share of a core that it takes, in the second half of a load."""
        ask = partial(self.cache.get_or_load, "long", partial(sleep, 2.2 * seconds))
        threads = [Thread(target=ask) for _ in range(THREADS)]
        for thread in threads:
            thread.start()
        sleep(seconds)
        before = process_time()
        sleep(seconds)
        used = process_time() - before
        for thread in threads:
            thread.join()
        return used / seconds

    def memoized(self) -> Rows:
        far = self.node.cache("far", near_ttl=0)
        far.set(1, 1)

        async def same(key: int) -> int:
            return key

        def calls(read: Callable[[int], Any]) -> float:
            began = monotonic()
            for _ in range(CALLS):
                read(1)
            return monotonic() - began

        async def awaits(read: Callable[[int], Any]) -> float:
            began = monotonic()
            for _ in range(CALLS):
                await read(1)
            return monotonic() - began

        call, run = far.memoize(name="sync")(lambda key: key), self.loop.run
        acall, get = far.memoize(name="async")(same), calls(far.get)
        return {"sync": calls(call) / get, "async": run(awaits(acall)) / get}


@contextmanager
def host(size: int) -> Iterator[Sequence[Worker]]:
    with tempfile.TemporaryDirectory(dir=shared_memory()) as folder:
        environ = {"MESHCACHE_RUNTIME_DIR": folder, "MESHCACHE_CLUSTER": uuid4().hex}
        with fleet(__file__, size, environ) as workers:
            ask_all(workers, do="meet", peers=size - 1)
            yield workers


@contextmanager
def computing(workers: Sequence[Worker], seconds: float) -> Iterator[float]:
    """Keep *workers* busy; yield until when."""
    until = monotonic() + seconds
    for worker in workers:
        worker.tell(do="compute", until=until)
    yield until
    for worker in workers:
        worker.hear()


def milliseconds(times: Iterable[float], share: float) -> float:
    ordered = sorted(times)
    return 1000 * ordered[int(share * (len(ordered) - 1))]


def medians(rounds: list[Rows]) -> Rows:
    return {name: median(each[name] for each in rounds) for name in rounds[0]}


def writes(rounds: int, writers: int, seconds: float, **pace: float) -> Rows:
    """Have some of four processes write while the others compute."""
    found: list[Rows] = []
    with redis_process(pinned=False) as (_, redis), host(4) as workers:

        def times(port: int) -> list[float]:
            with computing(workers[writers:], seconds) as until:
                asked = {"do": "write", "port": port, "until": until, **pace}
                return [t for told in ask_all(workers[:writers], **asked) for t in told]

        for _ in range(rounds):
            ours, theirs = times(0), times(port_of(redis))
            row = {"writes, by redis-py": len(ours) / len(theirs)}
            for name, share in {"p50": 0.5, "p99.9": 0.999}.items():
                row[f"{name}, ms"] = took = milliseconds(ours, share)
                row[f"{name}, by redis-py"] = took / milliseconds(theirs, share)
            found.append(row)
    return medians(found)


def waiters(rounds: int) -> Rows:
    rows = {}
    with host(9) as workers, host(2) as others:
        kinds = {"threads": [], "tasks": [], "tasks beside two busy programs": others}
        for callers, busy in kinds.items():
            loads: list[list[float]] = []
            with computing(busy, rounds) as until:
                while not loads or monotonic() < until:
                    told = ask_all(workers, do="wait", key=uuid4().hex, callers=callers)
                    loads.append([late for late in told if late is not None])
            each = [late for load in loads for late in load]
            rows[f"{callers}, p50, ms"] = milliseconds(each, 0.5)
            rows[f"{callers}, p99, ms"] = milliseconds(each, 0.99)
            rows[f"{callers}, the last, p50, ms"] = milliseconds(map(max, loads), 0.5)
    return rows


def idle(rounds: int) -> Rows:
    with host(8) as workers:
        return {"cores": sum(ask_all(workers, do="idle", seconds=rounds / 4))}


def memoized(rounds: int) -> Rows:
    with host(1) as (worker,):
        return medians([worker.ask(do="memoized") for _ in range(rounds)])


SERIES: dict[str, Callable[[int], Rows]] = {
    "busy": partial(writes, writers=1, seconds=0.2, every=0, reads=0),
    "tail": partial(writes, writers=4, seconds=1.0, every=1 / RATE, reads=0.5),
    "waiters": waiters,
    "idle": idle,
    "memoized": memoized,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--quick", action="store_true", help="one round")
    parser.add_argument("--json", action="store_true")
    parser.add_argument("--only", choices=SERIES)
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    asked = parser.parse_args()
    if asked.worker:
        serve(Sibling)
        return
    results: dict[str, dict[str, Any]] = {}
    for name in [asked.only] if asked.only else SERIES:
        try:
            rows = SERIES[name](1 if asked.quick else ROUNDS)
            results[name] = {what: round(number, 3) for what, number in rows.items()}
        except Absent as error:
            results[name] = {"skipped": str(error)}
        for what, number in () if asked.json else results[name].items():
            print(f"{name:10}{what:52}{number}", flush=True)
    if asked.json:
        print(json.dumps(results))


if __name__ == "__main__":
    main()
