"""waitress, which does not handle SIGTERM."""

from __future__ import annotations

import signal
import sys
import threading


def exit_on_sigterm() -> None:
    """Make SIGTERM a normal exit, unless the application handles it."""
    is_main = threading.current_thread() is threading.main_thread()
    if is_main and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
