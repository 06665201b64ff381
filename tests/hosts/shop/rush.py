"""What the pages of the busiest hour hold and cost, under Django and under asyncio."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

SESSIONS = [f"visitor{number:08}" for number in range(3000)]
FRAGMENT = "x" * 2000
POPULAR_FRAGMENTS = [f"popular{rank}" for rank in range(500)]
TTL = 3600
LOAD_SECONDS = 0.03
QUERY_SECONDS = 0.005
RENDER_SECONDS = float(os.environ.get("SHOP_PAGE_MS", "20")) / 1000


class Report:
    """What one page tells the benchmark."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.version: int | None = None
        self.loads = self.failed_writes = 0
        self.cache_seconds = 0.0

    @contextmanager
    def time_cache_calls(self) -> Iterator[None]:
        began = time.monotonic()
        yield
        self.cache_seconds += time.monotonic() - began

    @contextmanager
    def count_load(self) -> Iterator[None]:
        """Count a loader, whose time is not that of the cache call around it."""
        began = time.monotonic()
        yield
        self.cache_seconds -= time.monotonic() - began
        self.loads += 1


def render_page() -> None:
    """Use the same CPU time on any machine, holding the GIL as a template does."""
    began = time.thread_time()
    while time.thread_time() - began < RENDER_SECONDS:
        "".join(str(number) for number in range(200))
