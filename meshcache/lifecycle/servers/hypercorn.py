"""Hypercorn, which in a stop ends all its workers once the first has exited."""

from __future__ import annotations

import sys

from meshcache.lifecycle.servers.signals import rely_on
from meshcache.lifecycle.shutdown import RECYCLED, Expect, Notice


@rely_on("Hypercorn")
def read_notice() -> Notice | None:
    """Return the notice of one of its workers."""
    if "hypercorn" not in sys.modules or "multiprocessing" not in sys.modules:
        return None
    process = vars(sys.modules["multiprocessing"].current_process())
    if not getattr(process.get("_target"), "__module__", "").startswith("hypercorn."):
        return None
    event, config = process["_kwargs"]["shutdown_event"], process["_kwargs"]["config"]
    if event.is_set():
        return Notice(Expect.NEW_HOST | Expect.SIBLINGS_STOP)
    if config.max_requests is None:
        return None
    return Notice(RECYCLED if config.workers > 1 else Expect.NOTHING)
