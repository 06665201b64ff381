"""Fixtures that serve the dashboard of a cluster."""

from __future__ import annotations

import shutil
from contextlib import contextmanager
from threading import Thread

import pytest

from meshcache.config.address import Address
from meshcache.dashboard.pages import Pages, Watch
from meshcache.dashboard.server import Server

CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")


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


@pytest.fixture(scope="module")
def browser():
    playwright = pytest.importorskip("playwright.sync_api")
    if CHROMIUM is None:
        pytest.skip("no browser on this machine: apt-get install chromium")
    with playwright.sync_playwright() as run:
        chromium = run.chromium.launch(executable_path=CHROMIUM)
        yield chromium
        chromium.close()


@pytest.fixture
def serve():
    return serving
