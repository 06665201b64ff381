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

from collections.abc import Callable
from operator import call
from typing import Final, TypeVar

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
