"""Pods in namespaces, set up from the manifests in demos/kubernetes.

Each has its own network and /dev/shm, and finds the others through DNS. The ports of
the NetworkPolicy are open, but on pods with an even number without the worker range.
HTTP goes over Unix sockets, so a pod that is cut off still receives requests.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from itertools import cycle
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.hosts.manifests import DEMO, Template, build_firewall
from tests.processes.namespaces import Network

ROOT = Path(__file__).parents[2]
WORKERS = 2
ADDRESSES = 6
NAME_SERVER = ADDRESSES + 1
SECRET = "the first secret of the shop"
MOUNTS = """set -e
mount -t tmpfs -o size="$0" tmpfs /dev/shm
mount --bind "$1" /etc/resolv.conf
shift
exec "$@"
"""
REQUEST_ERRORS = OSError, HTTPException


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + 90
    while True:
        with suppress(*REQUEST_ERRORS):
            if condition():
                return
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.3)


class Pod:
    """One gunicorn master and its workers."""

    def __init__(self, deployment: Deployment, number: int, *, demo: bool) -> None:
        self.number = number
        self._socket_path = f"{deployment.sockets}/{number}"
        _, self._readiness_path = deployment.web.get_probe("readiness")
        *command, application = deployment.web.container["command"]
        command.append(f"--bind=unix:{self._socket_path}")
        command.append(application if demo else "tests.hosts.shop.wsgi")
        container = deployment.describe_container(deployment.web, number, command)
        with (deployment.folder / f"pod-{number}.log").open("a") as log:
            self.process = subprocess.Popen(
                **container, stderr=log, start_new_session=True
            )

    def probe_readiness(self) -> bool:
        """Return True, or raise if the pod fails its readiness probe."""
        self.request(self._readiness_path)
        return True

    def _connect(self) -> HTTPConnection:
        connection = HTTPConnection("shop")
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.settimeout(30)
        try:
            connection.sock.connect(self._socket_path)
        except OSError:
            connection.close()
            raise
        return connection

    def request(self, path: str, session: str = "") -> Any:
        """Return the JSON response of any worker; raise unless the status is 200."""
        with closing(self._connect()) as connection:
            return _post(connection, path, None, session)

    def request_each(self, path: str, body: object = None) -> list[Any]:
        """Return the response of every worker.

        A sync worker waits on the connection that it has accepted, so connections that
        are open together go to different workers.
        """
        with ExitStack() as stack:
            held = [
                stack.enter_context(closing(self._connect())) for _ in range(WORKERS)
            ]
            return [_post(connection, path, body, "") for connection in reversed(held)]

    def signal_all(self, number: int) -> None:
        """Send a signal to the master and its workers."""
        os.killpg(self.process.pid, number)

    def kill(self) -> None:
        """Kill the pod, which loses its store."""
        if self.process.returncode is None:
            with suppress(ProcessLookupError):
                self.signal_all(signal.SIGKILL)
            self.process.wait()


def _post(connection: HTTPConnection, path: str, body: object, session: str) -> Any:
    headers = {"Cookie": f"sessionid={session}"} if session else {}
    payload = None if body is None else json.dumps(body)
    connection.request("POST", f"/{path}", payload, headers)
    with connection.getresponse() as response:
        if response.status != 200:
            raise HTTPException(f"/{path} returned {response.status}")
        return json.load(response)


class Deployment:
    """The network, the name server, the database and the pods; *stack* ends them."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        self.network = stack.enter_context(Network(NAME_SERVER))
        self.sockets = stack.enter_context(TemporaryDirectory())  # Needs a short path.
        self.pods: list[Pod] = []
        self._stack = stack
        self._numbers = cycle(range(1, ADDRESSES + 1))
        self._dns_delays: dict[str, float] = {}
        self.environment = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "HOME": self.sockets,
            "SHOP_DATABASE": str(folder / "shop.sqlite3"),
        }
        self.web = Template("Deployment")
        self.write_secrets(SECRET)
        for number in range(1, ADDRESSES + 1):
            self.run_on(number, "nft", build_firewall(ranges=number % 2 == 1))
        self._start_name_server()

    def create_database(self) -> None:
        command = [sys.executable, "-m", "tests.hosts.shop.wsgi"]
        subprocess.run(command, env=self.environment, check=True)

    def write_secrets(self, *secrets: str) -> None:
        """Update the Secret, which workers read when they start."""
        (self.folder / "secret").write_text("\n".join(secrets))

    def run_on(self, number: int, *command: str) -> None:
        prefix = self.network.prefix(number)
        subprocess.run([*prefix, *command], env=self.environment, check=True)

    def describe_container(
        self, template: Template, number: int, command: list[str]
    ) -> dict[str, Any]:
        """Return the arguments of `Popen` that run *command* as a pod."""
        mounts = "sh", "-c", MOUNTS, template.shm_size, self.folder / "resolv.conf"
        own = template.build_environment(self.network.address(number), self.folder)
        return {
            # `ip netns exec` also unshares the mounts.
            "args": [*self.network.prefix(number), *mounts, *command],
            "cwd": DEMO,
            "env": self.environment | own,
        }

    def run_job(self) -> subprocess.CompletedProcess[str]:
        """Run the CronJob once."""
        job, number = Template("CronJob"), self._allocate_address()
        container = self.describe_container(job, number, job.container["command"])
        return subprocess.run(
            **container, capture_output=True, text=True, timeout=90, check=False
        )

    def _allocate_address(self) -> int:
        in_use = {pod.number for pod in self.pods}
        number = next(number for number in self._numbers if number not in in_use)
        self.network.plug([number])
        return number

    def _start_name_server(self) -> None:
        address = self.network.address(NAME_SERVER)
        (self.folder / "resolv.conf").write_text(f"nameserver {address}\n")
        script = Path(__file__).with_name("name_server.py")
        command = sys.executable, script, address, self.folder / "zone.json"
        server = subprocess.Popen(
            [*self.network.prefix(NAME_SERVER), *command], stdout=subprocess.PIPE
        )
        self._stack.enter_context(server)
        self._stack.callback(server.kill)
        assert b"listening\n" == server.stdout.readline()

    def _publish_zone(self) -> None:
        draft = self.folder / "zone.new"
        draft.write_text(json.dumps(self._dns_delays))
        draft.rename(self.folder / "zone.json")

    def start_pod(self, dns_delay: float = 0.0, *, demo: bool = False) -> Pod:
        """Start a pod with the Django `shop`, or with the demo's own application."""
        number = self._allocate_address()
        self._dns_delays[self.network.address(number)] = dns_delay
        self._publish_zone()
        self.pods.append(pod := Pod(self, number, demo=demo))
        self._stack.callback(pod.kill)
        return pod

    def remove_pod(self, pod: Pod) -> None:
        """Kill what is left of *pod*, and take its address off the network."""
        pod.kill()
        self.pods.remove(pod)
        self.network.unplug([pod.number])
        del self._dns_delays[self.network.address(pod.number)]
        self._publish_zone()
