"""Parse Python source while other threads do the same."""

from __future__ import annotations

import ast
from functools import partial
from typing import Any

from meshcache.interrupts import call_without_collection


def parse_source(source: str | bytes, mode: str = "exec") -> Any:
    """Return what `ast.parse` does, which Python 3.11 can fail to do in threads.

    Raises:
        SyntaxError, ValueError: *source* is not valid.
    """
    flags = ast.PyCF_ONLY_AST
    return call_without_collection(partial(compile, source, "<unknown>", mode, flags))
