"""Take the manual's pictures of the dashboard, while a small shop runs on three hosts.

python -m tests.dashboard.pictures docs/images
"""

from __future__ import annotations

import os
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from playwright.sync_api import sync_playwright

import meshcache
from meshcache.config.address import Address
from meshcache.dashboard.pages import Pages, Watch
from meshcache.dashboard.server import Server
from meshcache.threads import start_thread
from tests.dashboard.conftest import CHROMIUM
from tests.dashboard.shops import run_worker

HOSTS = "web-1", "web-2", "web-3"
SALES, SECONDS_PER_SALE = 7, 7.5
PICTURES = {
    "light": ("light", 1200, 1.0),
    "dark": ("dark", 1200, 1.0),
    "phone": ("light", 390, 1.0),
}
"""The theme, the width and the scale of each."""


def take_pictures(url: str, target: Path) -> None:
    with sync_playwright() as run:
        browser = run.chromium.launch(executable_path=CHROMIUM)
        for name, (theme, width, scale) in PICTURES.items():
            page = browser.new_page(
                color_scheme=theme,
                viewport={"width": width, "height": 900},
                device_scale_factor=scale,
            )
            page.goto(url)
            page.wait_for_selector("#losses tr")
            page.screenshot(path=target / f"dashboard-{name}.png", full_page=True)
            page.close()


def main(target: Path) -> None:
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))
        os.environ.update(MESHCACHE_RUNTIME_DIR=str(folder), MESHCACHE_CLUSTER="shop")
        workers = [stack.enter_context(run_worker(folder, host)) for host in HOSTS]
        workers[0]("create")
        for command in "join 0", f"join {len(HOSTS) - 1}", "serve":
            for worker in workers:
                worker(command)
        observer = stack.enter_context(meshcache.Node(observer=True, host_lane=False))
        watch = Watch(lambda: observer, hide_self=True)
        stack.callback(watch.stop)
        pages = Pages(watch, names=False, public=False)
        server = stack.enter_context(Server(Address("127.0.0.1", 0), pages))
        start_thread("pictures", server.serve_forever)
        stack.callback(server.shutdown)
        watch.get_view(0, "", names=False)
        workers[1]("rename")
        for _ in range(SALES):
            workers[0]("sell")
            time.sleep(SECONDS_PER_SALE)
        take_pictures(server.url, target)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
