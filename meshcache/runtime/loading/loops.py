"""Detect stalled event loops, so that other callers do not wait for their loads.

A loop may be blocked by sync code, closed, or stopped between `run_until_complete`
calls. The I/O thread pings a loop whose work took `PING_AFTER` seconds, and abandons
that work if the loop has not responded after `LOOP_STALL_TIMEOUT` more.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, final
from weakref import WeakKeyDictionary

from meshcache.clock import monotonic

if TYPE_CHECKING:
    import asyncio


PING_AFTER: Final = 0.25
LOOP_STALL_TIMEOUT: Final = 0.75

CHECK_INTERVAL: Final = 0.25
"""Seconds between checks while any loop has work."""


@final
@dataclass(slots=True, eq=False)
class Work:
    """Work on an event loop that other callers may be waiting for.

    Attributes:
        loop: the event loop.
        give_up: releases the work to other callers; returns False to keep it for now.
        since: when it was started or scheduled.
        given_up: whether it has been released.
    """

    loop: asyncio.AbstractEventLoop
    give_up: Callable[[], bool]
    since: float
    given_up: bool = False


def silence_destroy_warning(task: asyncio.Task[Any]) -> None:
    """Suppress asyncio's warning when this unfinished task is garbage collected."""
    setattr(task, "_log_destroy_pending", False)  # noqa: B010


@final
class Loops:
    """The event loops of this process that work for others.

    Thread-safe, but for `check_stalls`, which is for one thread.

    Attributes:
        overruns: the time limits of slow loads on these loops.
    """

    __slots__ = ("_pinged_at", "_work", "overruns")

    def __init__(self) -> None:
        self.overruns: Final = Overruns()
        self._work: set[Work] = set()
        # The loops with an unanswered ping, and when it was sent.
        self._pinged_at: WeakKeyDictionary[asyncio.AbstractEventLoop, float] = (
            WeakKeyDictionary()
        )

    def begin(
        self, loop: asyncio.AbstractEventLoop, give_up: Callable[[], bool]
    ) -> Work:
        """Watch *loop* until `end`; see `Work`."""
        work = Work(loop, give_up, monotonic())
        self._work.add(work)
        return work

    def end(self, work: Work) -> None:
        """Stop monitoring this work."""
        self._work.discard(work)

    @property
    def busy(self) -> bool:
        """Whether any event loop is running a load that others may wait for."""
        return bool(self._work)

    def is_stalled(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Return whether *loop* is known to be stalled."""
        asked = self._pinged_at.get(loop)
        return loop.is_closed() or (
            asked is not None and monotonic() > asked + LOOP_STALL_TIMEOUT
        )

    def check_stalls(self) -> None:
        """Ping the loops that have work, and abandon the work of stalled ones."""
        if not self._work:
            return
        begun = monotonic() - PING_AFTER
        late = [work for work in self._work.copy() if work.since < begun]
        for loop in {work.loop for work in late}:
            self._ping_loop(loop)
            if self.is_stalled(loop):
                self._give_up([work for work in late if work.loop is loop])

    def _give_up(self, late: list[Work]) -> None:
        for work in late:
            work.given_up = work.give_up()
            if work.given_up:
                self.end(work)

    def _ping_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        if loop in self._pinged_at or loop.is_closed():
            return
        self._pinged_at[loop] = monotonic()
        try:
            loop.call_soon_threadsafe(self._pinged_at.pop, loop, None)
        except RuntimeError:  # It was closed just now.
            del self._pinged_at[loop]


# --- Extra time for async loads that were cancelled for being slow ------------------
#
# With a fixed limit, a loader that always needs longer would never be stored, and every
# call would fail. So each cancellation doubles the limit for that key in this process.

MAX_FACTOR: Final = 8
MAX_KEYS: Final = 1024


@final
class Overruns:
    """Multiples of `load_timeout`, by key hash. Racing threads may lose a doubling."""

    __slots__ = ("_factors",)

    def __init__(self) -> None:
        self._factors: dict[int, int] = {}

    def get_factor(self, hashed: int) -> int:
        """Return how many timeouts the next load of a key may take."""
        return self._factors.get(hashed, 1)

    def record_cancellation(self, hashed: int, factor: int) -> None:
        """Double the time limit of a key whose load took over *factor* timeouts."""
        if len(self._factors) >= MAX_KEYS:
            self._factors.clear()
        self._factors[hashed] = min(2 * factor, MAX_FACTOR)

    def reset(self, hashed: int) -> None:
        """Note that a load finished within one timeout."""
        self._factors.pop(hashed, None)
