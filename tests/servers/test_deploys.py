"""Ordinary deploys keep every session.

These tests use only HTTP and signals, because asking a node about its cluster changes
what it does. The stores are as full as docs/guides/memory.md allows.
"""

from __future__ import annotations

import json
import signal
from contextlib import suppress
from urllib.request import urlopen

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(300)]

SESSIONS, SIZE = 3000, 4000
QUERY = f"?number={SESSIONS}&size={SIZE}"
SHELL = """
import pathlib, time, session_site
session_site.cache.get("price")
time.sleep(14)
pathlib.Path("idle").touch()
time.sleep(300)
"""


class Site:
    """Hosts of one worker, behind a health check that does not use the cache."""

    def __init__(self, shop, free_port, until, hosts, replicas):
        self._shop, self._free_port, self._until = shop, free_port, until
        self._seeds, self.hosts = [], []
        size = SESSIONS * (SIZE + 80) * 1.5 * (1 + replicas) / hosts + 2_000_000
        shop.environ |= {
            "MESHCACHE_SECRET": "a secret of this test only",
            "MESHCACHE_MAX_BYTES": str(int(size)),
            "MESHCACHE_REPLICAS": str(replicas),
        }
        self.add_hosts(hosts)
        until(lambda: self.get("fill") and self.count() == SESSIONS, 60)

    def start(self, *command):
        self._seeds.append(address := f"127.0.0.1:{self._free_port()}")
        (place := self._shop.at / f"host-{len(self._seeds)}").mkdir(0o700)
        return self._shop.start(
            [*command],
            MESHCACHE_BIND=address,
            MESHCACHE_SEEDS=",".join(self._seeds),
            MESHCACHE_RUNTIME_DIR=str(place),
        )

    def add_hosts(self, number):
        for port in (ports := [self._free_port() for _ in range(number)]):
            server = self.start("gunicorn", f"--bind=127.0.0.1:{port}", "session_site")
            self.hosts.append((port, server))
        self._until(lambda: all(self.get("health", port) == {} for port in ports), 60)

    def get(self, page, port=None):
        url = f"http://127.0.0.1:{port or self.hosts[-1][0]}/{page}{QUERY}"
        with suppress(OSError), urlopen(url, timeout=60) as response:
            return json.load(response)

    def count(self):
        return self.get("count")["count"]


@pytest.mark.parametrize(
    ("hosts", "surge", "replicas"),
    [
        (1, 1, 0),
        pytest.param(3, 3, 0, marks=pytest.mark.release),
        pytest.param(3, 1, 0, marks=pytest.mark.release),
        pytest.param(3, 3, 1, marks=pytest.mark.release),
        pytest.param(3, 1, 1, marks=pytest.mark.release),
    ],
)
def test_a_deploy_keeps_all_sessions(shop, free_port, until, *, hosts, surge, replicas):
    site = Site(shop, free_port, until, hosts, replicas)

    for _ in range(hosts // surge):
        site.add_hosts(surge)
        for _ in range(surge):
            site.hosts.pop(0)[1].stop()

    assert SESSIONS == site.count(), (shop.at / "server.log").read_text()


@pytest.mark.release
def test_a_shell_that_is_closed_takes_no_sessions_along(shop, free_port, until):
    site = Site(shop, free_port, until, hosts=1, replicas=0)
    shell = site.start("python", "-c", SHELL)
    until((shop.at / "idle").exists, 60)

    shell.signal(signal.SIGHUP)
    shell.process.wait(30)

    assert SESSIONS == site.count()
