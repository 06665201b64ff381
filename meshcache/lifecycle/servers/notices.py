"""Ask the servers whether this process stops, and hook their ways out of it.

No server records when it got its signal. A node checks at least at each heartbeat, and
so knows two times between which the signal came.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import final

from meshcache.clock import NEVER, monotonic
from meshcache.lifecycle.servers import (
    apache,
    celery,
    gunicorn,
    hypercorn,
    rq,
    uvicorn,
    uwsgi,
)
from meshcache.lifecycle.servers.stacks import list_calls
from meshcache.lifecycle.shutdown import TOLD, UNEXPLAINED, Notice


@final
class _Checked:
    running_at, stopping_at = 0.0, NEVER


def follow_server(
    *, stop: Callable[[], None], stop_job: Callable[[], None], drain: Callable[[], None]
) -> None:
    """Prepare for the exits that skip `atexit`, because a node starts now.

    Args:
        stop: ends all nodes.
        stop_job: the same in a process for whose exit the next job waits.
        drain: hands the entries over, while the process goes on.
    """
    _Checked.running_at, _Checked.stopping_at = monotonic(), NEVER
    calls = list_calls()
    gunicorn.find_worker(calls)
    hypercorn.read_notice()  # If it will not be able to tell, it says so now.
    apache.call_at_shutdown(drain)
    if uwsgi.find_worker() == 0:
        uwsgi.call_in_workers(None)
    if rq.is_work_horse(calls):
        rq.stop_before_os_exit(stop_job)
    if "celery.signals" in sys.modules:
        celery.call_at_exit(stop)
    for name in ("multiprocessing.util", "billiard.util"):
        if (util := sys.modules.get(name)) is not None:
            util.Finalize(None, stop, exitpriority=0)


def is_server_stopping() -> bool:
    """Return whether the server is only waiting for its connections or its job."""
    now = monotonic()
    is_stopping = gunicorn.is_stopping() or uvicorn.is_stopping() or rq.is_stopping()
    _Checked.stopping_at = min(_Checked.stopping_at, now) if is_stopping else NEVER
    if not is_stopping:
        _Checked.running_at = now
    return is_stopping


def read_notice(*, is_told: bool = False) -> Notice:
    """Return what the server says of a stop of this process."""
    is_told = is_told or uvicorn.is_stopping() or rq.is_stopping()
    _Checked.stopping_at = noticed_at = min(_Checked.stopping_at, monotonic())
    return (
        apache.read_notice()
        or gunicorn.read_notice(_Checked.running_at, noticed_at, is_told=is_told)
        or hypercorn.read_notice()
        or celery.read_notice()
        or uwsgi.read_notice()
        or Notice(TOLD if is_told else UNEXPLAINED)
    )
