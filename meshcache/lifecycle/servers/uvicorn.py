"""uvicorn, which waits for its connections and then lets SIGTERM end the process.

After a graceful shutdown it restores the previous signal handlers, and raises the
signals that it has caught again. By default SIGTERM then skips `atexit`. A handler of
our own would be among those that uvicorn replaces.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any, final

from meshcache.lifecycle.servers.signals import (
    find_sigterm_receiver,
    warn_of_unknown_release,
)


@final
class _Signals:
    """The `signal` module as uvicorn sees it: raising SIGTERM calls *stop* first."""

    is_stopping = False

    def __init__(self, signal: ModuleType, stop: Callable[[bool], None]) -> None:
        self._signal = signal
        self._stop = stop

    def __getattr__(self, name: str) -> Any:
        return getattr(self._signal, name)

    def raise_signal(self, number: int) -> None:
        signal = self._signal
        if number == signal.SIGTERM:
            _Signals.is_stopping = True
            try:
                self._stop(signal.getsignal(number) == signal.SIG_DFL)
            finally:
                _Signals.is_stopping = False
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
        warn_of_unknown_release("uvicorn", "Call meshcache.stop() in the lifespan")
    elif not isinstance(signal, _Signals):
        module.signal = _Signals(signal, stop)


def lacks_hook() -> bool:
    """Return whether `stop_with_uvicorn` has yet to hook a uvicorn that needs it."""
    module: Any = sys.modules.get("uvicorn.server")
    if module is None or not isinstance(getattr(module, "signal", None), ModuleType):
        return False
    server = getattr(module, "Server", None)
    is_old = hasattr(server, "install_signal_handlers")
    return hasattr(server, "capture_signals") and not is_old


def is_stopping() -> bool:
    """Return whether uvicorn has got a signal to stop."""
    signals = getattr(find_sigterm_receiver(), "_captured_signals", None)
    return bool(signals) or _Signals.is_stopping
