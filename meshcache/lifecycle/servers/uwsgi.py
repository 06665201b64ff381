"""uWSGI, which forks in C, and replaces a worker only when that one has exited.

Its master skips `atexit`, so a node there leaves once a worker's has joined.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any, Final, final

from meshcache.forks import notice_fork
from meshcache.lifecycle.servers.signals import rely_on
from meshcache.lifecycle.shutdown import RECYCLED, TOLD, UNEXPLAINED, Expect, Notice

_DAEMON_REMEDY: Final = (
    "If a program of attach-daemon uses a cache, begin its command with exec, let it "
    "turn SIGTERM into sys.exit(), and set reload-mercy = 30"
)


def find_worker() -> int | None:
    """Return the number of this uWSGI worker, 0 in the master, and None elsewhere."""
    read = getattr(sys.modules.get("uwsgi"), "worker_id", None)
    return None if read is None else int(read())


def is_uwsgi_master() -> bool:
    """Return whether this process is uWSGI's master, which never runs `atexit`."""
    read = getattr(sys.modules.get("uwsgi"), "masterpid", None)
    return read is not None and read() == os.getpid()


@rely_on("uWSGI")
def has_forked() -> bool:
    """Return whether this master has started a worker."""
    pids = {worker["pid"] for worker in sys.modules["uwsgi"].workers()}
    return bool(pids - {0, os.getpid()})


def has_sub_interpreters() -> bool:
    """Return whether each mounted application gets an interpreter of its own."""
    options = getattr(sys.modules.get("uwsgi"), "opt", ())
    return "mount" in options and "single-interpreter" not in options


@final
class _Module(ModuleType):
    """The module `uwsgi`, which keeps our hook if the application assigns its own.

    The first import of `uwsgidecorators` does that too.
    """

    on_worker: Any = None

    def __setattr__(self, name: str, value: Any) -> None:
        is_hook = name == "post_fork_hook"
        super().__setattr__(name, partial(_run_hooks, value) if is_hook else value)


def _run_hooks(hook: Callable[[], object] | None) -> None:
    notice_fork()
    if hook is not None:
        hook()
    if _Module.on_worker and find_worker():  # Mules and spoolers run the hook too.
        _Module.on_worker(lambda: True)


@rely_on("uWSGI")
def call_in_workers(on_worker: Callable[[Callable[[], bool]], None] | None) -> None:
    """Have each worker of this master notice its fork, and call *on_worker*."""
    _Module.on_worker, uwsgi = on_worker or _Module.on_worker, sys.modules["uwsgi"]
    if type(uwsgi) is not _Module:
        uwsgi.__class__ = _Module
        setattr(uwsgi, "post_fork_hook", getattr(uwsgi, "post_fork_hook", None))  # noqa: B010


def _read_option(name: str) -> Any:
    """Return an option's last value; 0 if it is not set, or is turned off."""
    value = sys.modules["uwsgi"].opt.get(name, 0)
    value = value[-1] if isinstance(value, list) else value
    return 0 if value in {b"false", b"off", b"no", b"0"} else value


def _read_number(name: str) -> int:
    """Return an option as uWSGI's `strtoul` does, which ignores the rest of a line."""
    value = _read_option(name)
    digits = re.match(rb"\s*\+?(\d+)", value) if isinstance(value, bytes) else None
    return int(digits[1]) if digits else 0


@rely_on("uWSGI")
def find_remedy() -> str | None:
    """Return what to change if a stop could skip a worker's `atexit`.

    That happens to a busy worker unless the stop is graceful. Its idle siblings have
    left the handover to it by then.
    """
    uwsgi = sys.modules["uwsgi"]
    if not (uwsgi.masterpid() and uwsgi.has_threads):
        return "Set master = true and enable-threads = true"
    options = "skip-atexit", "skip-atexit-teardown", "async", "gevent", "asyncio"
    if harmful := [*filter(_read_option, options)]:
        return f"Do not set {' or '.join(harmful)}"
    hook, action = "hook-master-start", "unix_signal:15 gracefully_kill_them_all"
    if "UWSGI_EMPEROR_FD" in os.environ:
        hook, action = "hook-emperor-stop", "callint:gracefully_kill_them_all 0"
    if action not in str(uwsgi.opt):
        return f"Set {hook} = {action}"
    has_daemon = _read_option("attach-daemon") or _read_option("attach-daemon2")
    return _DAEMON_REMEDY if has_daemon and not _read_option("reload-mercy") else None


def is_spooler() -> bool:
    """Return whether this is the spooler, which uWSGI kills after the workers."""
    return bool(getattr(sys.modules.get("uwsgi"), "i_am_the_spooler", bool)())


@rely_on("uWSGI")
def read_notice() -> Notice | None:
    """Return the notice of a worker that is exiting.

    uWSGI skips `atexit` in a worker that it ends in a timer, or with `die-on-term` in a
    request. That takes a moment, in which it still looks like one that will hand over.
    """
    if not (number := find_worker()):
        return None
    uwsgi = sys.modules["uwsgi"]
    workers = [*uwsgi.workers()]
    served = workers.pop(number - 1)["delta_requests"]
    if 0 < _read_number("max-requests") <= served:
        return Notice(RECYCLED if uwsgi.numproc > 1 else Expect.NOTHING)
    if any(each["status"].startswith((b"busy", b"sig")) for each in workers):
        return Notice(UNEXPLAINED | Expect.SIBLING_DIES)
    return Notice(UNEXPLAINED if uwsgi.numproc > 1 else TOLD)
