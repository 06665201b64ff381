"""The runtime of an isolated test: no thread, no socket, no file."""

from __future__ import annotations

from collections.abc import Callable
from typing import final

from meshcache.runtime.local import LocalRuntime

__all__ = ["IsolatedRuntime"]


@final
class IsolatedRuntime(LocalRuntime):
    """A process-local runtime whose timers run only when a test advances time."""

    def _start_timers(self) -> Callable[[float], bool]:
        return lambda _timeout: True
