"""Distinguishing serialization errors from asynchronous exceptions.

A signal handler, such as Celery's soft time limit, or another thread may raise an
exception during encoding or decoding. It must reach the application unchanged. Its
class does not identify it, since custom encoders can raise anything. An error caused by
the value is reproducible, however, so the operation is tried again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

__all__ = ["comes_again"]


def comes_again(error: Exception, do: Callable[..., object], *args: Any) -> bool:
    """Return whether calling `do(*args)` again raises the same type as *error*."""
    try:
        do(*args)
    except Exception as second:  # noqa: BLE001 - it is what we want to know
        return type(second) is type(error)
    return False
