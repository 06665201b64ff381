"""Members with gateways, and the clients that people use."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

import meshcache

HERE = "127.0.0.1:0"


def port_of(node: meshcache.Node, which: str = "redis") -> int:
    """Return where a node serves clients: tests let the system choose."""
    address = node._gateways.address_of(which)
    assert address is not None
    return address.port


class Wire:
    """A connection on which a test says exactly what it wants."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=10)

    def say(self, data: bytes) -> None:
        self.socket.sendall(data)

    def read(self, size: int) -> bytes:
        """Return *size* bytes, or fewer if the connection ends before."""
        got = b""
        while len(got) < size and (more := self.socket.recv(size - len(got))):
            got += more
        return got

    def ask(self, data: bytes, expected: bytes) -> None:
        """Say something, and hear exactly this."""
        self.say(data)
        assert expected == self.read(len(expected))

    def call(self, *parts: object) -> Any:
        """Say a command of RESP, and return its reply as Python has it."""
        words = [p if isinstance(p, bytes) else str(p).encode() for p in parts]
        bulks = (b"$%d\r\n%b\r\n" % (len(word), word) for word in words)
        self.say(b"*%d\r\n%b" % (len(words), b"".join(bulks)))
        return self.reply()

    def reply(self) -> Any:
        """Return the next reply: an error as its text, after a minus."""
        line = b""
        while not line.endswith(b"\r\n"):
            more = self.socket.recv(1)
            assert more, f"the connection ended after {line!r}"
            line += more
        kind, rest = line[:1], line[1:-2]
        if line in {b"_\r\n", b"*-1\r\n"}:
            return None
        if kind == b"$":
            return None if rest == b"-1" else self.read(int(rest) + 2)[:-2]
        if kind in {b"*", b">"}:
            return [self.reply() for _ in range(int(rest))]
        if kind == b"%":
            return {self.reply(): self.reply() for _ in range(int(rest))}
        return int(rest) if kind == b":" else line[:-2].removeprefix(b"+").decode()

    def over(self) -> bytes:
        """Return all that comes until the other side closes the connection."""
        got = b""
        try:
            while more := self.socket.recv(65_536):
                got += more
        except ConnectionResetError:
            pass
        return got


@pytest.fixture
def wire() -> Iterator[Callable[[int], Wire]]:
    """Connect to a port."""
    with ExitStack() as stack:

        def connect(port: int) -> Wire:
            made = Wire(port)
            stack.callback(made.socket.close)
            return made

        yield connect


@pytest.fixture(scope="session", name="port_of")
def port_of_fixture() -> Callable[..., int]:
    return port_of


@pytest.fixture(scope="module")
def member(make_standing) -> Any:
    """A member that serves clients of both kinds."""
    return make_standing({"redis": HERE, "memcached": HERE})[0]


@pytest.fixture(scope="module")
def hosts(make_standing) -> Any:
    """Two hosts, each with gateways."""
    here = {"redis": HERE, "memcached": HERE, "host_lane": False}
    return make_standing(here, here)
