"""Make a fork wait for a safe moment, and reset this package in the child.

A child inherits memory and descriptors but no threads. A lock that another thread held
stays locked, such as one of OpenSSL or of an import, so code that takes those runs
inside `delay_forks`. The child's copy of a node cannot work and would keep the ports
open. The child closes it at once, and starts a new node on first use.

Compiled code may fork without calling Python's handlers, as uWSGI does. native/fork.h
then calls them in its place; without it, `notice_fork` catches up.
"""

from __future__ import annotations

import _thread
import logging  # noqa: F401 - its fork handler takes a lock, so it must run after ours
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final, Protocol, final
from weakref import WeakSet

MAX_DELAY: Final = 15.0
"""Seconds after which a fork goes ahead anyway. A node starts within that time."""

_POLL_INTERVAL: Final = 0.002


class Forkable(Protocol):
    """An object that must be reset in a forked child."""

    def after_fork_in_child(self) -> None:
        """Release the parent's resources. Must not wait for any lock."""


@final
class _Process:
    """The threads that delay this process's forks, and a gate that a fork closes."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.gate = _thread.RLock()
        self.delaying: list[int] = []


_process = _Process()
_resets: Final[list[Callable[[], None]]] = []
_watched: Final[WeakSet[Forkable]] = WeakSet()


def call_after_fork(reset: Callable[[], None]) -> None:
    """Call *reset* in every forked child, before the watched objects are notified."""
    _resets.append(reset)


def watch_forks(thing: Forkable) -> None:
    """Notify *thing* in forked children for as long as it exists."""
    _watched.add(thing)


@contextmanager
def delay_forks() -> Iterator[None]:
    """Keep other threads from forking inside a `with` block. Blocks may overlap."""
    process, me = _process, _thread.get_ident()
    try:
        with process.gate:
            process.delaying.append(me)
        yield
    finally:
        with suppress(ValueError):  # A signal handler raised before the block began.
            process.delaying.remove(me)


def _close_gate() -> None:
    process, me = _process, _thread.get_ident()
    for _ in range(int(MAX_DELAY / _POLL_INTERVAL)):
        process.gate.acquire()
        if {*process.delaying} <= {me}:
            return
        process.gate.release()
        time.sleep(_POLL_INTERVAL)
    process.gate.acquire()


def _open_gate() -> None:
    with suppress(RuntimeError):  # A signal handler interrupted `_close_gate`.
        _process.gate.release()


def notice_fork() -> None:
    """Reset this package if the process has been forked since the last call."""
    global _process  # noqa: PLW0603 - a thread of the parent may hold its gate
    if _process.pid == os.getpid():
        return
    _process = _Process()
    for reset in _resets:
        reset()
    for thing in list(_watched):
        thing.after_fork_in_child()


def _reset_child() -> None:
    _process.pid = 0  # In another pid namespace, the child may have the same number.
    notice_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_close_gate, after_in_parent=_open_gate, after_in_child=_reset_child
    )
