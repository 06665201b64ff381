"""A Redis server and a node for a whole module, which each test finds empty."""

from __future__ import annotations

import gc
import shutil
import threading
from contextlib import ExitStack

import pytest

from tests.integrations.migration.fleet import RedisServer


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    if not shutil.which("redis-server"):
        pytest.skip("redis-server is not installed")
    with ExitStack() as stack:
        yield RedisServer(stack, tmp_path_factory.mktemp("redis"))
    gc.collect()


@pytest.fixture
def waits(monkeypatch):
    """The timeouts that the test's own thread has waited for on Redis."""
    from redis import Connection, TimeoutError  # noqa: A004

    found, read = [], Connection.read_response

    def read_response(*args, **options):
        try:
            return read(*args, **options)
        except TimeoutError as error:
            if threading.current_thread() is threading.main_thread():
                found.append(error)
            raise

    monkeypatch.setattr(Connection, "read_response", read_response)
    return found


@pytest.fixture
def raw(server, monkeypatch):
    """A client of database 0. The background threads run without their usual pauses."""
    import redis

    from meshcache.integrations.migration import monitor

    monkeypatch.setattr(monitor, "JOB_INTERVAL", 0.005)
    monkeypatch.setattr(monitor, "REPORT_INTERVAL", 0.05)
    with redis.Redis("127.0.0.1", server.port) as client:
        client.flushall()
        yield client
    monitor.stop_monitors()
