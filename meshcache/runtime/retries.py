"""Let the tasks that wait for the same thing take turns at trying again.

If every task polled, a thousand reads a second of a silent host would soon fill their
event loop. Instead they sleep in a queue, and one is woken for each interval. A task
whose wait has ended has several more woken, so the queue empties within a few
intervals, and never all at once.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import TYPE_CHECKING, Final, final

if TYPE_CHECKING:
    import asyncio

WOKEN_BY_EACH: Final = 8
"""How many more tasks are woken for each that has stopped waiting."""
MAX_WOKEN: Final = 128
"""How many are woken for one interval at most."""


@final
class RetryQueue:
    """The sleeping tasks of one loop that wait for the same thing. Confined to it."""

    def __init__(self, loop: asyncio.AbstractEventLoop, interval: float) -> None:
        self._loop = loop
        self._interval = interval
        self._sleepers: OrderedDict[asyncio.Future[None], None] = OrderedDict()
        self._timer: asyncio.TimerHandle | None = None
        self._more = 0

    @property
    def is_empty(self) -> bool:
        """Whether no task sleeps here."""
        return not self._sleepers

    async def sleep(self, seconds: float) -> None:
        """Sleep until it is this task's turn, but for *seconds* at most."""
        loop = self._loop
        turn: asyncio.Future[None] = loop.create_future()
        self._sleepers[turn] = None
        if self._timer is None:
            self._timer = loop.call_later(self._interval, self._wake_next)
        limit = loop.call_later(seconds, _wake, turn)
        try:
            await turn
        finally:
            limit.cancel()
            self._sleepers.pop(turn, None)

    def record_exit(self) -> None:
        """Record that a task has stopped waiting, so the others probably can too."""
        self._more += WOKEN_BY_EACH

    def _wake_next(self) -> None:
        count = min(1 + self._more, MAX_WOKEN, len(self._sleepers))
        self._more, self._timer = 0, None
        for _ in range(count):
            turn, _ = self._sleepers.popitem(last=False)
            _wake(turn)
        if self._sleepers:
            self._timer = self._loop.call_later(self._interval, self._wake_next)


def _wake(turn: asyncio.Future[None]) -> None:
    if not turn.done():
        turn.set_result(None)


@final
class RetryQueues:
    """The queues that have tasks, by loop and cause. Thread-safe."""

    def __init__(self) -> None:
        self._queues: dict[tuple[asyncio.AbstractEventLoop, Hashable], RetryQueue] = {}

    async def wait_for_turn(
        self, cause: Hashable, interval: float, seconds: float
    ) -> RetryQueue:
        """Sleep in the running loop's queue for *cause*, and return that queue."""
        import asyncio  # noqa: PLC0415 - only tasks need it

        loop = asyncio.get_running_loop()
        key = loop, cause
        queue = self._queues.get(key)
        if queue is None:
            queue = self._queues[key] = RetryQueue(loop, interval)
        try:
            await queue.sleep(seconds)
        finally:
            if queue.is_empty and self._queues.get(key) is queue:
                del self._queues[key]
        return queue
