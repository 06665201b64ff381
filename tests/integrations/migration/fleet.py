"""A Redis server, and hosts on loopback whose processes run `worker.py`."""

from __future__ import annotations

import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

from tests.benchmarks.rivals import shared_memory
from tests.conftest import find_free_port, wait_until
from tests.integrations.conftest import is_listening

ROOT = Path(__file__).parents[3]


class RedisServer:
    """A server that starts again with what it had at its last SAVE, or empty."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self.port, self._folder = find_free_port(), folder
        self.url = f"redis://127.0.0.1:{self.port}"
        self.start()
        stack.callback(self.kill)

    def start(self) -> None:
        options = ["--bind", "127.0.0.1", "--port", str(self.port), "--save", ""]
        self._process = subprocess.Popen(
            ["redis-server", *options], cwd=self._folder, stdout=subprocess.DEVNULL
        )
        wait_until(lambda: is_listening(self.port))

    @contextmanager
    def pause(self):
        self._process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()


class Worker(subprocess.Popen):
    def __call__(self, *request):
        print(json.dumps(request), file=self.stdin, flush=True)
        return json.loads(self.stdout.readline())

    def stop(self) -> None:
        self.stdin.close()
        assert 0 == self.wait(60)


class Fleet:
    """*stack* ends the processes, and *settings* are those of each node."""

    def __init__(self, stack: ExitStack, **settings: object) -> None:
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir=shared_memory()))
        self.folder, self._stack = Path(folder), stack
        self.redis = RedisServer(stack, self.folder)
        self._addresses = [f"127.0.0.1:{find_free_port()}" for _ in range(3)]
        self._settings = {
            "cluster": "switch",
            "secret": secrets.token_hex(24),
            "seeds": ",".join(self._addresses),
            "replicas": 1,
            "linger": "10m",
        } | settings
        self._homes = [*"012"]
        self.log = self.folder / "log"
        (self.folder / "versions").write_bytes(bytes(4096))

    def start(self, host: int, module=f"{__package__}.worker", **more) -> Worker:
        (home := self.folder / self._homes[host]).mkdir(0o700, exist_ok=True)
        own = {"runtime_dir": home, "arena_dir": home, "bind": self._addresses[host]}
        variables = {
            f"MESHCACHE_{name.upper()}": str(value)
            for name, value in (self._settings | own | more).items()
        }
        variables |= {"SITE_FOLDER": str(self.folder), "SITE_REDIS": self.redis.url}
        with self.log.open("a") as log:
            worker = Worker(
                [sys.executable, "-m", *module.split()],
                cwd=ROOT,
                env=os.environ | variables,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        self._stack.enter_context(worker)
        self._stack.callback(worker.kill)
        return worker

    def replace_host(self, host: int) -> None:
        """Give the host's next processes an empty store, as a new container has."""
        self._homes[host] += "+"

    def read_notes(self, kind: str) -> list:
        lines = (self.folder / "journal").read_text().split("\n")[:-1]
        return [json.loads(line)[1] for line in lines if line.startswith(f'["{kind}"')]

    def wait_for_orders(self, count: int) -> None:
        """Let the visitors count so many more orders."""
        journal = self.folder / "journal"
        goal = journal.read_text().count('"count"') + count
        wait_until(lambda: journal.read_text().count('"count"') >= goal, 60)


def connect(workers: list[Worker], hosts: int = 3) -> None:
    """Start the nodes of *workers*, and wait until they have settled."""
    for worker in workers:
        print(json.dumps(["wait_for_hosts", hosts]), file=worker.stdin, flush=True)
    if not all(worker.stdout.readline() for worker in workers):
        raise TimeoutError("the hosts did not settle")
