"""Event loops of the application that stand still while others wait for their work.

A loop may be held up for seconds by something synchronous, end with its request, or be
stopped until the next `run_until_complete`. Nobody shall wait for what such a loop has
begun, or was given. So all who work on a loop for others say here how to give that up,
and the I/O thread looks now and then: a loop that has been at something for
`QUIET` seconds is asked to answer, and its work is given up if it has not after
`PATIENCE` more.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, final
from weakref import WeakKeyDictionary

from meshcache.clock import monotonic
from meshcache.runtime.overruns import Overruns

if TYPE_CHECKING:
    import asyncio

__all__ = ["LOOK", "Loops", "Work", "forget"]

QUIET: Final = 0.25
PATIENCE: Final = 0.75

LOOK: Final = 0.25
"""Seconds between two looks, while any loop is at work."""


@final
@dataclass(slots=True, eq=False)
class Work:
    """Something that an event loop is to do for others.

    Attributes:
        loop: where it is done.
        give_up: lets others do it. From then on it is nobody's concern what comes of
            it here. False if it shall stay with its loop, for now.
        since: when it was begun, or given.
        given_up: whether others do it.
    """

    loop: asyncio.AbstractEventLoop
    give_up: Callable[[], bool]
    since: float
    given_up: bool = False


def forget(task: asyncio.Task[Any]) -> None:
    """Let a task be collected that may never run again, with no error in the log."""
    setattr(task, "_log_destroy_pending", False)  # noqa: B010


@final
class Loops:
    """The event loops of this process that work for others.

    Thread-safe, but for `look`, which is for one thread.

    Attributes:
        overruns: the time limits of slow loads on these loops.
    """

    __slots__ = ("_asked", "_work", "overruns")

    def __init__(self) -> None:
        self.overruns: Final = Overruns()
        self._work: set[Work] = set()
        # Those that have not answered yet, and since when.
        self._asked: WeakKeyDictionary[asyncio.AbstractEventLoop, float] = (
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
        """Watch no more."""
        self._work.discard(work)

    @property
    def busy(self) -> bool:
        """Whether there is any work."""
        return bool(self._work)

    def stands_still(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Whether *loop* is known not to answer."""
        asked = self._asked.get(loop)
        return loop.is_closed() or (
            asked is not None and monotonic() > asked + PATIENCE
        )

    def look(self) -> None:
        """Ask the loops at work, and give up what those do that do not answer."""
        if not self._work:
            return
        begun = monotonic() - QUIET
        late = [work for work in self._work.copy() if work.since < begun]
        for loop in {work.loop for work in late}:
            self._ask(loop)
            if self.stands_still(loop):
                self._give_up([work for work in late if work.loop is loop])

    def _give_up(self, late: list[Work]) -> None:
        for work in late:
            work.given_up = work.give_up()
            if work.given_up:
                self.end(work)

    def _ask(self, loop: asyncio.AbstractEventLoop) -> None:
        if loop in self._asked or loop.is_closed():
            return
        self._asked[loop] = monotonic()
        try:
            loop.call_soon_threadsafe(self._asked.pop, loop, None)
        except RuntimeError:  # It was closed just now.
            del self._asked[loop]
