"""Pods that run the `shop` under gunicorn, configured as docs/how-to/deploy.md says.

Each has its own network namespace and /dev/shm, and finds the others through DNS.
Pods with an even number are behind a firewall that opens only ports 7946 and 7947.
HTTP goes over Unix sockets, so a pod that is cut off still receives requests.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection, HTTPException
from itertools import cycle
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.processes.namespaces import IP, Network

ROOT = Path(__file__).parents[2]
WORKERS = 2
ADDRESSES = 6
NAME_SERVER = ADDRESSES + 1
FIREWALL = """
table inet firewall {
    chain input {
        type filter hook input priority 0;
        iifname "eth0" tcp flags & (syn | ack) == syn tcp dport != { 7946, 7947 } drop
    }
}
"""
MOUNTS = (
    'mount -t tmpfs tmpfs /dev/shm && mount --bind "$0" /etc/resolv.conf && exec "$@"'
)
REQUEST_ERRORS = OSError, HTTPException


class Pod:
    """One gunicorn master and its workers."""

    def __init__(self, deployment: Deployment, number: int) -> None:
        self.number = number
        self._socket_path = f"{deployment.sockets}/{number}"
        with (deployment.folder / f"pod-{number}.log").open("a") as log:
            self.process = subprocess.Popen(
                [
                    *deployment.network.prefix(number),  # Also unshares the mounts.
                    *("sh", "-c", MOUNTS, deployment.folder / "resolv.conf"),
                    *(sys.executable, "-m", "gunicorn", f"--workers={WORKERS}"),
                    "--config=python:tests.hosts.shop.gunicorn_config",
                    f"--bind=unix:{self._socket_path}",
                    "tests.hosts.shop.wsgi",
                ],
                cwd=ROOT,
                env=deployment.environment,
                stderr=log,
                process_group=0,
            )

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
            "PATH": os.environ["PATH"],
            "HOME": self.sockets,
            "SHOP_DATABASE": str(folder / "shop.sqlite3"),
            "MESHCACHE_CLUSTER": "shop",
            "MESHCACHE_PRESET": "lan",
            "MESHCACHE_SECRET": "a secret of the fault run",
            "MESHCACHE_SEEDS": "dns://mesh.test:7946",
            "MESHCACHE_REPLICAS": "1",
            "MESHCACHE_RUNTIME_DIR": "/dev/shm",
        }
        create = [sys.executable, "-m", "tests.hosts.shop.wsgi"]
        subprocess.run(create, cwd=ROOT, env=self.environment, check=True)
        for number in range(1, ADDRESSES + 1):
            self._run_on(number, IP, "route", "add", "default", "dev", "eth0")
            if number % 2 == 0:
                self._run_on(number, "nft", FIREWALL)
        self._start_name_server()

    def _run_on(self, number: int, *command: str) -> None:
        subprocess.run([*self.network.prefix(number), *command], check=True)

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

    def start_pod(self, dns_delay: float = 0.0) -> Pod:
        """Start a pod at the next free address."""
        in_use = {pod.number for pod in self.pods}
        number = next(number for number in self._numbers if number not in in_use)
        self._dns_delays[self.network.address(number)] = dns_delay
        self._publish_zone()
        self.network.plug([number])
        self.pods.append(pod := Pod(self, number))
        self._stack.callback(pod.kill)
        return pod

    def remove_pod(self, pod: Pod) -> None:
        """Kill what is left of *pod*, and take its address off the network."""
        pod.kill()
        self.pods.remove(pod)
        self.network.unplug([pod.number])
        del self._dns_delays[self.network.address(pod.number)]
        self._publish_zone()
