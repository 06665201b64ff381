"""The machines, pods or containers of a day, and the processes on them.

Each has its own network, host name, /dev/shm and boot id. A process in a container also
has its own process ids. HTTP goes over Unix sockets.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from uuid import uuid4

from tests.days.stories import Setup
from tests.hosts import name_server
from tests.hosts.lab import PORT
from tests.processes.namespaces import Network

SITE = Path(__file__).with_name("shop")
PATIENCE = 90.0
CONTAINER_ADDRESSES = 6
MOUNTS = """set -e
hostname "$1"
mount --bind "$2" /dev/shm
mount --bind "$3" /proc/sys/kernel/random/boot_id
mount --bind "$4" /etc/resolv.conf
shift 4
exec "$@"
"""


class PageError(Exception):
    """A call got an error, or no answer."""


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + PATIENCE
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {PATIENCE:.0f} s for {what}")
        time.sleep(0.1)


def unpack(answer: dict[str, Any]) -> Any:
    if "error" in answer:
        raise PageError(answer["error"])
    return answer["result"]


def list_children(pid: int) -> list[int]:
    try:
        return [*map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]
    except OSError:
        return []


class Machine:
    """A machine, a pod or a container, by its number on the network."""

    def __init__(self, centre: DataCentre, number: int) -> None:
        self.centre, self.number = centre, number
        self.address = centre.network.address(number)
        self.disk = centre.folder / f"disk{number}"
        self.memory = centre.memory / str(number)
        self.boot_id = centre.folder / f"boot{number}"
        self.is_on = False
        self.has_met_another = False
        self.observer: Observer | None = None

    def power_on(self, *, is_listed: bool = True) -> None:
        """Boot with empty memory. The name server lists it if it *is_listed*."""
        if self.is_on:
            return
        self.is_on = True
        for folder in (self.disk, self.memory, self.memory / "tmp"):
            folder.mkdir(mode=0o700, exist_ok=True)
        self.boot_id.write_text(f"{self.centre.shared_boot_id or uuid4()}\n")
        self.centre.network.plug([self.number])
        self.centre.publish(self.address, is_listed=is_listed)

    def end_observer(self, *, is_killed: bool = False) -> None:
        observer, self.observer = self.observer, None
        if observer is not None and is_killed:
            observer.kill()
        elif observer is not None:
            observer.signal(signal.SIGTERM)
            observer.process.wait(PATIENCE)

    def power_off(self) -> None:
        self.end_observer()
        self.is_on = False
        self.centre.network.unplug([self.number])
        self.centre.publish(self.address, is_listed=False)
        shutil.rmtree(self.memory)

    def wrap_command(self, command: list[str]) -> list[str | Path]:
        centre = self.centre
        own_pids = "--pid", "--fork", "--kill-child", "--mount-proc"
        return [
            *centre.network.prefix(self.number),
            *("unshare", "--uts", *(own_pids if centre.has_containers else ())),
            *("sh", "-c", MOUNTS, "sh", f"host{self.number}", self.memory),
            *(self.boot_id, centre.folder / "resolv.conf", *command),
        ]


class Process:
    """A program of the site with its children, in a session of their own."""

    def __init__(self, machine: Machine, package: Path, settings: dict[str, str]):
        self.machine, self.package = machine, package
        centre = machine.centre
        self.stem = centre.folder / f"{next(centre.serials):02}-host{machine.number}"
        self.configure(settings)
        environment = {
            "PATH": os.environ["PATH"],
            "HOME": "/dev/shm/tmp",
            "TMPDIR": "/dev/shm/tmp",
            "PYTHONPATH": f"{package}:{SITE}",
            "DAY_ENVIRONMENT": f"{self.stem}.json",
            "DAY_HEALTH": f"{self.stem}.healthy",
            "DAY_IMPORT_SECONDS": str(centre.setup.import_seconds),
            "DAY_QUEUE": str(centre.folder / "queue"),
        }
        command = [sys.executable, "-m", *self.build_arguments()]
        with (
            Path(f"{self.stem}.log").open("w") as log,
            Path(f"{self.stem}.out").open("w") as output,
        ):
            self.process = subprocess.Popen(
                machine.wrap_command(command),
                cwd=centre.folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=log,
                start_new_session=True,
            )
        centre.stack.callback(self.kill)

    def build_arguments(self) -> list[str]:
        raise NotImplementedError

    def configure(self, settings: dict[str, str]) -> None:
        """Write the settings that its next workers read."""
        draft = Path(f"{self.stem}.new")
        draft.write_text(
            json.dumps(settings | self.machine.centre.locate(self.machine))
        )
        draft.rename(f"{self.stem}.json")

    @property
    def master(self) -> int:
        pid = self.process.pid
        return list_children(pid)[0] if self.machine.centre.has_containers else pid

    def has_ended(self) -> bool:
        return self.process.poll() is not None

    def check_running(self) -> None:
        if self.has_ended():
            log = Path(f"{self.stem}.log").read_text()
            raise RuntimeError(f"{self.stem.name} has ended:\n{log[-2000:]}")

    def signal(self, number: int) -> None:
        self.check_running()
        os.kill(self.master, number)

    def kill(self) -> None:
        if self.process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()


class Job(Process):
    """A management command that makes some calls and exits."""

    def __init__(self, calls: list[tuple[Any, ...]], *arguments: Any) -> None:
        self._calls = calls
        super().__init__(*arguments)

    def build_arguments(self):
        return ["day_shop", json.dumps(self._calls)]

    def collect_answers(self) -> list[dict[str, Any]]:
        if self.process.wait(PATIENCE):
            self.check_running()
        return json.loads(Path(f"{self.stem}.out").read_text())


class Command(Process):
    """A command of meshcache, such as `status`."""

    def __init__(self, line: str, *arguments: Any) -> None:
        self._line = line
        super().__init__(*arguments)

    def build_arguments(self):
        return ["day_tools", *self._line.split()]


class Daemon(Process):
    """A process that takes no requests, and shows by a file that it has started."""

    def is_healthy(self) -> bool:
        self.check_running()
        return Path(f"{self.stem}.healthy").exists()


class Observer(Daemon):
    def build_arguments(self):
        return ["day_tools", "observe"]


class TaskWorker(Daemon):
    def build_arguments(self):
        options = "--without-gossip", "--without-mingle", "--without-heartbeat"
        return ["celery", "--app", "day_tasks", "worker", "--concurrency=1", *options]


class WebServer(Process):
    on_answer: Callable[[dict[str, Any]], None]
    """Sees each page's answer. The site sets it when it starts the server."""

    def build_arguments(self):
        setup = self.machine.centre.setup
        common = setup.server, f"--workers={setup.workers}"
        if setup.server == "gunicorn":
            return [*common, f"--bind=unix:{self.stem}.sock", "day_shop:wsgi"]
        options = "--lifespan=off", "--no-access-log", "--ws=none"
        options += ("--timeout-worker-healthcheck=60",)  # The machine may be busy.
        return [*common, f"--uds={self.stem}.sock", *options, "day_shop:asgi"]

    def list_workers(self) -> list[int]:
        workers = []
        for pid in list_children(self.master):
            with suppress(OSError):
                command = Path(f"/proc/{pid}/cmdline").read_text()
                if command and "resource_tracker" not in command:
                    workers.append(pid)
        return workers

    def call(self, name: str, *arguments: object) -> Any:
        """Request a page, and return its result."""
        try:
            try:
                return self._post(name, arguments)
            except ConnectionError:
                # A uvicorn worker that stops closes connections that it has not read.
                if self.machine.centre.setup.server != "uvicorn":
                    raise
                return self._post(name, arguments)
        except (OSError, HTTPException) as error:
            raise PageError(repr(error)) from error

    def _post(self, name: str, arguments: tuple[object, ...]) -> Any:
        with closing(HTTPConnection("shop")) as connection:
            connection.sock = socket.socket(socket.AF_UNIX)
            connection.sock.settimeout(PATIENCE / 2)
            connection.sock.connect(f"{self.stem}.sock")
            connection.request("POST", f"/{name}", json.dumps(arguments).encode())
            with connection.getresponse() as response:
                if response.status != 200:
                    raise HTTPException(f"status {response.status}")
                self.on_answer(answer := json.load(response))
                return unpack(answer)

    def is_healthy(self) -> bool:
        self.check_running()
        try:
            package = self.call("check_health")["package"]
        except PageError:
            return False
        if package and Path(package).parent != self.package:
            raise RuntimeError(f"the site imports {package}, not from {self.package}")
        return True


class DataCentre:
    """The network and what is on it; *stack* ends everything."""

    def __init__(self, setup: Setup, stack: ExitStack, *, on_redis: bool) -> None:
        self.setup, self.stack, self.serials = setup, stack, count()
        self.has_containers = setup.platform != "machines"
        self.shared_boot_id = uuid4() if setup.platform == "compose" else None
        # Sockets need a short path, and a store on disk a folder that is not in memory.
        self.folder = self._create_folder("/var/tmp")
        self.memory = self._create_folder("/dev/shm")
        for name in ("queue", "volume"):
            (self.folder / name).mkdir(mode=0o700)
        size = CONTAINER_ADDRESSES if self.has_containers else setup.size + 1
        self.network = stack.enter_context(Network(size + 1))
        self._service_host = size + 1
        self._zone: dict[str, int] = {}
        self._redis = self._start_redis() if on_redis else None
        self._start_name_server()
        self.machines = [Machine(self, number) for number in range(1, size + 1)]
        self._free = list(self.machines)
        self._keeps_spares_up = self._seeds == "list" and setup.spare == "up"
        self.network.unplug(range(1, size + 1))
        for machine in self.machines if self._keeps_spares_up else ():
            machine.power_on()

    @property
    def _seeds(self) -> str:
        by_platform = {"pods": "dns", "compose": "none"}
        return by_platform.get(self.setup.platform, self.setup.seeds)

    def _create_folder(self, parent: str) -> Path:
        folder = TemporaryDirectory(prefix="day-", dir=parent)
        return Path(self.stack.enter_context(folder))

    def _start_service(self, *command: str | Path, until: bytes) -> None:
        prefix = self.network.prefix(self._service_host)
        service = subprocess.Popen([*prefix, *command], stdout=subprocess.PIPE)
        self.stack.enter_context(service)
        self.stack.callback(service.kill)
        if not any(until in line for line in service.stdout):
            raise RuntimeError(f"{command} did not start")

    def _start_redis(self) -> str:
        address = self.network.address(self._service_host)
        options = "--bind", address, "--protected-mode", "no", "--save", ""
        self._start_service("redis-server", *options, until=b"Ready to accept")
        return f"redis://{address}"

    def _start_name_server(self) -> None:
        address = self.network.address(self._service_host)
        (self.folder / "resolv.conf").write_text(f"nameserver {address}\n")
        command = sys.executable, name_server.__file__, address, self.folder / "zone"
        self._start_service(*command, until=b"listening")

    def publish(self, address: str, *, is_listed: bool) -> None:
        """Add an address to the name that is the seed, or remove it."""
        self._zone.pop(address, None)
        self._zone |= {address: 0} if is_listed else {}
        (draft := self.folder / "zone.new").write_text(json.dumps(self._zone))
        draft.rename(self.folder / "zone")

    def locate(self, machine: Machine) -> dict[str, str]:
        """Return the settings that follow from the platform."""
        if self._redis:
            return {"DAY_REDIS": self._redis}
        # By default, nodes would also meet in /tmp, which all hosts share here.
        settings = {"MESHCACHE_RUNTIME_DIR": "/dev/shm"}
        if self._seeds == "dns":
            settings["MESHCACHE_SEEDS"] = f"dns://mesh.internal:{PORT}"
        elif self._seeds == "list":
            seeds = (f"{each.address}:{PORT}" for each in self.machines)
            settings["MESHCACHE_SEEDS"] = ",".join(seeds)
        if self.setup.platform == "compose":
            settings["MESHCACHE_RUNTIME_DIR"] = str(self.folder / "volume")
            settings["MESHCACHE_LINGER"] = "1d"
        elif self.setup.store == "disk":
            settings["MESHCACHE_ARENA_DIR"] = str(machine.disk)
        return settings

    def take_machine(self, *, is_listed: bool = True) -> Machine:
        """Return the machine that has been free the longest, or a new container."""
        if not self._free or (not self.has_containers and self._is_single_taken()):
            raise ValueError("the story needs a machine, and none is free")
        (machine := self._free.pop(0)).power_on(is_listed=is_listed)
        return machine

    def _is_single_taken(self) -> bool:
        return self._seeds == "none" and len(self._free) < len(self.machines)

    def release_machine(self, machine: Machine) -> None:
        if not self._keeps_spares_up:
            machine.power_off()
        if self.has_containers:
            shutil.rmtree(machine.disk)
        self._free.append(machine)
