"""Deploy the Compose demo in several ways, and check that no visitor is logged out.

    python demos/compose/check.py [--compose docker-compose] [--port 8000]

It uses only Compose and HTTP, in a project of its own, which it removes at the end.
"""

from __future__ import annotations

import argparse
import os
import secrets
import shlex
import subprocess
import sys
import time
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path

VISITORS = 500
TIMEOUT = 120


class Shop:
    """The demo's containers, and the cookies of its visitors."""

    def __init__(self, compose: str, port: int) -> None:
        project = f"meshcache-check-{secrets.token_hex(4)}"
        self.command = [*shlex.split(compose), "--project-name", project]
        self.port = port
        self.environ = os.environ | {"PORT": str(port)}
        self.cookies: dict[str, str] = {}

    def compose(self, arguments: str) -> str:
        """Run a Compose command and return its output, or exit if it fails."""
        done = subprocess.run(
            [*self.command, *arguments.split()],
            cwd=Path(__file__).parent,
            env=self.environ,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        if done.returncode:
            sys.exit(f"`{arguments}` has failed:\n{done.stdout}{done.stderr}")
        return done.stdout

    def request(self, page: str, body: str | None = None, visitor: str = "") -> str:
        """Return a page as *visitor* sees it. With a *body*, post that."""
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=30)) as connection:
            headers = {"Cookie": self.cookies.get(visitor, "")}
            connection.request("POST" if body else "GET", page, body, headers)
            response = connection.getresponse()
            if cookie := response.getheader("Set-Cookie"):
                self.cookies[visitor] = cookie.partition(";")[0]
            return response.read().decode()

    def wait_for(self, page: str, text: str) -> None:
        """Wait until a page has this text, or exit."""
        end = time.monotonic() + TIMEOUT
        while time.monotonic() < end:
            with suppress(OSError, HTTPException):
                if self.request(page) == text:
                    return
            time.sleep(0.3)
        sys.exit(f"{page} has not become {text!r}:\n{self.compose('logs')}")

    def check(self, scene: str, *, release: str, price: str) -> None:
        """Exit unless every visitor is logged in and the price is current."""
        self.wait_for("/release", release)
        shown = self.request("/price")
        kept = sum(name == self.request("/user", None, name) for name in self.cookies)
        print(f"{scene}: {kept} of {VISITORS} sessions, price {shown}", flush=True)
        if (kept, shown) != (VISITORS, price):
            sys.exit(
                f"expected all sessions and price {price}:\n{self.compose('logs')}"
            )


def run_scenes(shop: Shop) -> None:
    """Log the visitors in, and then operate the site."""
    shop.compose("up --build --detach")
    shop.wait_for("/price", "10")
    for name in map(str, range(VISITORS)):
        shop.request("/user", name, name)
    shop.request("/price", "11")
    shop.wait_for("/price", "11")
    shop.check("a task changes the price", release="1", price="11")

    shop.compose("restart")
    shop.check("restart", release="1", price="11")

    shop.compose("build --build-arg RELEASE=2")
    shop.compose("up --detach")
    shop.check("rebuild", release="2", price="11")

    shop.compose("down")
    shop.compose("run --rm -e MESHCACHE_OBSERVER=true migrate python -m shop 12")
    shop.compose("up --detach")
    shop.check("down, a job, up", release="2", price="12")

    shop.environ["CACHE_SIZE"] = "512MB"
    shop.compose("up --detach")
    shop.check("a larger store", release="2", price="12")

    shop.compose("kill")
    shop.compose("up --detach")
    shop.check("kill, up", release="2", price="12")


def main() -> None:
    """Run all scenes."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--compose", default="docker compose")
    parser.add_argument("--port", type=int, default=8000)
    shop = Shop(**vars(parser.parse_args()))
    try:
        run_scenes(shop)
    finally:
        shop.compose("down --volumes --rmi local")


if __name__ == "__main__":
    main()
