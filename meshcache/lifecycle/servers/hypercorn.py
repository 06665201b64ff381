"""Hypercorn, which in a stop ends all its workers once the first has exited."""

from __future__ import annotations

import sys

from meshcache.lifecycle.servers.signals import warn_of_unknown_release
from meshcache.lifecycle.shutdown import RECYCLED, Expect, Notice


def read_notice() -> Notice | None:
    """Return the notice of one of its workers, or warn if that cannot be known."""
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is None or "hypercorn" not in sys.modules:
        return None
    process = multiprocessing.current_process()
    target = getattr(getattr(process, "_target", None), "__module__", "")
    if not target.startswith("hypercorn."):
        return None
    event = getattr(process, "_kwargs", {}).get("shutdown_event")
    if event is None:
        warn_of_unknown_release("Hypercorn", "Run it with one worker")
        return None
    if event.is_set():
        return Notice(Expect.NEW_HOST | Expect.SIBLINGS_STOP)
    config = process._kwargs.get("config")  # noqa: SLF001
    if getattr(config, "max_requests", None) is None:
        return None
    return Notice(RECYCLED if config.workers > 1 else Expect.NOTHING)
