"""What the pages of the busiest hour hold and cost, under Django and under asyncio."""

from __future__ import annotations

import os
import time

SESSIONS = [f"visitor{number:08}" for number in range(3000)]
FRAGMENT = "x" * 2000
POPULAR_FRAGMENTS = [f"popular{rank}" for rank in range(500)]
TTL = 3600
LOAD_SECONDS = 0.03
QUERY_SECONDS = 0.005
RENDER_SECONDS = float(os.environ.get("SHOP_PAGE_MS", "20")) / 1000


def render_page() -> None:
    """Use the same CPU time on any machine, holding the GIL as a template does."""
    began = time.thread_time()
    while time.thread_time() - began < RENDER_SECONDS:
        "".join(str(number) for number in range(200))
