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
from meshcache.lifecycle.servers.signals import find_sigterm_receiver, rely_on
from meshcache.lifecycle.servers.stacks import Stack, is_in, list_main_calls
from meshcache.lifecycle.shutdown import LEAVE_SHARE, RECYCLED, TOLD, Expect, Notice

MIN_TIMEOUT: Final = 10
MAX_FORK_LEAD: Final = 1.0
"""The seconds from the last fork of a reload to its signal for the old workers."""

_WSGI_WORKERS: Final = [f"gunicorn.workers.{n}" for n in ("ggevent", "gthread", "sync")]


@final
class _Found:
    """Remembers gunicorn's worker object, because a greenlet's stack lacks it."""

    worker: Any = None


def find_worker(calls: Stack) -> Any:
    """Return the worker of this process or of its parent, or None."""
    for name, frame in calls:
        if name.startswith("gunicorn.") and name.endswith(".arbiter.spawn_worker"):
            _Found.worker = frame.f_locals.get("worker")
    if _Found.worker is None:
        _Found.worker = find_sigterm_receiver("gunicorn.workers")
    return _Found.worker


@rely_on("gunicorn")
def call_once_booted(worker: Any, on_worker: Callable[[Any], None]) -> None:
    """Call *on_worker* once the worker has changed its user and applied gevent."""
    if not worker.booted and "run" not in vars(worker):
        run, is_wsgi = worker.run, type(worker).__module__ in _WSGI_WORKERS

        def call_and_run() -> None:
            on_worker(None if is_wsgi else lambda: True)
            run()

        worker.run = call_and_run


@rely_on("gunicorn")
def is_stopping() -> bool:
    """Return whether this worker, or this preloading master, is about to exit."""
    if (worker := _Found.worker) is not None:
        return not worker.alive
    is_master = "gunicorn.arbiter" in sys.modules
    return is_master and is_in(list_main_calls(), "gunicorn.arbiter.stop")


@rely_on("gunicorn")
def find_remedy() -> str | None:
    """Return, in the first worker, what to change if a handover would lack time."""
    worker = _Found.worker
    is_short = worker and worker.age == 1 and worker.cfg.graceful_timeout < MIN_TIMEOUT
    return f"Raise --graceful-timeout to at least {MIN_TIMEOUT}" if is_short else None


def _is_reload(workers: int, signal_age: float) -> bool:
    """Return whether gunicorn has forked a new set of workers to replace this one's.

    *workers* is the size of the old set, and *signal_age* the seconds since SIGTERM.
    """
    leads = [age - signal_age for age in list_workers(only_younger=True).values()]
    if sum(lead < LOADING_TIMEOUT for lead in leads) >= workers:
        return True
    # The new set may be smaller. It runs beside the old one, unlike a recycled worker.
    is_recent = any(lead < MAX_FORK_LEAD for lead in leads)
    return is_recent and len(list_workers()) >= workers


@rely_on("gunicorn")
def read_notice(since: float, noticed_at: float, *, is_told: bool) -> Notice | None:
    """Return the notice of a stop whose signal came between *since* and *noticed_at*.

    A worker normally shows that it has got SIGTERM by clearing `alive`. uvicorn's
    worker class never does, so the caller sets *is_told* if uvicorn has got the signal.
    """
    worker = _Found.worker
    if worker is None or worker.pid != os.getpid():
        return Notice(TOLD) if is_stopping() else None
    is_dirty = "dirty" in type(worker).__module__  # It counts no requests.
    if is_told or (not worker.alive and (is_dirty or worker.nr < worker.max_requests)):
        now, timeout = monotonic(), worker.cfg.graceful_timeout
        timeout = min(timeout, worker.cfg.dirty_graceful_timeout if is_dirty else NEVER)
        # Counting from `since` is safe, but could use up all of a short timeout.
        deadline = max(since, noticed_at - LEAVE_SHARE * timeout) + timeout
        if _is_reload(worker.cfg.workers, now - since):
            return Notice(TOLD | Expect.RELOAD)
        # In a stop, gunicorn would have killed this worker at the deadline.
        return Notice(TOLD, NEVER if now > deadline else deadline)
    return Notice(RECYCLED if worker.cfg.workers > 1 else Expect.LOADING_WORKER)
