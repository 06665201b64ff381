"""A process of an application on a host of the lab. It does what it is told, by lines.

Each line is JSON: the name of something below, and its arguments. The answer is a line,
too. `load` takes five milliseconds, and each of its runs leaves a line in a file that
all hosts share: so a test knows what was loaded again.
"""

from __future__ import annotations

import json
import mmap
import os
import random
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import meshcache

LOADS = os.open(os.environ["LAB_LOADS"], os.O_WRONLY | os.O_CREAT | os.O_APPEND)
shop = meshcache.Cache("shop", ttl=600)


@shop.memoize
def load(key: int) -> str:
    os.write(LOADS, b"%d\n" % key)
    time.sleep(0.005)
    return f"value {key} " + "x" * 100


class Reader(threading.Thread):
    """Reads keys at random, so many a second, and keeps how long each read took."""

    def __init__(self, read: Callable[[int], object], keys: int, rate: float) -> None:
        super().__init__(daemon=True)
        self.read, self.keys, self.pause = read, keys, 1 / rate
        self.ended = threading.Event()
        self.took: list[float] = []
        self.failed = 0

    def run(self) -> None:
        while not self.ended.wait(self.pause):
            key, began = random.randrange(self.keys), time.perf_counter()
            try:
                self.failed += self.read(key) is None
            except Exception:  # noqa: BLE001 - whatever it is, a test counts it
                self.failed += 1
            self.took.append(time.perf_counter() - began)


class Racer(threading.Thread):
    """Writes rising numbers to its own keys, and reads everyone's, without a pause.

    A file that all hosts map has each key's last confirmed number. No read that starts
    afterwards may return a lower one.
    """

    def __init__(self, path: str, own: list[int]) -> None:
        super().__init__(daemon=True)
        with Path(path).open("r+b") as file:
            self.confirmed = memoryview(mmap.mmap(file.fileno(), 0)).cast("q")
        self.own, self.ended = own, threading.Event()
        self.pairs = self.misses = 0
        self.stale: list[tuple[int, int, int]] = []

    def run(self) -> None:
        seen, number = [0] * len(self.confirmed), 0
        while not self.ended.is_set():
            if self.own:
                key, number = random.choice(self.own), number + 1
                with suppress(meshcache.PeerUnavailable):
                    if number % 10:
                        shop.set(key, number)
                    else:
                        shop.delete(key)
                    self.confirmed[key] = number
            else:
                time.sleep(0.0002)
            for key, last in enumerate(seen):
                least, found = self.confirmed[key], shop.get(key)
                if found is not None and found < least:
                    self.stale.append((key, found, least))
                if least > last and key not in self.own:
                    seen[key] = least
                    self.pairs += 1
                    self.misses += found is None


class Told:
    """What the process can be told to do."""

    reader: Reader
    racer: Racer

    def start(self, peers: int) -> None:
        meshcache.start().wait_ready(peers=peers, timeout=60)

    def nothing(self) -> None:
        """Answer, which shows that all is imported."""

    def step_in(self) -> None:
        meshcache.start()
        for thread in Path("/proc/self/task").iterdir():
            with suppress(ProcessLookupError):  # It has just ended.
                os.sched_setscheduler(
                    int(thread.name), os.SCHED_OTHER, os.sched_param(0)
                )

    def ready(self) -> bool:
        return meshcache.node().settled

    def load_all(self, keys: int) -> None:
        for key in range(keys):
            load(key)

    def set_all(self, keys: int, value: str) -> list[str]:
        return [str(key) for key in shop.set_many(dict.fromkeys(range(keys), value))]

    def delete_all(self, keys: list[int]) -> int:
        return shop.delete_many(keys)

    def get_all(self, keys: int) -> list[str | None]:
        return [shop.get(key) for key in range(keys)]

    def count_all(self, keys: int) -> list[int | None]:
        counts: list[int | None] = [None] * keys
        for key in range(keys):
            with suppress(meshcache.PeerUnavailable):
                counts[key] = shop.incr(key)
        return counts

    def fill(self, keys: int) -> None:
        for at in range(0, keys, 1000):
            shop.set_many(dict.fromkeys(range(at, min(at + 1000, keys)), bytes(100)))

    def read(self, keys: int, rate: float, how: str = "load") -> None:
        self.reader = Reader(load if how == "load" else shop.get, keys, rate)
        self.reader.start()

    def race(self, path: str, own: list[int]) -> None:
        self.racer = Racer(path, own)
        self.racer.start()

    def race_result(self) -> tuple[int, int, list[tuple[int, int, int]]]:
        assert self.racer.is_alive()
        return self.racer.pairs, self.racer.misses, self.racer.stale[:10]

    def times(self) -> list[float]:
        return self.reader.took

    def moved(self) -> int:
        return meshcache.node().stats()["engine"]["partitions_moved"]

    def entries(self) -> int:
        return meshcache.node().stats()["store"]["entries"]

    def end_reading(self) -> dict[str, float]:
        self.reader.ended.set()
        self.reader.join()
        took = sorted(self.reader.took)
        return {
            "reads": len(took),
            "failed": self.reader.failed,
            "p99": took[int(len(took) * 0.99)],
            "worst": took[-1],
        }

    def members(self) -> int:
        return len(meshcache.node().table().members)


def end_in_order(*_: object) -> None:
    """Do what an application server does at SIGTERM: end as a program does."""
    sys.exit(0)


def main() -> None:
    signal.signal(signal.SIGTERM, end_in_order)
    told = Told()
    for line in sys.stdin:
        name, arguments = json.loads(line)
        sys.stdout.write(json.dumps(getattr(told, name)(*arguments)) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
