"""Distinguishing serialization errors from asynchronous exceptions.

A signal handler, such as Celery's soft time limit, or another thread may raise an
exception during encoding or decoding. It must reach the application unchanged. Its
class does not identify it, since custom encoders can raise anything. An error caused by
the value is reproducible, however, so the operation is tried again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any


def is_reproducible(
    error: Exception, operation: Callable[..., object], *args: Any
) -> bool:
    """Return whether a second call of *operation* raises the same type as *error*."""
    try:
        operation(*args)
    except Exception as second:  # noqa: BLE001 - only its type is compared
        return type(second) is type(error)
    return False
