"""Nodes with gateways, the real servers, and a raw client."""

from __future__ import annotations

import getpass
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from typing import Any

import pytest

import meshcache

ANY_PORT = "127.0.0.1:0"


@pytest.fixture(scope="module", autouse=True)
def _open_free_ports(request) -> Iterator[None]:
    """Let a free port stand for a fixed one, which has no password of its own."""
    with pytest.MonkeyPatch.context() as patch:
        if not request.module.__name__.endswith("test_redis_url"):
            patch.setattr("meshcache.config.gateways._OWN_PASSWORD", None)
        yield


def port_of(node: meshcache.Node, which: str = "redis") -> int:
    """Return the port that the system chose for a node's gateway."""
    (port,) = list_ports(node, which)
    return port


def list_ports(node: meshcache.Node, which: str = "redis") -> list[int]:
    """Return the port of a node's gateway, if it is serving one."""
    gateways = (each for each in node._gateways._open if each.setting == which)
    return [each.address.port for each in gateways if each.address]


class Wire:
    """A connection that sends exactly the bytes it is given."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=60)
        self._reader = self.socket.makefile("rb")

    def close(self) -> None:
        self._reader.close()
        self.socket.close()

    def say(self, data: bytes) -> None:
        self.socket.sendall(data)

    def read(self, size: int) -> bytes:
        """Return *size* bytes, or fewer if the connection ends first."""
        return self._reader.read(size)

    def read_line(self) -> bytes:
        line = self._reader.readline()
        assert line.endswith(b"\r\n"), f"the connection ended after {line!r}"
        return line[:-2]

    def ask(self, data: bytes, expected: bytes) -> None:
        """Send *data*, and assert that the reply is *expected*."""
        self.say(data)
        assert expected == self.read(len(expected))

    @staticmethod
    def encode(*parts: object) -> bytes:
        words = [p if isinstance(p, bytes) else str(p).encode() for p in parts]
        bulks = (b"$%d\r\n%b\r\n" % (len(word), word) for word in words)
        return b"*%d\r\n%b" % (len(words), b"".join(bulks))

    def call(self, *parts: object) -> Any:
        """Send a Redis command, and return its decoded reply."""
        self.say(self.encode(*parts))
        return self.reply()

    def transact(self, *commands: str) -> Any:
        """Run commands between MULTI and EXEC, and return the reply to EXEC."""
        lines = "\r\n".join(["MULTI", *commands, "EXEC\r\n"])
        self.ask(lines.encode(), b"+OK\r\n" + len(commands) * b"+QUEUED\r\n")
        return self.reply()

    def reply(self) -> Any:
        """Decode the next RESP reply. An error is its text, after a minus sign."""
        line = self.read_line()
        kind, rest = line[:1], line[1:]
        if line in {b"_", b"*-1", b"$-1"}:
            return None
        if kind == b"$":
            return self.read(int(rest) + 2)[:-2]
        if kind in {b"*", b">"}:
            return [self.reply() for _ in range(int(rest))]
        if kind == b"%":
            return {self.reply(): self.reply() for _ in range(int(rest))}
        return int(rest) if kind == b":" else line.removeprefix(b"+").decode()

    def over(self) -> bytes:
        """Return everything that arrives until the server closes the connection."""
        received = b""
        with suppress(ConnectionResetError):
            while more := self._reader.read1():
                received += more
        return received


@pytest.fixture
def wire() -> Iterator[Callable[[int], Wire]]:
    """Connect to a port."""
    with ExitStack() as stack:

        def connect(port: int) -> Wire:
            client = Wire(port)
            stack.callback(client.close)
            return client

        yield connect


@pytest.fixture(scope="session", name="port_of")
def port_of_fixture() -> Callable[..., int]:
    return port_of


@pytest.fixture(scope="module")
def member(make_standing) -> Any:
    """A node with both gateways."""
    return make_standing({"redis": ANY_PORT, "memcached": ANY_PORT})[0]


@pytest.fixture(scope="module")
def hosts(make_standing) -> Any:
    """Two hosts, each with both gateways."""
    settings = {"redis": ANY_PORT, "memcached": ANY_PORT, "host_lane": False}
    return make_standing(settings, settings)


def run_server(port: int, *command: str) -> Iterator[int]:
    if shutil.which(command[0]) is None:
        pytest.skip(f"needs {command[0]}")
    with subprocess.Popen(
        [*command, "--port", str(port)], stdout=subprocess.DEVNULL
    ) as server:
        try:
            while True:
                assert server.poll() is None, f"{command[0]} has exited"
                with suppress(ConnectionRefusedError):
                    Wire(port).close()
                    break
                time.sleep(0.02)
            yield port
        finally:
            server.kill()


@pytest.fixture(scope="module")
def real_redis(free_port) -> Iterator[int]:
    """The port of a redis-server."""
    yield from run_server(
        free_port(), "redis-server", "--bind", "127.0.0.1", "--save", ""
    )


@pytest.fixture(scope="module")
def real_memcached(free_port) -> Iterator[int]:
    """The port of a memcached that has one worker and no background threads.

    While another thread holds an item, memcached's `ma` copies it and ignores `T`.
    """
    yield from run_server(
        free_port(),
        *("memcached", "-l", "127.0.0.1", "-u", getpass.getuser()),
        *("-t", "1", "-o", "no_lru_maintainer,no_lru_crawler"),
    )
