"""Follow the application server that runs this process.

**Starting.** A host's entries are served only while one of its processes runs a node,
so a worker must not wait for its first request. A process serves once its main thread
is in the loop of a known server, or else once it listens on a port, whoever imported
the application. gunicorn, uWSGI and Celery have hooks for their workers instead.

**Stopping.** Nodes stop when their process exits normally, whatever the server. These
would cut that short:

- gunicorn, uvicorn and RQ wait for open connections, perhaps until they are killed. So
  the handover begins when they have been told to stop.
- After a graceful shutdown, uvicorn restores the previous signal handlers and raises
  the signals that it has caught again. By default SIGTERM then skips `atexit`. A
  handler of our own would be among those that uvicorn replaces.
- Hypercorn terminates all its workers as soon as the first has exited.
- uWSGI's master skips `atexit`, so its node leaves once a worker's has joined.
- Apache kills its daemons 3 s after it has told them to stop, and only then starts new
  ones. So they wait for nothing before their handover.
- waitress does not handle SIGTERM, and RQ's jobs end with `os._exit`.
"""

from __future__ import annotations

import gc
import operator
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from enum import Enum, auto
from functools import cache, partial
from pathlib import Path
from types import FrameType, ModuleType
from typing import Any, Final, NoReturn, TypeAlias, TypeVar, final

from meshcache.config.timers import KILL_MARGIN
from meshcache.forks import notice_fork
from meshcache.lifecycle.sockets import is_listening
from meshcache.logs import Logger
from meshcache.model import ProcessKind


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

_SERVERS: Final = {
    "daphne",
    "granian",
    "hypercorn",
    "rq",
    "uvicorn",
    "uwsgi",
    "waitress",
}

_WSGI_WORKERS: Final = {
    f"gunicorn.workers.{name}" for name in ("ggevent", "gthread", "sync")
}

_NETWORK_VARIABLES: Final = {"MESHCACHE_SEEDS", "MESHCACHE_BIND", "MESHCACHE_PRESET"}

_log = Logger("meshcache.node")

IsServing: TypeAlias = Callable[[], bool] | None
"""Whether a worker serves. None if it does next, and runs no lifespan before."""
_Result = TypeVar("_Result")
_Stack: TypeAlias = list[tuple[str, FrameType]]


def _read_frames(read: Callable[[], _Result]) -> _Result:
    """Call a compiled function that creates frame objects, with no collection in it.

    Python 3.11 can collect garbage in any allocation. In `sys._current_frames` that
    can deadlock the process (CPython issue 106883). In `f_back` a finalizer can let
    the frame's thread run on.
    """
    if sys.version_info >= (3, 12) or not gc.isenabled():
        return read()
    # No bytecode runs between these, so no fork or interrupt finds the collector off.
    steps: list[Callable[[], Any]] = [gc.disable, read, gc.enable]
    try:
        result: _Result = [*map(operator.call, steps)][1]
    finally:
        gc.enable()  # An audit hook may raise.
    return result


def _list_calls(frame: FrameType | None) -> _Stack:
    """Return the `module.function` and the frame of each call, innermost first."""
    calls = []
    while frame is not None:
        name = f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"
        calls.append((name, frame))
        frame = _read_frames(partial(getattr, frame, "f_back"))
    return calls


def _list_own_calls() -> _Stack:
    return _list_calls(sys._getframe(1))  # noqa: SLF001


def _list_main_calls() -> _Stack:
    frames = _read_frames(sys._current_frames)  # noqa: SLF001
    main = frames.get(threading.main_thread().ident or 0)
    frames.clear()  # It is in a cycle, and would keep the locals of all threads.
    return _list_calls(main)


def _is_in(calls: _Stack, *prefixes: str) -> bool:
    return any(name.startswith(prefixes) for name, _ in calls)


def _find_phase(calls: _Stack, *, by_port: bool) -> _Phase:
    """Return what a process does. With *by_port*, an unknown server counts too."""
    for name, _ in calls:
        for phase, prefixes in _PHASES.items():
            if name.startswith(prefixes):
                return phase
    if is_mod_wsgi():
        return _Phase.SERVING
    if _is_in(calls, "importlib.", "uwsgi_file_"):
        return _Phase.LOADING
    if (worker := _find_uwsgi_worker()) is not None:
        return _Phase.SERVING if worker else _Phase.SUPERVISING
    return _Phase.SERVING if by_port and is_listening() else _Phase.LOADING


def is_mod_wsgi() -> bool:
    """Return whether Apache runs this process. Only its workers load applications."""
    return hasattr(sys.modules.get("mod_wsgi"), "process_group")


def has_sub_interpreters() -> bool:
    """Return whether the server may run other sites in this process's interpreters."""
    options = getattr(sys.modules.get("uwsgi"), "opt", ())
    return is_mod_wsgi() or ("mount" in options and "single-interpreter" not in options)


def _find_uwsgi_worker() -> int | None:
    """Return the number of this uWSGI worker, 0 in the master, and None elsewhere."""
    read = getattr(sys.modules.get("uwsgi"), "worker_id", None)
    return None if read is None else int(read())


@cache
def _warn_once(message: str) -> None:
    _log.warning(message)


@final
class _Gunicorn:
    """This process's gunicorn worker, which a greenlet's stack does not show."""

    worker: Any = None

    @classmethod
    def find_worker(cls, calls: _Stack) -> Any:
        for name, frame in calls:
            if name == "gunicorn.arbiter.spawn_worker":
                cls.worker = frame.f_locals.get("worker")
        if cls.worker is None and "gunicorn.workers" in sys.modules:
            handler = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
            cls.worker = handler if hasattr(handler, "booted") else None
        return cls.worker


# --- starting --------------------------------------------------------------------


def has_network_settings() -> bool:
    """Return whether the environment makes this host one of several."""
    return not _NETWORK_VARIABLES.isdisjoint(os.environ)


def is_serving() -> bool:
    """Return whether this process has loaded the application and takes requests."""
    phase = _find_phase(_list_main_calls(), by_port=has_network_settings())
    # A master that is exiting has left its loop, but may still have its port.
    return phase is _Phase.SERVING and threading.main_thread().is_alive()


def is_worker() -> bool:
    """Return whether this process takes requests or tasks now, and outlives them."""
    calls = _list_own_calls() + _list_main_calls()
    if _is_in(calls, *_JOBS) or _is_work_horse(calls):
        return False
    is_booted = getattr(_Gunicorn.find_worker(calls), "booted", False)
    serves = is_booted or _find_phase(calls, by_port=True) is _Phase.SERVING
    return serves and threading.main_thread().is_alive()


def is_loading_worker() -> bool:
    """Return whether a known server is loading the application, to serve it here."""
    calls = _list_own_calls() + _list_main_calls()
    is_known = _Gunicorn.find_worker(calls) or _find_uwsgi_worker()
    return bool(is_known) or _is_in(calls, *_PHASES[_Phase.LOADING])


def _is_work_horse(calls: _Stack) -> bool:
    """Return whether RQ has forked this process for one job."""
    return any(n.startswith("rq.") and n.endswith("main_work_horse") for n, _ in calls)


@final
class _Watcher:
    """Says whether this process starts its node unasked, as soon as it serves.

    Attributes:
        is_guessing: whether the application may yet give that node other settings.
        has_served: whether it has begun to serve. A script is watched too.
    """

    is_running = is_guessing = has_served = False

    def is_worker(self, kind: ProcessKind) -> bool:
        """Return whether this process, which is of *kind*, is a server's worker."""
        return self.is_running and kind is ProcessKind.SERVING


watcher: Final = _Watcher()


def watch_server(on_worker: Callable[[IsServing], None], *, is_forked: bool) -> None:
    """Call *on_worker* if this process may become a worker, and is not one yet.

    It gets a function that returns whether the process serves. With gunicorn, uWSGI and
    Celery, each worker calls it later.
    """
    calls = _list_own_calls()
    if "celery.signals" in sys.modules:
        _call_in_celery_workers(on_worker)
    if _is_in(calls, "waitress.runner."):
        _exit_on_sigterm()
    if (worker := _Gunicorn.find_worker(calls)) is not None:
        is_wsgi = type(worker).__module__ in _WSGI_WORKERS
        _call_once_booted(worker, lambda: on_worker(None if is_wsgi else lambda: True))
    elif _find_uwsgi_worker() == 0:
        _call_after_uwsgi_fork(on_worker)
    elif is_mod_wsgi():
        if not is_forked:
            on_worker(lambda: True)
    elif _may_become_worker(calls, is_forked=is_forked):
        on_worker(is_serving)


def _may_become_worker(calls: _Stack, *, is_forked: bool) -> bool:
    by_port = has_network_settings()
    if not by_port and _SERVERS.isdisjoint(sys.modules):
        return False
    is_main = threading.current_thread() is threading.main_thread()
    if not is_main or _is_in(calls, "celery."):
        return False
    phase = _find_phase(calls, by_port=by_port)
    return phase is (_Phase.SUPERVISING if is_forked else _Phase.LOADING)


def _call_once_booted(worker: Any, call: Callable[[], None]) -> None:
    """Wait for a gunicorn worker, which may yet change its user or apply gevent."""
    if not getattr(worker, "booted", True) and "run" not in vars(worker):
        run = worker.run

        def call_and_run() -> None:
            call()
            run()

        worker.run = call_and_run


@cache
def _call_after_uwsgi_fork(on_worker: Callable[[IsServing], None] | None) -> None:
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


@cache
def _call_in_celery_workers(on_worker: Callable[[IsServing], None]) -> None:
    signals = sys.modules["celery.signals"]

    def on_child_start(**_: object) -> None:
        on_worker(lambda: True)

    def on_ready(sender: Any, **_: object) -> None:
        if not type(sender.pool).__module__.endswith(".prefork"):
            on_worker(lambda: True)

    signals.worker_process_init.connect(on_child_start, weak=False)
    signals.worker_ready.connect(on_ready, weak=False)


def warn_of_late_start() -> None:
    """Say how a worker can start its node earlier, if this process serves already."""
    calls = _list_own_calls() + _list_main_calls()
    if _find_phase(calls, by_port=True) is not _Phase.SERVING:
        return
    modules = sys.modules
    if "meshcache.integrations.django" in modules and "meshcache.apps" not in modules:
        advice = 'Add "meshcache" to INSTALLED_APPS'
    elif _is_in(calls, "rq.worker."):
        advice = "Pass a module that defines your caches to `rq worker --config`"
    else:
        advice = "Call meshcache.start() when the worker starts"
    _warn_once(
        "This worker joined the cluster only when it first used a cache. While no "
        "worker has done so, as after a reload, the other hosts cannot read this "
        f"host's entries or hand theirs over to it. {advice}."
    )
    warn_of_abrupt_stop()


# --- stopping --------------------------------------------------------------------


def follow_server(stop: Callable[[], None]) -> None:
    """Prepare for the server of a node that starts now; *stop* ends a job's nodes."""
    calls = _list_own_calls() + _list_main_calls()
    _Gunicorn.find_worker(calls)
    if _find_uwsgi_worker() == 0:
        _call_after_uwsgi_fork(None)
    if _is_work_horse(calls):
        _stop_before_os_exit(stop)


@cache
def _stop_before_os_exit(stop: Callable[[], None]) -> None:
    """Replace `os._exit` in a process that runs only one job."""
    exit_now = os._exit

    def stop_and_exit(status: int) -> NoReturn:
        try:
            stop()
        finally:
            exit_now(status)

    os._exit = stop_and_exit


def _exit_on_sigterm() -> None:
    is_main = threading.current_thread() is threading.main_thread()
    if is_main and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())


def warn_of_abrupt_stop() -> None:
    """Warn if SIGTERM would not make this worker exit normally."""
    if worker := _find_uwsgi_worker():
        uwsgi = sys.modules["uwsgi"]
        has_setting = "die-on-term" in uwsgi.opt or "unix_signal:15" in str(uwsgi.opt)
        if worker == 1 and not has_setting and uwsgi.version_info < (2, 1):
            _warn_once(
                "uWSGI takes SIGTERM for a reload, so a process manager will kill it "
                "before it has handed this host's entries over. Set hook-master-start "
                "= unix_signal:15 gracefully_kill_them_all."
            )
    elif _may_lack_handler() and not _is_sigterm_handled():
        _warn_once(
            "This server does not handle SIGTERM, which will end it before it has "
            "handed this host's entries over. Call signal.signal(signal.SIGTERM, "
            "lambda *_: sys.exit()) before it starts serving."
        )


def _may_lack_handler() -> bool:
    """Return whether the server is waitress, or one that listens and is not known."""
    calls = _list_main_calls()
    is_known = _Gunicorn.worker or _is_in(calls, *_PHASES[_Phase.SERVING])
    return _is_in(calls, "waitress.") or (not is_known and is_listening())


def _is_sigterm_handled() -> bool:
    """Ask the kernel, which knows of compiled handlers too; True if it does not say."""
    with suppress(OSError, IndexError, ValueError):
        status = Path("/proc/self/status").read_bytes()
        caught = int(status.partition(b"SigCgt:")[2].split()[0], 16)
        return bool(caught >> (signal.SIGTERM - 1) & 1)
    return True


def is_uwsgi_master() -> bool:
    """Return whether this process is uWSGI's master, which never runs `atexit`."""
    read = getattr(sys.modules.get("uwsgi"), "masterpid", None)
    return read is not None and read() == os.getpid()


def find_time_to_stop() -> float | None:
    """Return the seconds that a server allows if it is stopping; else None."""
    if (worker := _Gunicorn.worker) is not None and not worker.alive:
        return max(0.0, float(worker.cfg.graceful_timeout) - KILL_MARGIN)
    # uvicorn and RQ each note the signal on the object whose method handles it.
    server = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    notes = "_captured_signals", "_shutdown_requested_date"
    is_stopping = any(getattr(server, note, None) for note in notes)
    if worker is None and "gunicorn.arbiter" in sys.modules:  # A preloading master.
        is_stopping |= _is_in(_list_main_calls(), "gunicorn.arbiter.stop")
    return float("inf") if is_stopping else None


def is_told_to_stop() -> bool:
    """Return whether this worker's server has told it to stop, and will not replace it.

    For a reload, gunicorn starts the new workers first.
    """
    if (worker := _Gunicorn.worker) is not None and not worker.alive:
        return bool(worker.nr < worker.max_requests)
    return find_time_to_stop() is not None


@contextmanager
def hold_off_sigterm() -> Iterator[None]:
    """Ignore SIGTERM in a process that is exiting already.

    A worker may get it twice: from the process manager, and from its own server.
    """
    handler = signal.getsignal(signal.SIGTERM)
    if handler is None or threading.current_thread() is not threading.main_thread():
        yield
        return
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, handler)


def is_server_stopping() -> bool:
    """Return whether Hypercorn has told all its workers to stop.

    If this is one of its workers and that cannot be known, log a warning.
    """
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is None or "hypercorn" not in sys.modules:
        return False
    process = multiprocessing.current_process()
    target = getattr(getattr(process, "_target", None), "__module__", "")
    if not target.startswith("hypercorn."):
        return False
    event = getattr(process, "_kwargs", {}).get("shutdown_event")
    if event is None:
        _warn_of_unknown_release("Hypercorn", "Run it with one worker")
    return event is not None and bool(event.is_set())


@final
class _Signals:
    """The `signal` module as uvicorn sees it: raising SIGTERM calls *stop* first."""

    def __init__(self, signal: ModuleType, stop: Callable[[bool], None]) -> None:
        self._signal = signal
        self._stop = stop

    def __getattr__(self, name: str) -> Any:
        return getattr(self._signal, name)

    def raise_signal(self, number: int) -> None:
        signal = self._signal
        if number == signal.SIGTERM:
            self._stop(signal.getsignal(number) == signal.SIG_DFL)
        signal.raise_signal(number)


def stop_with_uvicorn(stop: Callable[[bool], None]) -> None:
    """Have uvicorn call *stop* before it raises SIGTERM, with whether that is fatal."""
    module: Any = sys.modules.get("uvicorn.server")
    server = getattr(module, "Server", None)
    # Releases before 0.29 install their handlers for good, and exit normally.
    if server is None or hasattr(server, "install_signal_handlers"):
        return
    signal = getattr(module, "signal", None)
    if signal is None or not hasattr(server, "capture_signals"):
        _warn_of_unknown_release("uvicorn", "Call meshcache.stop() in the lifespan")
    elif not isinstance(signal, _Signals):
        module.signal = _Signals(signal, stop)


def _warn_of_unknown_release(server: str, advice: str) -> None:
    _warn_once(
        f"meshcache does not recognise this release of {server}, which may end its "
        f"workers before they have handed this host's entries over. {advice}."
    )
