"""What the benchmarks share that run the shop of `tests/hosts` on several hosts."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any, NamedTuple

from tests.benchmarks.rivals import shared_memory
from tests.hosts.lab import Lab

ROOT = Path(__file__).resolve().parents[2]
WORKERS = 2
PATIENCE = 90.0


class Reply(NamedTuple):
    """The seconds that a request took, and its JSON; None unless the status was 200."""

    seconds: float
    body: Any


class Site:
    """The shop on every host of a lab. *stack* ends its processes."""

    def __init__(self, stack: ExitStack, hosts: int, cache: str, logs: Path | None):
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir=shared_memory()))
        self.lab = stack.enter_context(Lab(Path(folder), hosts))
        self.hosts = range(1, hosts + 1)
        self._stack = stack
        self._cache = cache
        self._logs = logs or self.lab.folder
        self._logs.mkdir(parents=True, exist_ok=True)
        self._environment = {
            "PATH": os.environ["PATH"],
            "HOME": folder,
            "PYTHONPATH": str(ROOT),
            "SHOP_DATABASE": f"{folder}/shop.sqlite3",
            "SHOP_SESSIONS": "cache",
        }

    def get_socket(self, host: int) -> str:
        return f"{self.lab.folder}/{host}.socket"

    def _get_prefix(self, host: int) -> tuple[str, ...]:
        return self.lab.network.prefix(host)

    def _spawn(self, host: int, *command: str, **variables: str) -> int:
        return self._start_process(host, [*self._get_prefix(host), *command], variables)

    def _start_process(
        self, host: int, command: list[str], variables: dict[str, str]
    ) -> int:
        with (self._logs / f"host-{host}.log").open("a") as log:
            process = subprocess.Popen(
                command,
                env=self._environment | variables,
                cwd=self.lab.folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self._stack.enter_context(process)
        self._stack.callback(kill_group, process.pid)
        return process.pid

    def _prepare_node(self, host: int) -> dict[str, str]:
        """Return the variables that configure meshcache on a host."""
        variables = self.lab.prepare_host(host)
        del variables["MESHCACHE_SEED_INTERVAL"], variables["MESHCACHE_MAX_BYTES"]
        if self._cache == "plain":
            variables["MESHCACHE_REPLICAS"] = "0"
        return variables

    async def _is_settled(self, host: int) -> bool:
        status = (await self.request(host, "status")).body
        states = ["ALIVE"] * WORKERS * len(self.hosts)
        return bool(status and status["settled"] and status["states"] == states)

    async def request(self, host: int, path: str, session: str = "") -> Reply:
        """Request a page, over a socket that no fault affects."""
        began, body = time.monotonic(), None
        head = f"GET /{path} HTTP/1.0\r\nHost: shop\r\nCookie: sessionid={session}"
        with suppress(OSError):  # A timeout too.
            async with asyncio.timeout(PATIENCE):
                socket = self.get_socket(host)
                reader, writer = await asyncio.open_unix_connection(socket)
                with closing(writer):
                    writer.write(f"{head}\r\n\r\n".encode())
                    response = await reader.read()
            if response.split(maxsplit=2)[1:2] == [b"200"]:
                body = json.loads(response.partition(b"\r\n\r\n")[2])
        return Reply(time.monotonic() - began, body)


def kill_group(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


async def wait_until(holds: Callable[[], Awaitable[object]], what: str) -> None:
    end = time.monotonic() + PATIENCE
    while not await holds():
        if time.monotonic() > end:
            raise TimeoutError(f"waited {PATIENCE:g} s for {what}; see --logs")
        await asyncio.sleep(0.25)


def parse_positive(kind: type) -> Callable[[str], float]:
    def positive_number(text: str) -> float:
        if not (number := kind(text)) > 0:
            raise ValueError(text)
        return number

    return positive_number


def create_parser(description: str) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--quick", action="store_true", help="only check that it runs")
    add("--json", action="store_true")
    add("--logs", type=Path, help="a folder in which to keep the hosts' logs")
    return parser


def print_row(columns: dict[str, str], row: dict[str, Any]) -> None:
    """Print a row of the table whose titles are the values of *columns*."""
    for name, title in columns.items():
        print(str(row.get(name, "")).rjust(max(len(title), 7) + 2), end="")
    print(flush=True)
