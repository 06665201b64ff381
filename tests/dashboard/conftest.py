"""Fixtures that serve the dashboard of a cluster."""

from __future__ import annotations

from contextlib import contextmanager
from threading import Thread

import pytest

from meshcache.config.address import Address
from meshcache.dashboard.pages import Pages, Watch
from meshcache.dashboard.server import Server


@contextmanager
def serving(node, **options):
    watch = Watch(lambda: node)
    pages = Pages(watch, **{"names": False, "public": False} | options)
    with Server(Address("127.0.0.1", 0), pages) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        try:
            yield server.url
        finally:
            watch.stop()
            server.shutdown()
            thread.join()


@pytest.fixture
def serve():
    return serving
