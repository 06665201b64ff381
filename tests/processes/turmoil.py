"""Processes that write, load, invalidate and read, while some are killed or stopped.

    python tests/processes/turmoil.py --kills 500
    python tests/processes/turmoil.py --stops 200 --seconds 1

Each key has one writer, who counts. In a memory that all share he notes what he is
about to write, and what has been confirmed. Whoever reads a key may find nothing, but
no number below what was confirmed before he asked, and none above what was tried.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from mmap import mmap
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

KEYS: Final = 400
WORKERS: Final = 4
WORDS: Final = 8
"""Of each worker: what follows, of which some are in nanoseconds."""

DONE, FAULTS, SLOWEST_GET, SLOWEST_WRITE, SLOW_WRITES, STOPPED = range(6)
SLOW_NS: Final = 300_000_000
ARRIVES_NS: Final = 50_000_000
"""In which a signal has reached every thread."""


def open_truth(path: Path) -> memoryview:
    """Return the memory that all share: two numbers a key, and the workers' own."""
    size = 8 * (2 * KEYS + WORDS * WORKERS)
    with path.open("a+b") as file:
        file.truncate(size)
        return memoryview(mmap(file.fileno(), size)).cast("Q")


class Worker:
    """One process: it writes its own keys and reads all."""

    def __init__(self, number: int, folder: Path) -> None:
        import meshcache  # the launcher needs none

        self.number = number
        self.truth = open_truth(folder / "truth")
        self.own = 2 * KEYS + WORDS * number
        self.cache = meshcache.Cache("turmoil", ttl=60)
        meshcache.start(
            cluster="turmoil",
            runtime_dir=folder,
            arena_dir=folder,
            max_bytes=random.choice(["3MB", "4MB"]),  # So its size changes as well.
            near_entries=50,
        )
        self.rng = random.Random(time.time_ns())
        self.say = folder / "faults"

    def check(self, key: int, at_least: int, found: Any) -> None:
        most = self.truth[2 * key]
        if found is None or at_least <= found[0] <= most:
            return
        self.truth[self.own + FAULTS] += 1
        with self.say.open("a") as file:
            text = f"{self.number}: {key}: {found[0]}, not {at_least} to {most}\n"
            file.write(text)

    def measured(self, what: int, act: Any) -> Any:
        began = time.monotonic_ns()
        try:
            return act()
        finally:
            took = time.monotonic_ns() - began
            if self.truth[self.own + STOPPED] + ARRIVES_NS > began:
                took = 0  # It stood still itself.
            self.truth[self.own + what] = max(self.truth[self.own + what], took)
            if what == SLOWEST_WRITE and took > SLOW_NS:
                self.truth[self.own + SLOW_WRITES] += 1

    def write(self, key: int) -> None:
        number = self.truth[2 * key] + 1
        self.truth[2 * key] = number
        value = [number, "x" * self.rng.choice([10, 100, 1000])]
        acts = (
            lambda: self.cache.set(key, value),
            lambda: self.cache.set(key, value, tags=f"t{key % 7}"),
            lambda: self.cache.delete(key),
            lambda: self.cache.set_many({key: value}),
        )
        self.measured(SLOWEST_WRITE, self.rng.choice(acts))
        self.truth[2 * key + 1] = number

    def read(self, key: int) -> None:
        at_least = self.truth[2 * key + 1]
        found = self.measured(SLOWEST_GET, lambda: self.cache.get(key))
        self.check(key, at_least, found)

    def load(self, key: int) -> None:
        at_least = self.truth[2 * key + 1]
        load = partial(
            self.cache.get_or_load, key, lambda: [self.truth[2 * key], "loaded"]
        )
        found = self.measured(SLOWEST_WRITE, load)
        self.check(key, at_least, found)

    def invalidate(self, _key: int) -> None:
        """Forget a seventh of all, of whoever it is."""
        self.cache.invalidate_tags(f"t{self.rng.randrange(7)}")

    def run(self) -> None:
        acts = [self.read] * 60 + [self.load] * 10 + [self.write] * 29
        acts.append(self.invalidate)
        while os.getppid() != 1:
            key = self.rng.randrange(KEYS)
            act = self.rng.choice(acts)
            act(key - key % WORKERS + self.number if act == self.write else key)
            self.truth[self.own + DONE] += 1


def spawn(number: int, folder: Path) -> subprocess.Popen[bytes]:
    line = [sys.executable, __file__, "--worker", str(number), str(folder)]
    return subprocess.Popen(line, env=os.environ | {"PYTHONPATH": ":".join(sys.path)})


def resize(folder: Path, times: int) -> None:
    """Live in the store, and want it larger and smaller so many times."""
    from meshcache.host.resize import resize_if_needed
    from meshcache.host.stores import open_store

    path = next(folder.rglob("turmoil.*")).with_name("turmoil")
    place = open_store(path, 5_000_000)
    row = 4 * (place.store.me & 0xFFFF)
    for number in range(times):
        place.store.shared.processes[row + 1] = 5_000_000 + number % 3 * 2_000_000
        resize_if_needed(place)
        time.sleep(0.02)
    place.leave()


def turmoil(
    kills: int = 0,
    stops: int = 0,
    sizes: int = 0,
    meanwhile: int = 1000,
    seconds: float = 0.0,
) -> dict[str, Any]:
    """Kill or stop a process at so many random moments; return what came of it.

    Who was stopped stands still until each other has done so much *meanwhile*, and so
    many *seconds* more. Or give the store so many other *sizes*.
    """
    rng = random.Random()
    with TemporaryDirectory() as place:
        folder = Path(place)
        truth = open_truth(folder / "truth")
        workers = [spawn(number, folder) for number in range(WORKERS)]
        await_progress(truth, workers)
        try:
            for _ in range(kills):
                time.sleep(rng.uniform(0, 0.1))
                number = rng.randrange(WORKERS)
                workers[number].kill()
                workers[number].wait(10)
                workers[number] = spawn(number, folder)
            for _ in range(stops):
                time.sleep(rng.uniform(0, 0.1))
                number = rng.randrange(WORKERS)
                truth[2 * KEYS + WORDS * number + STOPPED] = time.monotonic_ns()
                workers[number].send_signal(signal.SIGSTOP)
                others = [worker for worker in range(WORKERS) if worker != number]
                await_progress(truth, workers, others, meanwhile)
                time.sleep(seconds)
                workers[number].send_signal(signal.SIGCONT)
            if sizes:
                resize(folder, sizes)
            await_progress(truth, workers)
            store = look(folder)
        finally:
            for worker in workers:
                worker.kill()
                worker.wait(10)
        told = [
            truth[2 * KEYS + WORDS * w : 2 * KEYS + WORDS * (w + 1)].tolist()
            for w in range(WORKERS)
        ]
        faults = folder / "faults"
        return {
            "kills": kills,
            "stops": stops,
            "sizes": sizes,
            "operations": sum(each[DONE] for each in told),
            "faults": sum(each[FAULTS] for each in told),
            "first faults": faults.read_text().splitlines()[:5]
            if faults.exists()
            else [],
            "segments emptied": store["resets"],
            "slowest get ms": max(each[SLOWEST_GET] for each in told) / 1e6,
            "slowest write or load ms": max(each[SLOWEST_WRITE] for each in told) / 1e6,
            "those over 0.3 s": sum(each[SLOW_WRITES] for each in told),
        }


def look(folder: Path) -> dict[str, int]:
    """Return the counters of the store, as one more process sees them."""
    program = (
        "import json, meshcache\n"
        f"place = {{'runtime_dir': {str(folder)!r}, 'arena_dir': {str(folder)!r}}}\n"
        "node = meshcache.start(cluster='turmoil', **place)\n"
        "print(json.dumps(node.stats()['store']))\n"
    )
    line = [sys.executable, "-c", program]
    environ = os.environ | {"PYTHONPATH": ":".join(sys.path)}
    done = subprocess.run(
        line, env=environ, capture_output=True, check=True, timeout=30
    )
    found: dict[str, int] = json.loads(done.stdout)
    return found


def await_progress(
    truth: memoryview,
    workers: list[subprocess.Popen[bytes]],
    which: Iterable[int] = range(WORKERS),
    more: int = 1,
) -> None:
    """Wait until each of some processes has done so much more, so none is stuck."""
    places = [2 * KEYS + WORDS * number + DONE for number in which]
    goals = [truth[place] + more for place in places]
    end = time.monotonic() + 20
    while not all(truth[at] >= goal for at, goal in zip(places, goals, strict=True)):
        assert time.monotonic() < end, "a process does nothing any more"
        assert all(worker.poll() is None for worker in workers), "a process has ended"
        time.sleep(0.02)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--worker", nargs=2)
    parser.add_argument("--kills", type=int, default=0)
    parser.add_argument("--stops", type=int, default=0)
    parser.add_argument("--sizes", type=int, default=0)
    parser.add_argument("--seconds", type=float, default=0.0, help="of each stop")
    options = parser.parse_args()
    if options.worker:
        with suppress(KeyboardInterrupt):
            Worker(int(options.worker[0]), Path(options.worker[1])).run()
    else:
        counts = options.kills, options.stops, options.sizes
        print(json.dumps(turmoil(*counts, seconds=options.seconds), indent=2))
