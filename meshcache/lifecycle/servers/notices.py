"""Ask the server whether this process is stopping, and hook its ways of exiting.

A server's deadline counts from its signal, but no server records when that came. So a
node checks at each heartbeat: the signal came after the last check that found the
server running, and before the first that found it stopping. `_Checked` has both times.
"""

from __future__ import annotations

import atexit
import logging
import os
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Final, NoReturn, TypeAlias, final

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
from meshcache.lifecycle.servers.stacks import is_in, list_calls, list_own_calls
from meshcache.lifecycle.shutdown import TOLD, UNEXPLAINED, Notice
from meshcache.logs import copy_warnings_to_stderr

_Hook: TypeAlias = Callable[[], None]

_FORKS: Final = (
    "multiprocessing.popen_fork.",
    "multiprocessing.forkserver.",
    "billiard.",
)
"""Prefixes of the calls that end a child with `os._exit`. A spawned one exits."""
_LAST_PRIORITY: Final = -1000
_OS_EXIT: Final = os._exit


@final
class _Checked:
    running_at, stopping_at = 0.0, NEVER
    is_exiting = False


def call_at_exit(stop: _Hook, hand_over: _Hook, leave: _Hook) -> None:
    """Call *stop* after all functions of `atexit`, whenever they were registered.

    Those run in reverse order, and none can be put first. But CPython releases their
    arguments after the last has run, while other threads still work.

    One of them may end the logging, hang, or end the process, so the stop is prepared.

    Args:
        stop: stops all nodes. It also runs if such a function calls `os._exit`.
        hand_over: runs before the functions that are registered already.
        leave: runs before all functions, if `os._exit` itself is one of them.
    """
    exiting: set[int] = set()

    def stop_once() -> None:
        """Leave a watchdog's `os._exit` alone, and one that interrupts the stop."""
        if threading.get_ident() in exiting:
            exiting.clear()
            stop()

    def prepare_exit() -> None:
        _note_exit()
        copy_warnings_to_stderr()
        exiting.add(threading.get_ident())
        if _is_exit_function(_OS_EXIT):
            leave()
        _stop_before_os_exit(stop_once)

    class Last:
        def __del__(self) -> None:
            try:
                exiting.clear()
                stop()
            finally:
                logging.shutdown()

    def begin_exit() -> None:
        _note_exit()
        atexit.register(id, Last())
        hand_over()

    atexit.unregister(logging.shutdown)  # The stop may have to warn.
    atexit.register(begin_exit)
    if not threading.main_thread().is_alive():  # It may be too late for begin_exit.
        atexit.register(id, Last())
    # This hook runs just before `atexit`, so what it registers there comes first.
    with suppress(RuntimeError):  # The exit has begun.
        threading._register_atexit(atexit.register, prepare_exit)  # type: ignore[attr-defined]  # noqa: SLF001


def _is_exit_function(function: object) -> bool:
    """Return whether `atexit` will call *function*. Only `unregister` shows them."""
    seen: list[object] = []

    class Viewer:  # noqa: PLW1641
        def __call__(self) -> None: ...

        def __eq__(self, other: object) -> bool:
            seen.append(other.func if isinstance(other, partial) else other)
            return False

    atexit.unregister(Viewer())
    return any(each is function for each in seen)


def follow_server(stop: _Hook, stop_job: _Hook, pause: _Hook, drain: _Hook) -> None:
    """Hook the exits that skip `atexit`. Call this whenever a node starts.

    Args:
        stop: stops all nodes.
        stop_job: stops them faster, because RQ's next job waits for this exit.
        pause: stops those that have other hosts, until their next use.
        drain: hands the entries over, and leaves the nodes running.
    """
    _Checked.running_at, _Checked.stopping_at = monotonic(), NEVER
    _Checked.is_exiting = False
    calls = list_calls()
    gunicorn.find_worker(calls)
    hypercorn.read_notice()  # This warns now if its release is unknown.
    if apache.is_mod_wsgi():
        apache.call_at_shutdown(drain)
    if uwsgi.find_worker() == 0:
        uwsgi.call_in_workers(None)
    if rq.is_work_horse(calls):
        _stop_before_os_exit(stop_job)
    is_hooked = "celery.signals" not in sys.modules or celery.call_at_exit(stop, pause)
    if not is_hooked or is_in(calls, "gunicorn.dirty.worker."):
        _stop_before_os_exit(stop)
    is_child = _is_child("multiprocessing.process") or _is_child("billiard.process")
    if is_child and (util := sys.modules.get("multiprocessing.util")):
        util.Finalize(None, _note_exit, exitpriority=0)
        util.Finalize(None, _end_child, (stop,), exitpriority=_LAST_PRIORITY)


def _is_child(module: str) -> bool:
    find = getattr(sys.modules.get(module), "current_process", None)
    return find is not None and find().name != "MainProcess"


def _note_exit() -> None:
    """Let the handover begin without the exit, if the rest of that is slow."""
    _Checked.is_exiting = True


def _end_child(stop: _Hook) -> None:
    if is_in(list_own_calls(), *_FORKS):
        stop()


@cache
def _stop_before_os_exit(stop: _Hook) -> None:
    exit_now = os._exit

    def stop_and_exit(status: int) -> NoReturn:
        try:
            stop()
        finally:
            exit_now(status)

    os._exit = stop_and_exit


def poll_server() -> bool:
    """Run the heartbeat's check; return whether the server or the process stops."""
    uvicorn.install_hook_if_imported()
    now = monotonic()
    is_stopping = gunicorn.is_stopping() or uvicorn.is_stopping() or rq.is_stopping()
    is_stopping = is_stopping or _Checked.is_exiting
    _Checked.stopping_at = min(_Checked.stopping_at, now) if is_stopping else NEVER
    if not is_stopping:
        _Checked.running_at = now
    return is_stopping


def read_notice(*, is_told: bool = False) -> Notice:
    """Return the server's notice. With *is_told*, assume that it has got SIGTERM."""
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
