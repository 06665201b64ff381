"""Release what a call has taken, although an exception can arrive anywhere in it.

Ctrl-C, a signal handler and the time limits of task queues raise in the running code.
CPython delivers such an exception only at these points:

- when a function starts, or a generator resumes;
- when a loop jumps back;
- after a call of compiled code, whose result is then lost.

So `if lock.acquire(): try: ...` can leave the lock taken, and a `finally` block can be
cut short. Callers' code is written for one such exception in a call. It records what it
takes with none of those points in between, and its cleanup can run twice.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from operator import call
from typing import Any, Final, TypeVar

Result = TypeVar("Result")
Busy = TypeVar("Busy")

_TIME_LIMITS: Final = frozenset(
    {
        ("billiard.exceptions", "SoftTimeLimitExceeded"),
        ("rq.timeouts", "BaseTimeoutException"),
    }
)
"""The time limits of Celery and RQ. Dramatiq's and gevent's are not an `Exception`."""


def is_interrupt(error: BaseException) -> bool:
    """Return whether *error* ends its own caller, and says nothing about a loader."""
    names = ((cls.__module__, cls.__name__) for cls in type(error).__mro__)
    return not (isinstance(error, Exception) and _TIME_LIMITS.isdisjoint(names))


def raise_if_time_limit(error: Exception) -> None:
    """Raise *error* again if a signal handler has raised it, and not a system call.

    An application's own time limit is often a `TimeoutError`, which is an `OSError`.
    Only the kernel's has an error number. Python's timeouts of sockets have none
    either, so this is not for code that uses those.
    """
    if isinstance(error, TimeoutError) and error.errno is None:
        raise error


def call_without_collection(compiled: Callable[[], Result]) -> Result:
    """Call a *compiled* function that no finalizer, and so no thread, may interrupt.

    Python 3.11 can collect garbage in any allocation. In `sys._current_frames` that
    can deadlock the process (CPython issue 106883). In `f_back` a finalizer can let
    the frame's thread run on. `compile` raises `SystemError` if another thread builds
    a syntax tree in the middle of its own.
    """
    if sys.version_info >= (3, 12) or not gc.isenabled():
        return compiled()
    # No bytecode runs between these, so no fork or interrupt finds the collector off.
    steps: list[Callable[[], Any]] = [gc.disable, compiled, gc.enable]
    try:
        result: Result = [*map(call, steps)][1]
    finally:
        gc.enable()  # The function or an audit hook may raise.
    return result


def call_locked(
    acquire: Callable[[], bool],
    release: Callable[[], None],
    change: Callable[[], Result],
    busy: Busy,
) -> Result | Busy:
    """Call *change* under a lock that never waits; return *busy* if that is taken.

    If *acquire* raises, it must hold nothing. *release* must do nothing in a thread
    that has released the lock already.
    """
    (is_held,) = map(call, (acquire,))  # Unlike a call, unpacking loses no result.
    if not is_held:
        return busy
    try:
        result = change()
        release()
    except BaseException:
        release()
        raise
    return result
