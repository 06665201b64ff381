"""Refresh stale values in the background.

There is at most one refresh per key in a process, and leases extend that to the
cluster. It runs with the first reader's state. Sync loaders run on daemon threads, or
in greenlets under gevent. Async loaders run on the reader's event loop; if that loop
ends first, as with one `asyncio.run` per request, they are rerun on a thread.

A refresh over the limit is dropped, and the next reader tries again. After a failure
the key backs off, so that a failing loader is not called on every read.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from threading import Lock
from typing import TYPE_CHECKING, Any, Final, TypeAlias, final

from meshcache.clock import monotonic
from meshcache.config import Config
from meshcache.counters import Counters, counter, gauge
from meshcache.logs import Logger
from meshcache.redaction import redact_key
from meshcache.runtime.loading.context import CallerState
from meshcache.runtime.loading.loops import Loops, Work, silence_destroy_warning
from meshcache.threads import (
    is_patched,
    new_future,
    new_queue,
    start_greenlet,
    start_thread,
)

if TYPE_CHECKING:
    import asyncio
    from queue import SimpleQueue


MAX_BACKOFFS: Final = 20_000
"""The most keys that back off at once. One failed batch can add thousands."""

_log = Logger("meshcache.refresh")

Job: TypeAlias = Callable[[], object]
Task: TypeAlias = Callable[[], Coroutine[Any, Any, object]]


@dataclass(slots=True, repr=False, eq=False)
class RefreshCounters(Counters):
    """Background refreshes, including audits."""

    started: int = counter("refreshes started")
    failed: int = counter(
        "refreshes whose load failed; the key is not retried for refresh_pause"
    )
    refused: int = counter("refreshes skipped because max_refreshes were in progress")
    flying: int = gauge("refreshes in progress")


@final
class _Refresh:
    """An async refresh that runs on its reader's event loop.

    Attributes:
        task: its task, once created.
        moved: whether it was restarted on a thread because the loop stopped.
    """

    __slots__ = ("ended", "job", "key", "moved", "state", "task")

    def __init__(self, key: bytes, ended: Future[object], job: Task) -> None:
        self.key = key
        self.ended = ended
        self.job = job
        self.state = CallerState(outlives_caller=True)
        self.task: asyncio.Task[object] | None = None
        self.moved = False

    def start(self, loop: asyncio.AbstractEventLoop) -> asyncio.Task[object]:
        """Create a task that runs the job with the reader's state."""
        return loop.create_task(self._run(), context=self.state.context.copy())

    async def _run(self) -> object:
        with self.state.apply():
            return await self.job()


@final
class Background:
    """The background refreshes of one node. Thread-safe.

    Args:
        config: the limits on threads and refreshes, and the backoff after a failure.
        loops: detects stalled event loops.
    """

    def __init__(self, config: Config, loops: Loops) -> None:
        self._loops = loops
        self._lock = Lock()
        self._in_flight: dict[bytes, Future[object]] = {}
        self._backoffs: OrderedDict[bytes, float] = OrderedDict()
        self._jobs: SimpleQueue[Job | None] = new_queue()
        # A loop keeps only weak references to its tasks.
        self._tasks: set[asyncio.Task[object]] = set()
        self._apart: set[tuple[asyncio.AbstractEventLoop, asyncio.Task[object]]] = set()
        self._most = config.max_refreshes
        self._pause = config.refresh_pause
        self._threads = config.loader_threads
        self._greenlets = is_patched("threading")
        self._idle = self._running = 0
        self._closed = False
        self._counters = RefreshCounters()

    def stats(self) -> dict[str, int]:
        """Return the counts of started, failed, dropped and running refreshes."""
        with self._lock:
            self._counters.flying = len(self._in_flight)
            return self._counters.as_dict()

    def start(self, key: bytes, job: Job) -> Future[object] | None:
        """Run *job* on a thread unless *key* is being refreshed; return the future.

        Return None if *key* is backing off, or too many refreshes are running.
        """

        def launch(ended: Future[object]) -> None:
            state = CallerState(outlives_caller=True)
            self._submit(lambda: self._run(key, ended, partial(state.run, job)))

        return self._begin_refresh(key, launch)

    def start_task(self, key: bytes, job: Task) -> Future[object] | None:
        """Run *job* as a task on the running loop; see `start`."""

        def launch(ended: Future[object]) -> None:
            import asyncio  # noqa: PLC0415 - only tasks need it

            refresh = _Refresh(key, ended, job)
            loop = asyncio.get_running_loop()
            refresh.task = task = refresh.start(loop)
            self._tasks.add(task)
            work = self._loops.begin(loop, partial(self._leave_loop, loop, refresh))
            task.add_done_callback(partial(self._task_ended, refresh, work))

        return self._begin_refresh(key, launch)

    def is_running(self, key: bytes) -> bool:
        """Whether a refresh of *key* is in progress."""
        return key in self._in_flight

    def is_backing_off(self, key: bytes) -> bool:
        """Return whether a load of *key* failed too recently to be retried."""
        with self._lock:
            return self._is_in_backoff(key)

    def record_failure(self, key: bytes) -> None:
        """Start the backoff of *key* after a failed load."""
        with self._lock:
            self._start_backoff(key)

    def close(self) -> None:
        """Reject new refreshes, and let idle threads exit."""
        with self._lock:
            self._closed = True
            apart = list(self._apart)
        for loop, task in apart:
            with suppress(RuntimeError):  # The loop has just closed.
                loop.call_soon_threadsafe(task.cancel)
        self._jobs.put(None)

    def _begin_refresh(
        self, key: bytes, launch: Callable[[Future[object]], None]
    ) -> Future[object] | None:
        ended = None
        try:
            with self._lock:
                if (running := self._in_flight.get(key)) is not None:
                    return running
                if self._closed or self._is_in_backoff(key):
                    return None
                if len(self._in_flight) >= self._most:
                    self._counters.refused += 1
                    return None
                self._counters.started += 1
                ended = self._in_flight[key] = new_future()
            launch(ended)
        except BaseException:
            if ended is not None:  # Or the key would never be refreshed again.
                self._end_refresh(key, None)
            raise
        return ended

    def _is_in_backoff(self, key: bytes) -> bool:
        until = self._backoffs.get(key)
        if until is None:
            return False
        if monotonic() < until:
            return True
        del self._backoffs[key]
        return False

    def _start_backoff(self, key: bytes) -> None:
        backoffs, now = self._backoffs, monotonic()
        while backoffs and (
            len(backoffs) >= MAX_BACKOFFS or next(iter(backoffs.values())) <= now
        ):
            backoffs.popitem(last=False)
        backoffs[key] = now + self._pause
        backoffs.move_to_end(key)

    def _end_refresh(self, key: bytes, error: BaseException | None) -> None:
        with self._lock:
            self._in_flight.pop(key, None)
            # A cancellation does not mean that the loader is failing.
            if not isinstance(error, Exception):
                return
            self._counters.failed += 1
            self._start_backoff(key)
        _log.warning(
            "key %s could not be refreshed in the background; its old value is kept, "
            "and a later read will retry: %s: %s",
            redact_key(key),
            type(error).__name__,
            error,
        )

    def _submit(self, work: Job) -> None:
        if self._greenlets:
            start_greenlet(work)
            return
        with self._lock:
            if self._closed:
                # The pool is exiting, but a caller may already wait for this refresh.
                start_thread("loader-behind-last", work)
                return
            if self._idle:
                self._idle -= 1
            elif self._running < self._threads:
                # Counted afterwards, or an interrupt could leave jobs unserved.
                start_thread(f"loader-behind-{self._running + 1}", self._work)
                self._running += 1
            self._jobs.put(work)

    def _work(self) -> None:
        while (work := self._jobs.get()) is not None:
            work()
            with self._lock:
                self._idle += 1
        self._jobs.put(None)  # For the next thread.

    def _run(self, key: bytes, ended: Future[object], job: Job) -> None:
        try:
            value = job()
        except BaseException as error:  # noqa: BLE001 - it is passed to the waiting caller
            self._end_refresh(key, error)
            ended.set_exception(error)
        else:
            self._end_refresh(key, None)
            ended.set_result(value)

    def _task_ended(
        self, refresh: _Refresh, work: Work, task: asyncio.Task[object]
    ) -> None:
        self._tasks.discard(task)
        self._loops.end(work)
        if task.cancelled():
            # Only a closing loop can have cancelled this task.
            self._restart_on_thread(refresh)
            return
        error = task.exception()
        if refresh.moved:
            return
        self._end_refresh(refresh.key, error)
        if error is None:
            refresh.ended.set_result(task.result())
        else:
            refresh.ended.set_exception(error)

    def _leave_loop(self, loop: asyncio.AbstractEventLoop, refresh: _Refresh) -> bool:
        """Move the refresh to a thread, unless its loop is merely busy."""
        if loop.is_running():
            return False
        self._restart_on_thread(refresh)
        return True

    def _restart_on_thread(self, refresh: _Refresh) -> None:
        """Restart the refresh on a thread with its own event loop."""
        with self._lock:
            if refresh.moved or refresh.ended.done():
                return
            refresh.moved = True
            closed = self._closed
        if refresh.task is not None:
            self._tasks.discard(refresh.task)
            silence_destroy_warning(refresh.task)
        key, ended = refresh.key, refresh.ended
        if closed:
            self._end_refresh(key, None)
            ended.cancel()
            return

        def again() -> object:
            import asyncio  # noqa: PLC0415 - only tasks need it

            return asyncio.run(self._run_in_own_loop(refresh))

        self._submit(lambda: self._run(key, ended, again))

    async def _run_in_own_loop(self, refresh: _Refresh) -> object:
        """Run *refresh* in a dedicated event loop; `close` cancels it."""
        import asyncio  # noqa: PLC0415 - only tasks need it

        loop = asyncio.get_running_loop()
        task = refresh.start(loop)
        here = loop, task
        with self._lock:
            self._apart.add(here)
            if self._closed:
                task.cancel()
        try:
            return await task
        finally:
            self._apart.discard(here)
