"""Deliver membership changes to the application's callbacks.

Each subscriber has its own thread and bounded queue, so a slow one delays nothing else.
A full queue drops its oldest change and counts that; the subscriber should then call
`Node.members`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeAlias, final

from meshcache.clock import monotonic
from meshcache.counters import Counters, counter, gauge
from meshcache.logs import Logger
from meshcache.membership.core import Changed
from meshcache.threads import allocate_lock, start_thread

MAX_QUEUED: Final = 1024
"""The maximum number of queued changes per subscriber."""

Callback: TypeAlias = Callable[[Changed], object]

_log = Logger("meshcache.events")


@dataclass(slots=True, repr=False, eq=False)
class EventCounters(Counters):
    """Membership events, delivered to the callbacks of `subscribe`."""

    subscribers: int = gauge("subscribed callbacks")
    dropped: int = counter("events dropped because a subscriber's queue was full")
    failed: int = counter("calls of a subscriber that raised")


@final
class Events:
    """The subscribers of one node, kept across its restarts. Thread-safe."""

    def __init__(self) -> None:
        self._subscribers: tuple[_Subscriber, ...] = ()
        self._guard = allocate_lock()
        self._counted = EventCounters()

    def subscribe(self, callback: Callback) -> Callable[[], None]:
        """Call *callback* with every change; return a function that unsubscribes."""
        subscriber = _Subscriber(callback, self.count)
        with self._guard:
            self._subscribers = (*self._subscribers, subscriber)

        def unsubscribe() -> None:
            with self._guard:
                others = (s for s in self._subscribers if s is not subscriber)
                self._subscribers = tuple(others)
            subscriber.end()

        return unsubscribe

    def publish(self, change: Changed) -> None:
        """Queue *change* for every subscriber, without blocking."""
        for subscriber in self._subscribers:
            subscriber.put(change)

    def count(self, *, dropped: int = 0, failed: int = 0) -> None:
        """Count changes that were lost, and calls that raised."""
        with self._guard:
            self._counted.dropped += dropped
            self._counted.failed += failed

    def wait_delivered(self, until: float) -> None:
        """Wait until all changes are delivered, or until the monotonic time *until*."""
        for subscriber in self._subscribers:
            subscriber.wait(until - monotonic())

    def after_fork_in_child(self) -> None:
        """Discard the parent's threads and queued changes."""
        self._guard = allocate_lock()
        for subscriber in self._subscribers:
            subscriber.reset()

    def stats(self) -> dict[str, int]:
        """Return the counts of subscribers, dropped changes and failed calls."""
        self._counted.subscribers = len(self._subscribers)
        return self._counted.as_dict()


@final
class _Subscriber:
    """A callback, its queue, and a thread while the queue is not empty."""

    def __init__(self, callback: Callback, count: Callable[..., None]) -> None:
        self._callback = callback
        self._count = count
        self._ended = False
        self.reset()

    def reset(self) -> None:
        self._queue: deque[Changed] = deque(maxlen=MAX_QUEUED)
        self._guard = allocate_lock()
        self._join: Callable[[float], bool] | None = None

    def put(self, change: Changed) -> None:
        with self._guard:
            if self._ended:
                return
            if len(self._queue) == MAX_QUEUED:
                self._count(dropped=1)
            self._queue.append(change)
            if self._join is None:
                self._join = start_thread("events", self._run)

    def end(self) -> None:
        with self._guard:
            self._ended = True
            self._queue.clear()

    def wait(self, timeout: float) -> None:
        join = self._join
        if join is not None and timeout > 0:
            try:
                join(timeout)
            except RuntimeError:
                # The callback itself has stopped the node: it cannot wait for itself.
                _log.debug("a subscriber's callback stopped its own node")

    def _run(self) -> None:
        while True:
            with self._guard:
                if not self._queue:
                    self._join = None
                    return
                change = self._queue.popleft()
            # Catch SystemExit too, which would end all further deliveries.
            try:
                self._callback(change)
            except BaseException:  # noqa: BLE001 - no caller could handle it
                self._count(failed=1)
                _log.exception(
                    "a subscriber failed on the membership change %s; it stays "
                    "subscribed",
                    change.member.name,
                )
