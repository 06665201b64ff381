"""RQ, which forks for each job, and finishes the job before it stops."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import cache
from typing import NoReturn

from meshcache.lifecycle.servers.signals import find_sigterm_receiver
from meshcache.lifecycle.servers.stacks import Stack


def is_work_horse(calls: Stack) -> bool:
    """Return whether RQ has forked this process for one job."""
    return any(n.startswith("rq.") and n.endswith("main_work_horse") for n, _ in calls)


@cache
def stop_before_os_exit(stop: Callable[[], None]) -> None:
    """Replace `os._exit` in a process that runs only one job."""
    exit_now = os._exit

    def stop_and_exit(status: int) -> NoReturn:
        try:
            stop()
        finally:
            exit_now(status)

    os._exit = stop_and_exit


def is_stopping() -> bool:
    """Return whether this worker has got a signal to stop."""
    return bool(getattr(find_sigterm_receiver(), "_shutdown_requested_date", None))
