"""gunicorn, which kills its workers `graceful_timeout` after it has told them to stop.

For a reload it starts the new workers first, and then sets no such deadline. It
replaces a worker that reaches `max_requests` only when that one has exited.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any, Final, final

from meshcache.clock import NEVER, monotonic
from meshcache.config.timers import LOADING_TIMEOUT
from meshcache.host.lingering import list_workers
from meshcache.lifecycle.servers.signals import find_sigterm_receiver
from meshcache.lifecycle.servers.stacks import Stack, is_in, list_main_calls
from meshcache.lifecycle.shutdown import LEAVE_SHARE, RECYCLED, TOLD, Expect, Notice

MAX_FORK_LEAD: Final = 1.0
"""The seconds from the last fork of a reload to its signal for the old workers."""

_WSGI_WORKERS: Final = {
    f"gunicorn.workers.{name}" for name in ("ggevent", "gthread", "sync")
}


@final
class _Found:
    """This process's worker, which a greenlet's stack does not show."""

    worker: Any = None


def find_worker(calls: Stack) -> Any:
    """Return the worker of this process or of its parent, or None."""
    for name, frame in calls:
        if name == "gunicorn.arbiter.spawn_worker":
            _Found.worker = frame.f_locals.get("worker")
    if _Found.worker is None and "gunicorn.workers" in sys.modules:
        receiver = find_sigterm_receiver()
        _Found.worker = receiver if hasattr(receiver, "booted") else None
    return _Found.worker


def runs_lifespan(worker: Any) -> bool:
    """Return whether a worker may run an ASGI lifespan before it serves."""
    return type(worker).__module__ not in _WSGI_WORKERS


def call_once_booted(worker: Any, call: Callable[[], None]) -> None:
    """Wait for a gunicorn worker, which may yet change its user or apply gevent."""
    if not getattr(worker, "booted", True) and "run" not in vars(worker):
        run = worker.run

        def call_and_run() -> None:
            call()
            run()

        worker.run = call_and_run


def is_stopping() -> bool:
    """Return whether this worker, or this preloading master, is about to exit."""
    if (worker := _Found.worker) is not None:
        return not worker.alive
    is_master = "gunicorn.arbiter" in sys.modules
    return is_master and is_in(list_main_calls(), "gunicorn.arbiter.stop")


def _is_reload(workers: int, signal_age: float) -> bool:
    """Return whether a new set has been forked to replace this many *workers*."""
    leads = [age - signal_age for age in list_workers(only_younger=True).values()]
    if sum(lead < LOADING_TIMEOUT for lead in leads) >= workers:
        return True
    # The new set may be smaller. Unlike recycling, it adds to the old workers.
    return (
        any(lead < MAX_FORK_LEAD for lead in leads) and len(list_workers()) >= workers
    )


def read_notice(since: float, noticed_at: float, *, is_told: bool) -> Notice | None:
    """Return the notice of a process that began to stop between these times.

    uvicorn's worker never clears `alive`, so uvicorn must say that it *is_told*.
    """
    worker = _Found.worker
    if worker is None or worker.pid != os.getpid():
        return Notice(TOLD) if is_stopping() else None
    if is_told or (not worker.alive and worker.nr < worker.max_requests):
        now, timeout = monotonic(), worker.cfg.graceful_timeout
        # Assuming the earlier time could leave nothing of a short timeout.
        deadline = max(since, noticed_at - LEAVE_SHARE * timeout) + timeout
        if _is_reload(worker.cfg.workers, now - since):
            return Notice(TOLD | Expect.RELOAD)
        # A worker that has outlived its deadline did not get its signal in a stop.
        return Notice(TOLD, NEVER if now > deadline else deadline)
    return Notice(RECYCLED if worker.cfg.workers > 1 else Expect.LOADING_WORKER)
