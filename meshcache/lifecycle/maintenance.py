"""The maintenance thread, which runs a node's table of periodic and blocking tasks.

A task runs when it has been added, and then at its interval. Two things bring it
forward, and neither runs any other task:

- A *condition*, for what nothing announces, such as a step of the clock. The task is
  repeated for as long as it holds. Waking a thread costs more than all conditions
  together, so the I/O thread calls `check_conditions` when it is awake anyway.
- An *event*, which another thread reports. Its effects may come later: a process leaves
  the directory before it releases its store. So the task runs at once, and then backs
  off to its interval.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final, NamedTuple, final

from meshcache.clock import NEVER, monotonic
from meshcache.logs import Logger, defer_logs
from meshcache.threads import allocate_lock, start_thread

TASK_INTERVAL: Final = 10.0
URGENT_INTERVAL: Final = 0.5
MIN_CHECK_INTERVAL: Final = 0.25
BACKOFF_SECONDS: Final = 10.0
BACKOFF_SHARE: Final = 0.5
"""The runs after an event are this part of the time since that event apart."""

_log = Logger("meshcache.node", defer=True)


class Event(Enum):
    """News for the tasks. A worker that comes or goes on another machine is none."""

    NEIGHBOURS = auto()
    """A node of this machine has come, gone or changed."""
    HOSTS = auto()
    """A host has come or gone, or a member has failed."""
    BACKEND = auto()
    """A framework's cache was used for the first time."""


class Task(NamedTuple):
    """One row of the table.

    Attributes:
        run: does the work, and may block.
        after: the events that make it urgent. The node's start counts as each.
        is_urgent: the condition that does. It must be cheap and thread-safe.
        every: the seconds between its runs otherwise.
        min_gap: the seconds between two runs, however urgent it is.
    """

    run: Callable[[], object]
    after: tuple[Event, ...] = ()
    is_urgent: Callable[[], object] | None = None
    every: float = TASK_INTERVAL
    min_gap: float = 0.0


@final
@dataclass(slots=True)
class _Schedule:
    name: str
    task: Task
    event_at: float
    due_at: float = -NEVER
    allowed_at: float = -NEVER
    has_failed: bool = False


@final
class Maintenance:
    """The table of one node, and its thread. Thread-safe.

    Urgent tasks are repeated after at most *interval* seconds.
    """

    def __init__(self, interval: float = URGENT_INTERVAL) -> None:
        self._interval = min(interval, URGENT_INTERVAL)
        self._started_at = self._check_at = monotonic()
        self._table: list[_Schedule] = []
        self._events: set[Event] = set()
        self._is_stopped = False
        self._alarm = allocate_lock()  # Released to end the thread's sleep.
        self._alarm.acquire()
        self._join: Callable[[float], bool] = lambda _timeout: True

    def add(self, tasks: Mapping[str, Task]) -> None:
        """Append *tasks* to the table. Those that are due run in its order."""
        now = monotonic()
        for name, task in tasks.items():
            event_at = now if task.after else -NEVER
            self._table.append(_Schedule(name, task, event_at))
        self._wake()

    def start(self) -> None:
        """Start the thread."""
        self._join = start_thread("maintenance", self._run)

    def stop(self, timeout: float) -> bool:
        """End the thread after its current task; return False on timeout."""
        self._is_stopped = True
        self._wake()
        return self._join(timeout)

    def is_stopped(self) -> bool:
        """Return whether a long task should end now."""
        return self._is_stopped

    def report(self, event: Event) -> None:
        """Run the tasks that follow *event* soon. Never blocks."""
        self._events.add(event)
        self._wake()

    def check_conditions(self, now: float) -> None:
        """Have the tasks run whose condition holds. Never blocks."""
        if now < self._check_at:
            return
        self._check_at = now + MIN_CHECK_INTERVAL
        for row in self._table:
            is_urgent = row.task.is_urgent
            if is_urgent and is_urgent() and row.due_at > row.allowed_at:
                row.due_at = -NEVER
                self._wake()

    def _wake(self) -> None:
        with suppress(RuntimeError):  # Another thread has just done it.
            self._alarm.release()

    @defer_logs()
    def _run(self) -> None:
        while not self._is_stopped:
            pause = self.run_due(monotonic()) - monotonic()
            self._alarm.acquire(timeout=min(max(pause, 0.0), TASK_INTERVAL))

    def run_due(self, now: float) -> float:
        """Run the tasks that are due; return when the next one is."""
        while self._events:
            event = self._events.pop()
            for row in self._table:
                if event in row.task.after:
                    row.event_at = row.due_at = now
        for row in self._table:
            if now >= max(row.due_at, row.allowed_at) and not self._is_stopped:
                self._run_task(row, now)
        return min((max(r.due_at, r.allowed_at) for r in self._table), default=NEVER)

    def _run_task(self, row: _Schedule, now: float) -> None:
        task, age = row.task, now - row.event_at
        # The intervals count from the start, so that the tasks share their wake-ups.
        pause = task.every - (now - self._started_at) % task.every
        backoff = BACKOFF_SHARE * age if age < BACKOFF_SECONDS else NEVER
        row.allowed_at = now + max(task.min_gap, self._interval)
        row.due_at = now + min(pause, backoff)
        try:
            task.run()
            if task.is_urgent and task.is_urgent():
                row.due_at = now
        except Exception:  # noqa: BLE001 - the other tasks must still run
            if not row.has_failed:
                row.has_failed = True
                _log.exception(
                    "the background task to %s has failed, and will be retried. "
                    "Please report this as a bug.",
                    row.name,
                )
