"""Inspect, handle and hold off SIGTERM, and warn of what would cut a stop short."""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from meshcache.logs import Logger

_log = Logger("meshcache.node")

_held_off: list[object] = []
"""The handlers that `hold_off_sigterm` has set aside."""


def find_sigterm_receiver(module: str) -> Any:
    """Return the object whose method handles SIGTERM, if *module* has its class."""
    receiver = getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    names = (f"{each.__module__}." for each in type(receiver).__mro__)
    return receiver if any(name.startswith(f"{module}.") for name in names) else None


def is_sigterm_handled() -> bool:
    """Ask the kernel, which knows of compiled handlers too; True if it does not say."""
    with suppress(OSError, IndexError, ValueError):
        status = Path("/proc/self/status").read_bytes()
        caught = int(status.partition(b"SigCgt:")[2].split()[0], 16)
        return bool(caught >> (signal.SIGTERM - 1) & 1 or _held_off)
    return True


def exit_on_sigterm() -> None:
    """Make SIGTERM a normal exit, unless the application handles it."""
    is_main = threading.current_thread() is threading.main_thread()
    if is_main and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())


@contextmanager
def hold_off_sigterm() -> Iterator[None]:
    """Ignore SIGTERM in a process that is exiting already.

    A worker may get it twice: from the process manager, and from its own server.
    """
    handler = signal.getsignal(signal.SIGTERM)
    if handler is None or threading.current_thread() is not threading.main_thread():
        yield
        return
    _held_off.append(handler)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, handler)
        _held_off.pop()


@contextmanager
def rely_on(server: str) -> Iterator[None]:
    """Warn, and skip the rest of the block, if a server lacks what the block uses.

    A function with this decorator returns None then.
    """
    try:
        yield
    except (AttributeError, LookupError, TypeError, ValueError):
        _log.warn_once(
            f"meshcache does not recognise this release of {server}, which may end its "
            "workers before they have handed this host's entries over. Upgrade "
            "meshcache."
        )
