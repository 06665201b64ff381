"""Inspect and hold off SIGTERM, and warn where it would cut a handover short."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import Any

from meshcache.logs import Logger

_log = Logger("meshcache.node")


def find_sigterm_receiver() -> Any:
    """Return the object whose method handles SIGTERM, or None."""
    return getattr(signal.getsignal(signal.SIGTERM), "__self__", None)


def is_sigterm_handled() -> bool:
    """Ask the kernel, which knows of compiled handlers too; True if it does not say."""
    with suppress(OSError, IndexError, ValueError):
        status = Path("/proc/self/status").read_bytes()
        caught = int(status.partition(b"SigCgt:")[2].split()[0], 16)
        return bool(caught >> (signal.SIGTERM - 1) & 1)
    return True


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


@cache
def warn_once(message: str) -> None:
    """Log a warning, unless this process has logged it before."""
    _log.warning(message)


def warn_of_unknown_release(server: str, advice: str) -> None:
    """Warn of a server that lacks the internals on which its module relies."""
    warn_once(
        f"meshcache does not recognise this release of {server}, which may end its "
        f"workers before they have handed this host's entries over. {advice}."
    )
