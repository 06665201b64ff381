"""uvicorn, which waits for its connections and then lets SIGTERM end the process.

After a graceful shutdown it restores the previous signal handlers, and raises the
signals that it has caught again. By default SIGTERM then skips `atexit`. A handler of
our own would be among those that uvicorn replaces.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from functools import wraps
from typing import final

from meshcache.lifecycle.servers.signals import find_sigterm_receiver, rely_on
from meshcache.lifecycle.servers.stacks import is_in, list_own_calls


@final
class _Hook:
    is_installed = is_running = False


def stop_with_uvicorn(stop: Callable[[bool], None]) -> None:
    """Have uvicorn call *stop* before it raises SIGTERM, with whether that is fatal.

    Every process gets the hook, because a script may import uvicorn at any time.
    """
    raise_now = signal.raise_signal

    @wraps(raise_now)
    def raise_signal(number: int, /) -> None:
        if number == signal.SIGTERM and is_in(list_own_calls()[:3], "uvicorn.server."):
            _Hook.is_running = True
            try:
                stop(signal.getsignal(number) == signal.SIG_DFL)
            finally:
                _Hook.is_running = False
        raise_now(number)

    if not _Hook.is_installed:
        raise_signal.__module__ = "signal"  # That is where `pickle` finds it.
        _Hook.is_installed, signal.raise_signal = True, raise_signal


@rely_on("uvicorn")
def is_stopping() -> bool:
    """Return whether uvicorn has got a signal to stop."""
    server = find_sigterm_receiver("uvicorn.server")
    return _Hook.is_running or bool(server and server._captured_signals)  # noqa: SLF001
