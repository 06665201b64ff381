"""A real Redis server, which the backends are compared with."""

from __future__ import annotations

import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator

import pytest


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.fixture
def redis_port(free_port, until) -> Iterator[int]:
    """The loopback port of an empty Redis server."""
    if not shutil.which("redis-server"):
        pytest.skip("redis-server is not installed")
    port = free_port()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            until(lambda: is_listening(port))
            yield port
        finally:
            server.kill()


@pytest.fixture(autouse=True)
def _forget_engines() -> None:
    """Let `peek` find a test's only database, although earlier engines still exist."""
    if binds := sys.modules.get("meshcache.integrations.orm.sqlalchemy.binds"):
        binds._pools.clear()
