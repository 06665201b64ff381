"""Tell when this process begins to serve.

A host's entries are served only while one of its processes runs a node, so a worker
must not wait for its first request. A process serves once its main thread is in the
loop of a known server, or else once it listens on a port, whoever imported the
application. gunicorn, uWSGI and Celery have hooks for their workers instead.
"""

from __future__ import annotations

import os
import re
import sys
import threading
from collections.abc import Callable
from enum import Enum, auto
from typing import Final, TypeAlias, final

from meshcache.lifecycle.servers import apache, celery, gunicorn, rq, uwsgi
from meshcache.lifecycle.servers.signals import exit_on_sigterm, is_sigterm_handled
from meshcache.lifecycle.servers.stacks import (
    Stack,
    is_in,
    list_calls,
    list_main_calls,
    list_own_calls,
)
from meshcache.lifecycle.sockets import is_listening
from meshcache.logs import Logger

_log = Logger("meshcache.node")


class _Phase(Enum):
    LOADING = auto()
    SERVING = auto()
    SUPERVISING = auto()


_PHASES: Final = {
    _Phase.LOADING: (
        *("granian._internal.", "gunicorn.workers.base.load_wsgi", "hypercorn.utils."),
        *("uvicorn.config.", "uvicorn.lifespan.", "starlette.routing.lifespan"),
        "waitress.runner.",
    ),
    _Phase.SERVING: (
        *("celery.app.trace.", "daphne.server.", "granian.server.mt."),
        *("granian.server.mp._main", "granian.server.mp._spawn_"),
        *("gunicorn.workers.", "hypercorn.asyncio.", "hypercorn.trio.", "rq.worker."),
        *("uvicorn.server.", "waitress.server.", "waitress.task."),
    ),
    _Phase.SUPERVISING: (
        *("celery.", "granian.server.mp.", "gunicorn.", "hypercorn.run."),
        *("rq.worker_pool.", "rq.cli.workers.worker_pool", "uvicorn.supervisors."),
        "uvicorn.main.",
    ),
}
"""Prefixes of `module.function`. The innermost call that has one gives the phase."""

_JOBS: Final = ("celery.app.task.apply", "ipykernel.")
"""Prefixes of the calls that make a script look like a worker."""

_SERVERS: Final = "daphne", "granian", "hypercorn", "rq", "uvicorn", "uwsgi", "waitress"
_NETWORK_VARIABLES: Final = {"MESHCACHE_SEEDS", "MESHCACHE_BIND", "MESHCACHE_PRESET"}

IsServing: TypeAlias = Callable[[], bool] | None
"""Whether a worker serves. None if it does next, and runs no lifespan before."""


def _find_phase(calls: Stack, *, by_port: bool) -> _Phase:
    """Return what a process does. With *by_port*, an unknown server counts too."""
    for name, _ in calls:
        for phase, prefixes in _PHASES.items():
            if name.startswith(prefixes):
                return phase
    if apache.is_mod_wsgi():
        return _Phase.SERVING
    if is_in(calls, "importlib.", "uwsgi_file_"):
        return _Phase.LOADING
    if (worker := uwsgi.find_worker()) is not None:
        return _Phase.SERVING if worker else _Phase.SUPERVISING
    return _Phase.SERVING if by_port and is_listening() else _Phase.LOADING


def has_sub_interpreters() -> bool:
    """Return whether the server may run other sites in this process's interpreters."""
    return apache.is_mod_wsgi() or uwsgi.has_sub_interpreters()


def has_network_settings() -> bool:
    """Return whether the environment makes this host one of several."""
    return any(os.environ.get(name, "").strip() for name in _NETWORK_VARIABLES)


def is_serving() -> bool:
    """Return whether this process has loaded the application and takes requests."""
    phase = _find_phase(list_main_calls(), by_port=has_network_settings())
    # A master that is exiting has left its loop, but may still have its port.
    return phase is _Phase.SERVING and threading.main_thread().is_alive()


def is_worker() -> bool:
    """Return whether this process takes requests or tasks now, and outlives them."""
    calls = list_calls()
    if is_in(calls, *_JOBS) or rq.is_work_horse(calls):
        return False
    is_booted = getattr(gunicorn.find_worker(calls), "booted", False)
    serves = is_booted or _find_phase(calls, by_port=True) is _Phase.SERVING
    return serves and threading.main_thread().is_alive()


def is_loading_worker() -> bool:
    """Return whether a known server is loading the application, to serve it here."""
    calls = list_calls()
    is_known = gunicorn.find_worker(calls) or uwsgi.find_worker()
    return bool(is_known) or is_in(calls, *_PHASES[_Phase.LOADING])


def is_preloading() -> bool:
    """Return whether a server's master is loading the application, before it forks."""
    phase = _find_phase(list_own_calls(), by_port=False)
    is_master = phase is _Phase.SUPERVISING and not is_loading_worker()
    return is_master or uwsgi.find_worker() == 0


def is_in_server() -> bool:
    """Return whether this process is a server's worker, or its master."""
    calls = list_calls()
    if is_in(calls, *_JOBS) or rq.is_work_horse(calls):
        return False
    if is_loading_worker() or uwsgi.is_uwsgi_master():
        return True
    return _find_phase(calls, by_port=True) is not _Phase.LOADING


@final
class _Watcher:
    """Says whether this process starts its node unasked, as soon as it serves.

    Attributes:
        is_guessing: whether the application may yet give that node other settings.
        has_served: whether it has begun to serve. A script is watched too.
    """

    is_running = is_guessing = has_served = False


watcher: Final = _Watcher()


def watch_server(on_worker: Callable[[IsServing], None], *, is_forked: bool) -> None:
    """Call *on_worker* if this process may become a worker, and is not one yet.

    It gets a function that returns whether the process serves. With gunicorn, uWSGI and
    Celery, each worker calls it later.
    """
    calls = list_own_calls()
    if "celery.signals" in sys.modules:
        celery.call_in_workers(on_worker)
    if is_in(calls, "waitress.runner."):
        exit_on_sigterm()  # waitress does not handle that signal.
    if (worker := gunicorn.find_worker(calls)) is not None:
        gunicorn.call_once_booted(worker, on_worker)
    elif uwsgi.find_worker() == 0:
        uwsgi.call_in_workers(on_worker)
    elif apache.is_mod_wsgi():
        if not is_forked:
            on_worker(lambda: True)
    elif _may_become_worker(calls, is_forked=is_forked):
        on_worker(is_serving)


def _may_become_worker(calls: Stack, *, is_forked: bool) -> bool:
    by_port = has_network_settings()
    if not by_port and sys.modules.keys().isdisjoint(_SERVERS):
        return False
    is_main = threading.current_thread() is threading.main_thread()
    if not is_main or is_in(calls, "celery."):
        return False
    phase = _find_phase(calls, by_port=by_port)
    return phase is (_Phase.SUPERVISING if is_forked else _Phase.LOADING)


def warn_of_late_start() -> None:
    """Say how a worker can start its node earlier, if this process serves already."""
    calls = list_calls()
    if _find_phase(calls, by_port=True) is not _Phase.SERVING:
        return
    modules = sys.modules
    if "meshcache.integrations.django" in modules and "meshcache.apps" not in modules:
        advice = 'Add "meshcache" to INSTALLED_APPS'
    elif is_in(calls, "rq.worker."):
        advice = "Pass a module that defines your caches to `rq worker --config`"
    else:
        advice = "Call meshcache.start() when the worker starts"
    _log.warn_once(
        "This worker joined the cluster only when it first used a cache. While no "
        "worker has done so, as after a reload, the other hosts cannot read this "
        f"host's entries or hand theirs over to it. {advice}."
    )
    warn_of_abrupt_stop()


def warn_of_abrupt_stop(remedy: str | None = None) -> None:
    """Name the option that could keep this process from handing the entries over."""
    if remedy := remedy or _find_remedy():
        _log.warn_once(
            "A stop of this server can end it before it has handed this host's entries "
            f"over. {remedy}."
        )


def _find_remedy() -> str | None:
    if number := uwsgi.find_worker():
        return uwsgi.find_remedy() if number == 1 else None
    # Granian's workers are spawned with its command line, but do not get this setting.
    options = [
        *sys.argv,
        "--kill-timeout",
        os.getenv("GRANIAN_WORKERS_KILL_TIMEOUT", ""),
    ]
    if "granian" in sys.modules and re.search(
        r"-kill-timeout.\ds?\b", " ".join(options)
    ):
        return "Give Granian a --workers-kill-timeout of at least 10 seconds"
    calls = list_main_calls()
    is_known = gunicorn.find_worker(calls) or is_in(calls, *_PHASES[_Phase.SERVING])
    may_lack_handler = is_in(calls, "waitress.") or (not is_known and is_listening())
    if may_lack_handler and not is_sigterm_handled():
        return (
            "Call signal.signal(signal.SIGTERM, lambda *_: sys.exit()) before it serves"
        )
    return gunicorn.find_remedy()
