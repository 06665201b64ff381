"""Collect the results of concurrent calls."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar, final

__all__ = ["Gather"]

Result = TypeVar("Result")


@final
class Gather(Generic[Result]):
    """Calls *done* with *count* results in order, once all have been set."""

    __slots__ = ("_done", "_remaining", "results")

    def __init__(
        self, count: int, default: Result, done: Callable[[tuple[Result, ...]], None]
    ) -> None:
        self.results = [default] * count
        self._remaining = count
        self._done = done

    def put(self, index: int, result: Result) -> None:
        """Set one result; the last one completes the operation."""
        self.results[index] = result
        self._remaining -= 1
        if self._remaining == 0:
            self._done(tuple(self.results))
