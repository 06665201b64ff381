"""An application process for `bench_replication.py`; its commands are JSON lines."""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any

import meshcache

BATCH = 250
CHURN_KEYS = 2000


def batches(keys: int) -> Iterator[range]:
    return (range(at, min(at + BATCH, keys)) for at in range(0, keys, BATCH))


class Loop(threading.Thread):
    """Calls a function every millisecond; counts its results and times it."""

    def __init__(self, step: Callable[[], str]) -> None:
        super().__init__(daemon=True)
        self.step, self.stopped = step, threading.Event()
        self.results, self.seconds = Counter[str](), [0.0]
        self.start()

    def run(self) -> None:
        while not self.stopped.wait(0.001):
            started = time.perf_counter()
            try:
                self.results[self.step()] += 1
            except Exception as error:  # noqa: BLE001 - reported by name
                self.results[type(error).__name__] += 1
            self.seconds.append(time.perf_counter() - started)

    def finish(self) -> dict[str, float]:
        self.stopped.set()
        self.join()
        p99 = sorted(self.seconds)[len(self.seconds) * 99 // 100]
        return {**self.results, "p99_ms": round(p99 * 1000, 2)}


class Commands:
    def __init__(self) -> None:
        self.cache = meshcache.Cache("data", ttl=None, near_ttl=0)
        self.loops: dict[str, Loop] = {}
        self.expected: dict[int, bytes | None] = {}

    def start(self, peers: int) -> None:
        meshcache.start().wait_ready(peers=peers, timeout=120)

    def is_settled(self) -> bool:
        return meshcache.node().settled

    def stats(self) -> dict[str, Any]:
        return meshcache.node().stats()["engine"] | {"cpu": time.process_time()}

    def fill(self, keys: int, size: int) -> None:
        for batch in batches(keys):
            self.cache.set_many(dict.fromkeys(batch, os.urandom(size)))

    def count(self, keys: int) -> int:
        return sum(len(self.cache.get_many(batch)) for batch in batches(keys))

    def drain(self) -> int:
        return meshcache.node().drain(120)

    def begin_reads(self, keys: int) -> None:
        get = self.cache.get
        self.loops["reads"] = Loop(
            lambda: "hit" if get(random.randrange(keys)) else "miss"
        )

    def begin_writes(self) -> None:
        self.loops["writes"] = Loop(self._write)

    def _write(self) -> str:
        """Check that a key still has its last write; then set, delete or expire it."""
        key, value = -1 - random.randrange(CHURN_KEYS), os.urandom(1000)
        found = self.cache.get(key)
        expected = self.expected.pop(key, found)
        action = random.choice(["set", "delete", "expire"])
        if action == "set":
            self.cache.set(key, value)
            self.expected[key] = value
        elif action == "delete":
            self.cache.delete(key)
            self.expected[key] = None
        else:
            self.cache.set(key, value, ttl=0.5)
        return "right" if found == expected else "stale" if found else "lost"

    def finish_loops(self) -> dict[str, Any]:
        return {name: loop.finish() for name, loop in self.loops.items()}

    def sustain(self, keys: int, size: int, seconds: float) -> dict[str, float]:
        """Call `set_many` without a pause, and sample the lag of the backups."""
        started, written, samples = time.monotonic(), 0, []
        while (elapsed := time.monotonic() - started) < seconds:
            batch = random.sample(range(keys), 100)
            self.cache.set_many(dict.fromkeys(batch, os.urandom(size)))
            written += len(batch)
            if elapsed > len(samples) / 10:
                samples.append(self.stats())
        names = "backup_lag_bytes", "backup_lag_ms", "backups_restarted"
        worst = {name: max(sample[name] for sample in samples) for name in names}
        return {"writes_per_second": round(written / elapsed), **worst}


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    commands = Commands()
    for line in sys.stdin:
        name, arguments = json.loads(line)
        print(json.dumps(getattr(commands, name)(*arguments)), flush=True)
