"""uvicorn, which waits for its connections and then lets SIGTERM end the process.

After a graceful shutdown it restores the previous signal handlers, and raises the
signals that it has caught again. By default SIGTERM then skips `atexit`. A handler of
our own would be among those that uvicorn replaces.
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Callable
from functools import update_wrapper
from importlib.util import find_spec
from typing import ClassVar, final

from meshcache.lifecycle.servers.signals import find_sigterm_receiver, rely_on
from meshcache.lifecycle.servers.stacks import is_in, list_own_calls
from meshcache.lifecycle.servers.workers import is_in_server


@final
class _Hook:
    """Replaces `signal.raise_signal`. Like that, it can be pickled and is no method."""

    is_installed = is_running = False
    stop: ClassVar[Callable[[bool], None] | None] = None

    def __init__(self, stop: Callable[[bool], None]) -> None:
        update_wrapper(self, signal.raise_signal)
        self.__module__ = "signal"
        self._raise_now, self._stop = signal.raise_signal, stop

    def __reduce__(self) -> str:
        return "raise_signal"

    def __call__(self, number: int, /) -> None:
        if number == signal.SIGTERM and is_in(list_own_calls()[:3], "uvicorn.server."):
            _Hook.is_running = True
            try:
                self._stop(signal.getsignal(number) == signal.SIG_DFL)
            finally:
                _Hook.is_running = False
        self._raise_now(number)


def stop_with_uvicorn(stop: Callable[[bool], None], *, is_clustered: bool) -> None:
    """Have uvicorn call *stop* before it raises SIGTERM, with whether that is fatal.

    A script may import uvicorn later, which a heartbeat notices. One that
    *is_clustered* would lose its entries in a stop before that, so it gets the hook
    now if uvicorn is installed.
    """
    _Hook.stop = _Hook.stop or stop
    install_hook_if_imported()
    may_serve = is_clustered and not (_Hook.is_installed or is_in_server())
    if may_serve and find_spec("uvicorn"):
        _install_hook()


def install_hook_if_imported() -> None:
    """Install the hook of `stop_with_uvicorn`, if uvicorn has been imported."""
    if "uvicorn" in sys.modules:
        _install_hook()


def _install_hook() -> None:
    if _Hook.stop and not _Hook.is_installed:
        _Hook.is_installed = True
        signal.raise_signal = _Hook(_Hook.stop)


@rely_on("uvicorn")
def is_stopping() -> bool:
    """Return whether uvicorn has got a signal to stop."""
    server = find_sigterm_receiver("uvicorn.server")
    return _Hook.is_running or bool(server and server._captured_signals)  # noqa: SLF001
