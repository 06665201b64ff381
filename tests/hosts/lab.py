"""Several hosts out of one machine: a network namespace and shared memory for each.

The switch between them is `tests.processes.namespaces`. On each host run processes of
an application (`worker.py`). A host can be cut off, frozen, killed, or ended in order.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Self

from tests.processes.namespaces import Network

__all__ = ["Host", "Lab", "Worker"]

PORT = 7946
IDLE = "chrt", "--idle", "0"
WORKER = Path(__file__).with_name("worker.py")


class Worker:
    """One process of the application."""

    def __init__(self, prefix: tuple[str, ...], settings: dict[str, str]) -> None:
        self.process = subprocess.Popen(
            [*prefix, sys.executable, str(WORKER)],
            env={k: v for k, v in os.environ.items() if "MESHCACHE" not in k}
            | settings,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def tell(self, name: str, *arguments: object) -> None:
        """Have it begin something."""
        assert self.process.stdin
        self.process.stdin.write(json.dumps([name, arguments]) + "\n")
        self.process.stdin.flush()

    def hear(self) -> Any:
        """Return what came of it."""
        assert self.process.stdout
        line = self.process.stdout.readline()
        if not line:
            raise EOFError(f"the worker ended: {self.process.wait()}")
        return json.loads(line)

    def do(self, name: str, *arguments: object) -> Any:
        """Have it do something, and return what came of it."""
        self.tell(name, *arguments)
        return self.hear()


class Host:
    """One host of the lab, by its number, from 1.

    One that starts *aside* gets only the processor time that nobody else wants, until
    its nodes run: a real one would import its modules on processors of its own.
    """

    def __init__(
        self, lab: Lab, number: int, workers: int, *, aside: bool = False
    ) -> None:
        self.number = number
        settings = lab.prepare_host(number)
        prefix = (*(IDLE if aside else ()), *lab.network.prefix(number))
        self.workers = [Worker(prefix, settings) for _ in range(workers)]
        if aside:
            for worker in self.workers:
                worker.tell("step_in")
            for worker in self.workers:
                worker.hear()

    def signal(self, number: int) -> None:
        """Send all its processes a signal."""
        for worker in self.workers:
            worker.process.send_signal(number)

    def end(self) -> None:
        """Have all its processes end in order, and wait for that."""
        self._end(signal.SIGTERM)

    def kill(self) -> None:
        """Kill them."""
        self._end(signal.SIGKILL)

    def _end(self, number: int) -> None:
        self.signal(number)
        for worker in self.workers:
            with worker.process:
                worker.process.wait(30)


class Lab:
    """Up to *count* hosts on one switch. Use it as a context manager."""

    def __init__(self, folder: Path, count: int) -> None:
        self.folder = folder
        self.network = Network(count)
        seeds = ",".join(
            f"{self.network.address(number)}:{PORT}" for number in range(1, count + 1)
        )
        self._loads = folder / "loads"
        self.settings = {
            "MESHCACHE_CLUSTER": "lab",
            "MESHCACHE_SECRET": "a secret of the laboratory",
            "MESHCACHE_SEEDS": seeds,
            "MESHCACHE_SEED_INTERVAL": "1s",
            "MESHCACHE_MAX_BYTES": "8MB",
            "LAB_LOADS": str(self._loads),
        }
        self.hosts: dict[int, Host] = {}

    def prepare_host(self, number: int) -> dict[str, str]:
        """Create the folder of a host's store, and return its variables."""
        memory = self.folder / f"host-{number}"
        memory.mkdir(mode=0o700, exist_ok=True)
        return self.settings | {
            "MESHCACHE_BIND": f"{self.network.address(number)}:{PORT}",
            "MESHCACHE_DATA_PORT": str(PORT + 1),
            "MESHCACHE_ARENA_DIR": str(memory),
            "MESHCACHE_RUNTIME_DIR": str(memory),
        }

    def start(self, *numbers: int, workers: int = 1, aside: bool = False) -> None:
        """Start hosts, and wait until all that run agree with them."""
        for number in numbers:
            self.hosts[number] = Host(self, number, workers, aside=aside)
        new = [worker for number in numbers for worker in self.hosts[number].workers]
        for worker in new:
            worker.tell("start", len(self.workers) - 1)
        for worker in new:
            worker.hear()

    @property
    def workers(self) -> list[Worker]:
        """All processes on all hosts."""
        return [worker for host in self.hosts.values() for worker in host.workers]

    def all(self, name: str, *arguments: object) -> list[Any]:
        """Have all processes do something at the same time."""
        for worker in self.workers:
            worker.tell(name, *arguments)
        return [worker.hear() for worker in self.workers]

    def end(self, number: int) -> None:
        """Have a host end in order."""
        self.hosts.pop(number).end()

    def cut(self, numbers: Iterable[int]) -> None:
        """Put hosts on a switch of their own."""
        self.network.plug(numbers, "there")

    def heal(self) -> None:
        """Have all hosts on one switch."""
        self.network.plug(self.hosts)

    def loads(self) -> Counter[int]:
        """Return how often each key was loaded so far."""
        text = self._loads.read_text() if self._loads.exists() else ""
        return Counter(map(int, text.split()))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for host in self.hosts.values():
            host.signal(signal.SIGCONT)
            host.kill()
        self.network.close()
