"""RQ, which forks for each job, and finishes the job before it stops."""

from __future__ import annotations

from meshcache.lifecycle.servers.signals import find_sigterm_receiver, rely_on
from meshcache.lifecycle.servers.stacks import Stack


def is_work_horse(calls: Stack) -> bool:
    """Return whether RQ has forked this process for one job."""
    return any(n.startswith("rq.") and n.endswith("main_work_horse") for n, _ in calls)


@rely_on("RQ")
def is_stopping() -> bool:
    """Return whether this worker has got a signal to stop."""
    worker = find_sigterm_receiver("rq.worker")
    return worker is not None and bool(worker._shutdown_requested_date)  # noqa: SLF001
