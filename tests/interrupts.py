"""Raise an exception at each point of a call at which a signal handler could.

A trace function makes the exception pending just before an instruction, and stops
tracing. The interpreter then delivers it where it would deliver a real one.
"""

from __future__ import annotations

import ctypes
import dis
import sys
import threading
from collections import Counter
from functools import partial
from pathlib import Path
from types import CodeType
from typing import NamedTuple

import meshcache

PACKAGE = str(Path(meshcache.__file__).parent)
CHECKING = {
    n for name, n in dis.opmap.items() if "BACKWARD" in name or name[:4] == "CALL"
}
MAX_VISITS = 2
"""An instruction is a new point on its first so many visits."""


class Point(NamedTuple):
    code: CodeType
    offset: int
    line: int
    visit: int

    def __repr__(self):
        return f"{self.code.co_qualname}:{self.line}+{self.offset}#{self.visit}"


def trace_points(call, wanted=None, error=None):
    """Run *call*, and return its points. Raise *error* at the *wanted* one."""
    points, visits = [], Counter()

    class Trigger:  # After a call, the trace function itself would get the exception.
        __getitem__ = staticmethod(
            partial(
                ctypes.pythonapi.PyThreadState_SetAsyncExc,
                ctypes.c_ulong(threading.get_ident()),
            )
        )

    def trace(frame, event, _argument):
        code, offset = frame.f_code, frame.f_lasti
        is_ours = code.co_filename.startswith(PACKAGE)
        if not is_ours or (wanted and code is not wanted.code):
            return None
        frame.f_trace, frame.f_trace_opcodes, frame.f_trace_lines = trace, True, False
        if event == "call" or (event == "opcode" and code.co_code[offset] in CHECKING):
            visits[code, offset] += 1
            point = Point(code, offset, frame.f_lineno, visits[code, offset])
            if point.visit <= MAX_VISITS:
                points.append(point)
            if point == wanted:
                sys.settrace(None)
                Trigger()[ctypes.py_object(error)]
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(previous)
    return points


def interrupt(call, point, error):
    """Run *call* with the class *error* raised at a *point*; return what it raised."""
    try:
        trace_points(call, point, error)
    except error as raised:
        return raised
    return None
