"""Celery, whose pool ends with `os._exit`, and which uses `exec` for a reload."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import cache
from typing import Any, Final, final

from meshcache.host.lingering import list_workers
from meshcache.lifecycle.servers.signals import rely_on
from meshcache.lifecycle.shutdown import RECYCLED, Expect, Notice

_EXIT_TO_RECYCLE: Final = 155
"""The status of a process that has reached its limit of tasks or of memory."""


@final
class _Exit:
    status: object = None
    has_siblings = False


@cache
@rely_on("Celery")
def call_in_workers(on_worker: Callable[[Callable[[], bool]], None]) -> None:
    """Have each process that runs tasks call *on_worker* when it starts."""
    signals = sys.modules["celery.signals"]

    def on_child_start(**_: object) -> None:
        _Exit.has_siblings = bool(list_workers())
        on_worker(lambda: True)

    @rely_on("Celery")
    def on_ready(sender: Any, **_: object) -> None:
        if not type(sender.pool).__module__.endswith(".prefork"):
            on_worker(lambda: True)

    signals.worker_process_init.connect(on_child_start, weak=False)
    signals.worker_ready.connect(on_ready, weak=False)


@rely_on("Celery")
def call_at_exit(stop: Callable[[], None], pause: Callable[[], None]) -> bool:
    """Call *stop* as a pool's process ends, and *pause* as the main one does.

    Each call moves them behind the application's receivers, which may use a cache.
    """

    def on_exit(exitcode: object = None, **_: object) -> None:
        _Exit.status = exitcode
        stop()

    signals = sys.modules["celery.signals"]
    for signal, receiver in (
        (signals.worker_process_shutdown, on_exit),
        (signals.worker_shutdown, lambda **_: pause()),
    ):
        signal.disconnect(dispatch_uid=__name__)
        signal.connect(receiver, weak=False, dispatch_uid=__name__)
    return True


def read_notice() -> Notice | None:
    """Return the notice of a process that its pool is going to replace."""
    if _Exit.status != _EXIT_TO_RECYCLE:
        return None
    return Notice(RECYCLED if _Exit.has_siblings or list_workers() else Expect.NOTHING)
