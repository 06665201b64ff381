"""Eight processes of one host, with 50 callers each, ask for the same 200 cold keys.

The processes run this file. Each load leaves its key and its pid in a journal.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

import meshcache

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(120)]

PROCESSES, CALLERS, KEYS = 8, 50, 200
LOAD = 0.2

# These differ between the processes, which must still share their results.
process_state: dict[str, int] = {}  # meshcache: ignore


def work(folder: Path, callers: str, fatal: int) -> None:
    """Ask for all keys, from a line on stdin on; die within the load of *fatal*."""
    meshcache.start(cluster="crowd", runtime_dir=folder, arena_dir=folder)
    cache = meshcache.Cache("crowd")
    journal = os.open(folder / "loads", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    process_state.update(journal=journal, fatal=fatal)
    orders = [random.Random(n).sample(range(KEYS), KEYS) for n in range(CALLERS)]

    def begin(key: int) -> None:
        os.write(process_state["journal"], b"%d %d\n" % (key, os.getpid()))

    def end(key: int) -> int:
        if key == process_state["fatal"]:
            os.kill(os.getpid(), signal.SIGKILL)
        return -key

    @cache.memoize(name="threads")
    def load(key: int) -> int:
        begin(key)
        time.sleep(LOAD)
        return end(key)

    @cache.memoize(name="tasks")
    async def aload(key: int) -> int:
        begin(key)
        await asyncio.sleep(LOAD)
        return end(key)

    async def task(keys: list[int]) -> list[int]:
        return [-await aload(key) for key in keys]

    async def tasks() -> list[list[int]]:
        return await asyncio.gather(*map(task, orders))

    print(flush=True)
    sys.stdin.readline()
    if callers == "tasks":
        assert orders == asyncio.run(tasks())
        return
    with ThreadPoolExecutor(CALLERS) as pool:
        assert orders == list(pool.map(lambda keys: [-load(k) for k in keys], orders))


@pytest.fixture(params=["threads", pytest.param("tasks", marks=pytest.mark.release)])
def start(request, tmp_path):
    """Return what starts processes together, one for each key that is to be fatal."""
    with ExitStack() as stack:

        def started(fatal):
            line = [sys.executable, __file__, tmp_path, request.param]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            environ = os.environ | {"MESHCACHE_LINGER": "60s"}
            new = [
                subprocess.Popen([*line, str(k)], env=environ, **pipes) for k in fatal
            ]
            for process in new:
                stack.callback(stack.enter_context(process).kill)
            for process in new:
                process.stdout.readline()
            for process in new:
                process.stdin.close()
            return new

        yield started


def loaders(folder):
    """Return the pids that began to load each key, in order."""
    found = defaultdict(list)
    for line in (folder / "loads").read_text().splitlines():
        key, pid = map(int, line.split())
        found[key].append(pid)
    return found


def test_each_key_is_loaded_once_and_not_again_after_a_restart(start, tmp_path):
    for size in (PROCESSES, 2):
        assert {0} == {process.wait(60) for process in start([-1] * size)}
        assert {1: KEYS} == Counter(map(len, loaders(tmp_path).values()))


@pytest.mark.release
def test_only_the_load_of_a_killed_process_is_repeated(start, tmp_path):
    # The lease of that key goes from one to the next, and each dies with it.
    first = start([7] * PROCESSES)
    while all(process.poll() is None for process in first):
        time.sleep(0.01)

    assert {0} == {process.wait(60) for process in start([-1] * 4)}
    assert {process.wait(60) for process in first} <= {0, -signal.SIGKILL}

    killed = {process.pid for process in first if process.returncode}
    found = loaders(tmp_path)
    assert len(found[7]) == len(killed) + 1 > 1
    assert killed == {pid for pids in found.values() for pid in pids[:-1]}


if __name__ == "__main__":
    work(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]))
