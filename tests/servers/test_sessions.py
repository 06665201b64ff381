"""Reloads, deploys and busy workers log nobody out, just as with Redis.

One Django site with cache sessions runs twice, side by side: on meshcache and on Redis.
Each has two hosts of two gunicorn workers, and both go through the same events. A
session counts its user's visits, so a miss, an old value and a lost write all show.
`TESTS_LONG=1` repeats the events for ten minutes.
"""

from __future__ import annotations

import json
import os
import random
import signal
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPException
from itertools import cycle
from urllib.request import HTTPCookieProcessor, build_opener

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(1200)]

DURATION = 600 if os.environ.get("TESTS_LONG") else 0
CLIENTS, USERS_PER_CLIENT, WORKERS = 3, 20, 2
PATIENCE = 120
GUNICORN = f"gunicorn --workers {WORKERS} --timeout {PATIENCE} --max-requests 150"


class Host:
    """One gunicorn server with shared memory of its own."""

    def __init__(self, shop, port: int, environ: dict[str, str]) -> None:
        self.port = port
        self.running_requests = 0
        place = shop.at / f"host-{port}"
        place.mkdir(0o700)
        command = f"{GUNICORN} --bind 127.0.0.1:{port} session_site".split()
        places = {"HOME": str(place), "MESHCACHE_RUNTIME_DIR": str(place)}
        self.server = shop.start(command, **environ, **places)

    def get(self, page: str, browser=None):
        url = f"http://127.0.0.1:{self.port}/{page}"
        with (browser or build_opener()).open(url, timeout=PATIENCE) as response:
            return json.load(response)

    def is_ready(self) -> bool:
        with suppress(OSError):
            return self.get("ready") == {}
        return False

    def list_workers(self) -> set[int]:
        return set(self.server.processes()) - {self.server.pid}


class Site:
    """The hosts, their load balancer and their users. No request is ever repeated."""

    def __init__(self, shop, free_port, until, **environ: str) -> None:
        self._shop, self._free_port = shop, free_port
        self._until = lambda condition: until(condition, PATIENCE)
        addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        self._addresses = cycle(addresses)
        self._environ = environ | {
            "MESHCACHE_SEEDS": ",".join(addresses),
            "MESHCACHE_SECRET": "a secret of this test only",
            "MESHCACHE_LINGER": "10m",  # The default, which the other tests turn off.
        }
        self._balancer = threading.Lock()
        self.has_ended = threading.Event()
        self.hosts: list[Host] = []
        self.event = "the start"
        self.requests: Counter[str] = Counter()
        self.slowest: Counter[str] = Counter()
        self.faults: list[str] = []

    def add_host(self) -> None:
        environ = self._environ | {"MESHCACHE_BIND": next(self._addresses)}
        host = Host(self._shop, self._free_port(), environ)
        self._until(host.is_ready)
        with self._balancer:
            self.hosts.append(host)

    def browse(self) -> None:
        browsers = [
            build_opener(HTTPCookieProcessor()) for _ in range(USERS_PER_CLIENT)
        ]
        visits = [0] * USERS_PER_CLIENT
        for user in cycle(range(USERS_PER_CLIENT)):
            if self.has_ended.wait(0.05):
                return
            is_write = not visits[user] or random.random() < 0.5
            expected = visits[user] + is_write
            try:
                visits[user] = self._request(browsers[user], is_write=is_write)
            except (OSError, HTTPException) as error:
                self.faults.append(f"{self.event}: {error}")
            else:
                if visits[user] != expected:
                    self.faults.append(
                        f"{self.event}: visit {visits[user]}, not {expected}"
                    )

    def _request(self, browser, *, is_write: bool) -> int:
        with self._balancer:
            host, began = random.choice(self.hosts), time.monotonic()
            host.running_requests += 1
        try:
            answer = host.get("visit" if is_write else "look", browser)
        finally:
            with self._balancer:
                host.running_requests -= 1
                self.requests[self.event] += 1
                took = round(time.monotonic() - began, 2)
                self.slowest[self.event] = max(self.slowest[self.event], took)
        return answer["visits"]

    def go_through(self, event: str) -> None:
        self.event = event
        getattr(self, event)()
        goal = self.requests[event] + 2 * CLIENTS * USERS_PER_CLIENT
        self._until(lambda: self.requests[event] >= goal)

    def _await_new_workers(self, old: list[set[int]]) -> None:
        for host, workers in zip(self.hosts, old, strict=True):
            self._until(lambda h=host, w=workers: w.isdisjoint(h.list_workers()))

    def recycle_workers(self) -> None:
        self._await_new_workers([host.list_workers() for host in self.hosts])

    def reload_both_hosts(self) -> None:
        old = [host.list_workers() for host in self.hosts]
        for host in self.hosts:
            host.server.signal(signal.SIGHUP)
        self._await_new_workers(old)

    def deploy_new_hosts(self) -> None:
        for old in list(self.hosts):
            self.add_host()
            with self._balancer:
                self.hosts.remove(old)
            self._until(lambda old=old: not old.running_requests)
            assert [] == old.server.stop()

    def keep_the_gil(self) -> None:
        """Occupy one worker of each host in turn, and then both workers of one."""
        for host in self.hosts:
            host.get("keep_the_gil")
        with ThreadPoolExecutor(WORKERS) as pool:
            list(pool.map(self.hosts[0].get, ["keep_the_gil"] * WORKERS))


EVENTS = "recycle_workers", "reload_both_hosts", "deploy_new_hosts", "keep_the_gil"


def operate(site: Site) -> None:
    site.add_host()
    site.add_host()
    end = time.monotonic() + DURATION
    with ThreadPoolExecutor(CLIENTS) as pool:
        clients = [pool.submit(site.browse) for _ in range(CLIENTS)]
        try:
            while True:
                for event in EVENTS:
                    site.go_through(event)
                if time.monotonic() > end:
                    break
        finally:
            site.has_ended.set()
    for client in clients:
        client.result()


@pytest.mark.release
def test_nobody_is_logged_out_and_no_request_fails(shop, free_port, until):
    pytest.importorskip("django")
    shop.start(f"redis-server --bind 127.0.0.1 --port {shop.port}".split())
    sites = {
        "Redis": Site(shop, free_port, until, REDIS=f"redis://127.0.0.1:{shop.port}"),
        "meshcache": Site(shop, free_port, until),
    }

    with ThreadPoolExecutor(len(sites)) as pool:
        list(pool.map(operate, sites.values()))

    for name, site in sites.items():
        print(f"{name}: requests {dict(site.requests)}, slowest {dict(site.slowest)}")
    print(f"the servers log to {shop.at}")
    assert {"Redis": [], "meshcache": []} == {n: s.faults for n, s in sites.items()}
