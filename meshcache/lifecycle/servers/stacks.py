"""Read the call stacks of this process, which show what its server is doing."""

from __future__ import annotations

import gc
import operator
import sys
import threading
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any, TypeAlias, TypeVar

_Result = TypeVar("_Result")
Stack: TypeAlias = list[tuple[str, FrameType]]


def _read_frames(read: Callable[[], _Result]) -> _Result:
    """Call a compiled function that creates frame objects, with no collection in it.

    Python 3.11 can collect garbage in any allocation. In `sys._current_frames` that
    can deadlock the process (CPython issue 106883). In `f_back` a finalizer can let
    the frame's thread run on.
    """
    if sys.version_info >= (3, 12) or not gc.isenabled():
        return read()
    # No bytecode runs between these, so no fork or interrupt finds the collector off.
    steps: list[Callable[[], Any]] = [gc.disable, read, gc.enable]
    try:
        result: _Result = [*map(operator.call, steps)][1]
    finally:
        gc.enable()  # An audit hook may raise.
    return result


def _walk(frame: FrameType | None) -> Stack:
    """Return the `module.function` and the frame of each call, innermost first."""
    calls = []
    while frame is not None:
        name = f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"
        calls.append((name, frame))
        frame = _read_frames(partial(getattr, frame, "f_back"))
    return calls


def list_own_calls() -> Stack:
    """Return the calls of this thread."""
    return _walk(sys._getframe(1))  # noqa: SLF001


def list_main_calls() -> Stack:
    """Return the calls of the main thread."""
    frames = _read_frames(sys._current_frames)  # noqa: SLF001
    main = frames.get(threading.main_thread().ident or 0)
    frames.clear()  # It is in a cycle, and would keep the locals of all threads.
    return _walk(main)


def is_in(calls: Stack, *prefixes: str) -> bool:
    """Return whether the name of a call begins with one of *prefixes*."""
    return any(name.startswith(prefixes) for name, _ in calls)


def list_calls() -> Stack:
    """Return the calls of this thread, and then those of the main thread."""
    return list_own_calls() + list_main_calls()
