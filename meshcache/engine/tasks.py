"""Deferred work: one heap for all timers, and joining concurrent calls.

To postpone a timer, its action checks the time when it fires and schedules itself
again. A timeout that is no longer needed is dropped, so that it wakes nobody.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from heapq import heappop, heappush
from typing import Generic, TypeAlias, TypeVar, final

Result = TypeVar("Result")
Action: TypeAlias = Callable[[float], None]
IsNeeded: TypeAlias = Callable[[], bool]


@final
class Timers:
    """Actions and the times they are due. Confined to the I/O thread."""

    __slots__ = ("_heap", "_sequence")

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, Action, IsNeeded | None]] = []
        self._sequence = 0

    def __len__(self) -> int:
        return len(self._heap)

    def at(
        self, when: float, action: Action, is_needed: IsNeeded | None = None
    ) -> None:
        """Schedule *action*. It may be dropped once *is_needed* returns False."""
        self._sequence += 1
        heappush(self._heap, (when, self._sequence, action, is_needed))

    def next_deadline(self) -> float | None:
        """Return when the next action is due."""
        heap = self._heap
        while heap and (is_needed := heap[0][3]) and not is_needed():
            heappop(heap)
        return heap[0][0] if heap else None

    def pop_due(self, now: float) -> Iterator[Action]:
        """Remove and yield the actions that are due by *now*."""
        while self._heap and self._heap[0][0] <= now:
            yield heappop(self._heap)[2]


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
