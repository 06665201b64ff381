"""Read the call stacks of this process, which show what its server is doing."""

from __future__ import annotations

import sys
import threading
from functools import partial
from types import FrameType
from typing import TypeAlias

from meshcache.interrupts import call_without_collection

Stack: TypeAlias = list[tuple[str, FrameType]]


def _walk(frame: FrameType | None) -> Stack:
    """Return the `module.function` and the frame of each call, innermost first."""
    calls = []
    while frame is not None:
        name = f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}"
        calls.append((name, frame))
        frame = call_without_collection(partial(getattr, frame, "f_back"))
    return calls


def list_own_calls() -> Stack:
    """Return the calls of this thread."""
    return _walk(sys._getframe(1))  # noqa: SLF001


def list_main_calls() -> Stack:
    """Return the calls of the main thread."""
    frames = call_without_collection(sys._current_frames)  # noqa: SLF001
    main = frames.get(threading.main_thread().ident or 0)
    frames.clear()  # It is in a cycle, and would keep the locals of all threads.
    return _walk(main)


def is_in(calls: Stack, *prefixes: str) -> bool:
    """Return whether the name of a call begins with one of *prefixes*."""
    return any(name.startswith(prefixes) for name, _ in calls)


def list_calls() -> Stack:
    """Return the calls of this thread, and then those of the main thread."""
    return list_own_calls() + list_main_calls()
