"""Follow the application server that runs this process.

**Starting.** A host's entries are served only while one of its processes runs a node,
so a worker must not wait for its first request. The call stack tells whether a server
is loading the application, which sets a worker apart from a command or a master.

**Stopping.** Nodes stop when their process exits normally, whatever the server. Two
servers would cut that short:

- After a graceful shutdown, uvicorn restores the previous signal handlers and raises
  the signals that it has caught again. By default SIGTERM then skips `atexit`. A
  handler of our own would be among those that uvicorn replaces.
- Hypercorn terminates all its workers as soon as the first has exited.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from types import FrameType, ModuleType
from typing import Any, Final, final

_LOADERS: Final = {
    ("daphne.utils", "import_by_path"),
    ("granian._internal", "load_target"),
    ("hypercorn.asyncio.run", "asyncio_worker"),
    ("hypercorn.asyncio.run", "uvloop_worker"),
    ("hypercorn.trio.run", "trio_worker"),
    ("rq.cli.workers", "worker"),
    ("uvicorn.config", "load_app"),
    ("uvicorn.config", "load"),
}
"""The functions in which a worker imports the application."""

_WORKERS: Final = (
    *("celery.worker", "daphne.server", "granian.server", "gunicorn.workers"),
    *("hypercorn.asyncio", "hypercorn.trio", "rq.worker", "uvicorn.server"),
)
"""The modules in which a worker's main thread runs."""

_log = logging.getLogger("meshcache.node")

IsLoaded = Callable[[], bool]


def _walk_stack(frame: FrameType | None) -> Iterator[tuple[str, str, FrameType]]:
    """Yield the module, the function and the frame of each call, innermost first."""
    while frame is not None:
        yield str(frame.f_globals.get("__name__")), frame.f_code.co_name, frame
        frame = frame.f_back


def _has_returned(frame: FrameType) -> bool:
    try:
        frame.clear()
    except RuntimeError:  # Unlike a search of the threads, this covers greenlets too.
        return False
    return True


@cache
def _warn_once(message: str) -> None:
    _log.warning(message)


# --- starting --------------------------------------------------------------------


def watch_loading(on_worker: Callable[[IsLoaded], None]) -> None:
    """Call *on_worker* if a server's worker is loading the application in this thread.

    It gets a function that returns whether the loading has finished. In the main
    process of Celery or uWSGI, and under gunicorn, each worker calls it later.
    """
    stack = list(_walk_stack(sys._getframe()))  # noqa: SLF001
    imports = [frame for module, _, frame in stack if module.startswith("importlib")]
    is_imported = partial(_has_returned, imports[-1]) if imports else lambda: True
    on_loaded = partial(on_worker, lambda: True)
    for module, function, frame in stack:
        if (module, function) == ("gunicorn.arbiter", "spawn_worker"):
            _call_once_booted(frame.f_locals.get("worker"), on_loaded)
            return
    if any(call[:2] in _LOADERS for call in stack) and not _is_serving(stack):
        on_worker(is_imported)
    elif (uwsgi := sys.modules.get("uwsgi")) and hasattr(uwsgi, "worker_id"):
        if not uwsgi.worker_id():
            _call_after_uwsgi_fork(uwsgi, on_loaded)
        elif stack[-1][1] == "<module>" or stack[-1][2] in imports:
            on_worker(is_imported)
    elif sys.argv[1:2] == ["rqworker"] and not _is_serving(stack):  # django-rq
        on_worker(is_imported)
    elif "celery.signals" in sys.modules:
        _call_in_celery_workers(on_worker)


def _is_serving(stack: list[tuple[str, str, FrameType]]) -> bool:
    """Return whether these calls come from a request or a job."""
    handlers = "django.core.handlers.base", "rq.worker", "hypercorn.app_wrappers"
    return any(module.startswith(handlers) for module, _, _ in stack)


def _call_once_booted(worker: Any, call: Callable[[], None]) -> None:
    """Wait for a gunicorn worker, which may yet change its user or apply gevent."""
    if not getattr(worker, "booted", True) and "run" not in vars(worker):
        run = worker.run

        def call_and_run() -> None:
            call()
            run()

        worker.run = call_and_run


def _call_after_uwsgi_fork(uwsgi: Any, call: Callable[[], None]) -> None:
    if decorators := sys.modules.get("uwsgidecorators"):
        decorators.postfork(call)
        return
    earlier = getattr(uwsgi, "post_fork_hook", None)

    def hook() -> None:
        if earlier is not None:
            earlier()
        call()

    if getattr(earlier, "__code__", None) is not hook.__code__:
        uwsgi.post_fork_hook = hook


@cache
def _call_in_celery_workers(on_worker: Callable[[IsLoaded], None]) -> None:
    signals = sys.modules["celery.signals"]

    def on_child_start(**_: object) -> None:
        on_worker(lambda: True)

    def on_ready(sender: Any, **_: object) -> None:
        if not type(sender.pool).__module__.endswith(".prefork"):
            on_worker(lambda: True)

    signals.worker_process_init.connect(on_child_start, weak=False)
    signals.worker_ready.connect(on_ready, weak=False)


def describe_late_start() -> str | None:
    """Return how a server's worker can start its node early; None in other programs."""
    main = sys._current_frames().get(threading.main_thread().ident or 0)  # noqa: SLF001
    frames = main, sys._getframe()  # noqa: SLF001
    modules = {module for frame in frames for module, _, _ in _walk_stack(frame)}
    is_uwsgi = getattr(sys.modules.get("uwsgi"), "worker_id", int)()
    if not is_uwsgi and not any(module.startswith(_WORKERS) for module in modules):
        return None
    if "meshcache.integrations.django" in sys.modules:
        return 'Add "meshcache" to INSTALLED_APPS'
    if any(module.startswith("rq.worker") for module in modules):
        return "Pass a module that defines your caches to `rq worker --config`"
    return "Call meshcache.start() when the worker starts"


# --- stopping --------------------------------------------------------------------


@contextmanager
def hold_off_sigterm() -> Iterator[None]:
    """Ignore SIGTERM in a process that is exiting already.

    A worker may get it twice: from the process manager, and from its own server.
    """
    import signal  # noqa: PLC0415 - only at exit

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
