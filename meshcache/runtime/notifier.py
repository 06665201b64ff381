"""Wait for state changes on the I/O thread, from threads or greenlets."""

from __future__ import annotations

import time
from collections.abc import Callable
from threading import Condition
from typing import Final, final

from meshcache.clock import monotonic
from meshcache.transport.threads import is_patched

POLL_INTERVAL: Final = 0.002
"""Seconds between the checks of a greenlet, which other threads cannot wake."""


@final
class ChangeNotifier:
    """A condition variable that also works for greenlets. Thread-safe."""

    __slots__ = ("_changed",)

    def __init__(self) -> None:
        self._changed = None if is_patched("threading") else Condition()

    def notify_all(self) -> None:
        """Wake all waiters."""
        if self._changed is not None:
            with self._changed:
                self._changed.notify_all()

    def wait(self, timeout: float) -> None:
        """Wait for the next notification."""
        if self._changed is None:
            time.sleep(min(timeout, POLL_INTERVAL))
            return
        with self._changed:
            self._changed.wait(timeout)

    def wait_for(self, holds: Callable[[], bool], timeout: float) -> bool:
        """Wait until a condition is true; return False after *timeout* seconds."""
        if self._changed is not None:
            with self._changed:
                return self._changed.wait_for(holds, timeout)
        end = monotonic() + timeout
        while not holds():
            if monotonic() > end:
                return False
            time.sleep(POLL_INTERVAL)
        return True
