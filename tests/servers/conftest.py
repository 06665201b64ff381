"""Real servers, each started as its own documentation says, and the shop's visitors.

A `Server` runs the shop of `shop/` in processes of its own. `Visitors` come over HTTP,
or by Celery's tasks, and know what they may expect to see.
"""

from __future__ import annotations

import http.client
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from meshcache import Node
from tests.servers.two_hosts import SECRET

SHOP = Path(__file__).parent / "shop"
USERS = 40
CLIENTS = 8
WRITES = 0.1
PATIENCE = 60.0
"""Seconds without any progress after which a test gives up."""


class Server:
    """One server with all its processes, in a session of their own."""

    def __init__(self, command: list[str], environ: dict[str, str], at: Path) -> None:
        self._log = (at / "server.log").open("ab")
        places = f"{Path(sys.executable).parent}{os.pathsep}{environ['PATH']}"
        program = shutil.which(command[0], path=places)
        if program is None:
            pytest.skip(f"there is no {command[0]}")
        self.process = subprocess.Popen(
            [program, *command[1:]],
            cwd=at,
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=self._log,
            stderr=self._log,
            start_new_session=True,
        )
        self.pid = self.process.pid

    def processes(self) -> list[int]:
        """Return all of its processes that live, whoever started them."""
        living = []
        for stat in Path("/proc").glob("[0-9]*/stat"):
            with suppress(OSError):
                # State, parent, group and session follow the name, which has brackets.
                state, _, _, session = stat.read_text().rpartition(")")[2].split()[:4]
                if int(session) == self.pid and state != "Z":
                    living.append(int(stat.parent.name))
        return living

    def descriptors(self) -> int:
        """Return how many the process has that outlives all workers.

        Its pipes lead to those, and do not count: there are fewer while one is missing.
        """
        found = []
        for file in Path(f"/proc/{self.pid}/fd").iterdir():
            with suppress(FileNotFoundError):  # It was closed meanwhile.
                found.append(str(file.readlink()))
        return sum(not name.startswith("pipe:") for name in found)

    def signal(self, number: int) -> None:
        self.process.send_signal(number)

    def stop(self) -> list[int]:
        """End it as service managers do; return the processes that it left."""
        self.signal(signal.SIGTERM)
        self.process.wait(PATIENCE)
        self._log.close()
        end = time.monotonic() + 5
        while (left := self.processes()) and time.monotonic() < end:
            time.sleep(0.02)
        return left

    def kill(self) -> None:
        """Leave nothing, whatever the test has come to."""
        for pid in self.processes():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.process.wait(10)
        self._log.close()


class Web:
    """The shop over HTTP. A connection for each request, as behind most proxies."""

    def __init__(self, port: int) -> None:
        self._port = port

    def _ask(self, method: str, user: int, body: Any = None) -> bytes:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=30)
        headers = {"Connection": "close", "Content-Type": "application/json"}
        try:
            connection.request(method, f"/users/{user}", json.dumps(body), headers)
            answer = connection.getresponse()
            text = answer.read()
        finally:
            connection.close()
        assert answer.status in {200, 204}, (answer.status, text[:500])
        return text

    def show(self, user: int) -> dict[str, int]:
        found: dict[str, int] = json.loads(self._ask("GET", user))
        return found

    def change(self, user: int, name: int) -> None:
        self._ask("POST", user, {"name": name})


class Tasks:
    """The shop by Celery's tasks."""

    def __init__(self, celery: Any, redis: str) -> None:
        # One for each client: a connection to results is for one thread.
        self._app = celery.Celery("visitor", broker=redis, backend=redis)

    def _ask(self, task: str, *args: Any) -> Any:
        result = self._app.send_task(f"tasks.{task}", args)
        return result.get(timeout=PATIENCE, interval=0.005)

    def show(self, user: int) -> dict[str, int]:
        found: dict[str, int] = self._ask("show", user)
        return found

    def change(self, user: int, name: int) -> None:
        self._ask("change", user, {"name": name})


class Visitors:
    """Eight clients who read all users; one in ten of their requests is a write.

    Each user is renamed by one client alone, who looks at once whether it shows. So it
    is known how often a user has to be loaded: once, and once more for each new name.

    Attributes:
        errors: what went wrong.
        refused: requests that a server dropped unanswered when it was reloaded, and
            that were made again.
        writes: new names.
        by: the processes that gave the last answers.
    """

    def __init__(self, connect: Callable[[], Any], seed: int) -> None:
        self._connect = connect
        self._seed = seed
        self._names = [0] * USERS
        self._leave = threading.Event()
        self.errors: list[str] = []
        self.refused = self.writes = self.answers = 0
        self.by: deque[int] = deque(maxlen=5 * CLIENTS)

    def _try(self, request: Callable[[], Any]) -> Any:
        end = time.monotonic() + PATIENCE
        while True:
            try:
                return request()
            except (OSError, http.client.HTTPException):
                if time.monotonic() > end:
                    raise
                self.refused += 1
                time.sleep(0.05)

    def _see(self, shop: Any, user: int) -> None:
        least = self._names[user]
        seen = self._try(lambda: shop.show(user))
        self.answers += 1
        self.by.append(seen["by"])
        assert seen["name"] >= least, f"user {user} was {least}, and is {seen}"

    def _rename(self, shop: Any, user: int) -> None:
        name = self._names[user] + 1
        self._try(lambda: shop.change(user, name))
        self._names[user] = name
        self.writes += 1
        self._see(shop, user)

    def _all_users(self, shop: Any, number: int) -> None:
        users = list(range(USERS))
        random.Random(f"{self._seed}-{number}").shuffle(users)
        for user in users:
            self._see(shop, user)

    def _browse(self, shop: Any, number: int) -> None:
        rng = random.Random(f"{self._seed}-{number}")
        while not self._leave.is_set():
            if rng.random() < WRITES:
                self._rename(shop, rng.randrange(number, USERS, CLIENTS))
            else:
                self._see(shop, rng.randrange(USERS))

    def _visit(self, number: int, what: Callable[[Any, int], None]) -> None:
        try:
            what(self._connect(), number)
        except Exception as error:  # noqa: BLE001 - whatever it is, the test tells it
            self.errors.append(f"{type(error).__name__}: {error}")

    @contextmanager
    def _at(
        self, what: Callable[[Any, int], None], clients: int = CLIENTS
    ) -> Iterator[None]:
        threads = [
            threading.Thread(target=self._visit, args=(number, what))
            for number in range(clients)
        ]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            for thread in threads:
                thread.join()

    def see_all(self, clients: int = CLIENTS) -> None:
        """Have so many clients look at all users at once."""
        with self._at(self._all_users, clients):
            pass

    @contextmanager
    def browsing(self) -> Iterator[None]:
        """Have them read and write for as long as the body takes."""
        self._leave.clear()
        with self._at(self._browse):
            try:
                yield
            finally:
                self._leave.set()

    def until(self, holds: Callable[[], object]) -> None:
        """Wait for something that comes as long as requests are answered."""
        seen, since = -1, time.monotonic()
        while not holds() and not self.errors:
            if self.answers != seen:
                seen, since = self.answers, time.monotonic()
            assert time.monotonic() < since + PATIENCE, "no request is answered"
            time.sleep(0.02)

    def serve(self, more: int, seconds: float) -> None:
        """Wait until so many more requests were answered, for so long at least."""
        goal, end = self.answers + more, time.monotonic() + seconds
        self.until(lambda: self.answers >= goal and time.monotonic() >= end)


class Shop:
    """The database, the place where its nodes meet, and the servers of one test.

    The port is for a server of the test's choice.
    """

    def __init__(self, at: Path, cluster: str, port: int) -> None:
        self.at = at
        self.port = port
        self.place = at / "run"
        self.place.mkdir(0o700)
        shutil.copytree(SHOP, at, dirs_exist_ok=True)
        self.environ = {
            **os.environ,
            "SHOP": str(at),
            "MESHCACHE_CLUSTER": cluster,
            "MESHCACHE_RUNTIME_DIR": str(self.place),
            "PYTHONPATH": os.pathsep.join([str(at), *sys.path]),
        }
        self._servers: list[Server] = []

    def start(self, command: list[str], **environ: str) -> Server:
        self._servers.append(Server(command, self.environ | environ, self.at))
        return self._servers[-1]

    def count(self, what: str) -> int:
        """Return how many loads, or saves, the database has seen."""
        log = self.at / what
        return len(log.read_text().splitlines()) if log.exists() else 0

    def trouble(self) -> str:
        """Return what meshcache has logged above INFO, and every traceback."""
        logged = self.at / "trouble"
        text = logged.read_text() if logged.exists() else ""
        server = (self.at / "server.log").read_text(errors="replace")
        return text + (server if "Traceback" in server else "")

    def files(self) -> list[str]:
        """Return what nodes have left, but for the key that this user's nodes share."""
        files = (f for f in self.place.rglob("*") if not f.is_dir())
        return sorted(str(file) for file in files if file.name != "key")

    def close(self) -> None:
        for server in self._servers:
            server.kill()


@pytest.fixture
def shop(tmp_path: Path, cluster: str, free_port: Callable[[], int]) -> Iterator[Shop]:
    found = Shop(tmp_path, cluster, free_port())
    yield found
    found.close()


@pytest.fixture
def web() -> type[Web]:
    return Web


@pytest.fixture
def tasks() -> Callable[[str], Tasks]:
    celery = pytest.importorskip("celery")
    assert celery.Celery  # It imports by halves, and not from several threads.
    return lambda redis: Tasks(celery, redis)


@pytest.fixture
def visitors() -> Callable[[Callable[[], Any]], Visitors]:
    """Make visitors, who come by what the given function returns to each of them."""
    seed = random.randrange(1 << 32)
    print(f"seed {seed}")
    return lambda connect: Visitors(connect, seed)


@pytest.fixture
def address(shop, free_port):
    """Return the address of the server's host."""
    bind = f"127.0.0.1:{free_port()}"
    shop.environ |= {"MESHCACHE_BIND": bind, "MESHCACHE_SECRET": SECRET}
    return bind


@pytest.fixture
def other(address, cluster):
    """Return a node on a second host, which has not started yet."""
    settings = {"directory": False, "host_lane": False, "secret": SECRET}
    node = Node(cluster=cluster, seeds=[address], **settings)
    yield node
    node.stop(1.0)
