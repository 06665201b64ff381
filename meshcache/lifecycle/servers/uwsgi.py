"""uWSGI, which forks in C, and replaces a worker only when that one has exited.

Its master skips `atexit`, so a node there leaves once a worker's has joined.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import Any

from meshcache.forks import notice_fork
from meshcache.lifecycle.servers.signals import warn_once
from meshcache.lifecycle.shutdown import RECYCLED, TOLD, UNEXPLAINED, Expect, Notice


def find_worker() -> int | None:
    """Return the number of this uWSGI worker, 0 in the master, and None elsewhere."""
    read = getattr(sys.modules.get("uwsgi"), "worker_id", None)
    return None if read is None else int(read())


def is_uwsgi_master() -> bool:
    """Return whether this process is uWSGI's master, which never runs `atexit`."""
    read = getattr(sys.modules.get("uwsgi"), "masterpid", None)
    return read is not None and read() == os.getpid()


def has_sub_interpreters() -> bool:
    """Return whether each mounted application gets an interpreter of its own."""
    options = getattr(sys.modules.get("uwsgi"), "opt", ())
    return "mount" in options and "single-interpreter" not in options


@cache
def call_in_workers(on_worker: Callable[[Callable[[], bool]], None] | None) -> None:
    """Have each worker of this master notice its fork, and call *on_worker*."""
    uwsgi: Any = sys.modules["uwsgi"]
    decorators = sys.modules.get("uwsgidecorators")
    earlier = None if decorators else getattr(uwsgi, "post_fork_hook", None)

    def hook() -> None:
        notice_fork()
        if earlier is not None:
            earlier()
        if on_worker is not None:
            on_worker(lambda: True)

    if decorators:
        decorators.postfork(hook)
    else:
        uwsgi.post_fork_hook = hook


def warn_of_reload_on_sigterm() -> None:
    """Warn, in the first worker, if SIGTERM would not stop the server."""
    uwsgi = sys.modules["uwsgi"]
    has_setting = "die-on-term" in uwsgi.opt or "unix_signal:15" in str(uwsgi.opt)
    if find_worker() == 1 and not has_setting and uwsgi.version_info < (2, 1):
        warn_once(
            "uWSGI takes SIGTERM for a reload, so a process manager will kill it "
            "before it has handed this host's entries over. Set hook-master-start "
            "= unix_signal:15 gracefully_kill_them_all."
        )


def read_notice() -> Notice | None:
    """Return the notice of a worker that is exiting."""
    if not (number := find_worker()):
        return None
    uwsgi = sys.modules["uwsgi"]
    with suppress(LookupError, TypeError, ValueError):
        served = uwsgi.workers()[number - 1]["delta_requests"]
        if 0 < int(uwsgi.opt["max-requests"]) <= served:
            return Notice(RECYCLED if uwsgi.numproc > 1 else Expect.NOTHING)
    return Notice(UNEXPLAINED if uwsgi.numproc > 1 else TOLD)
