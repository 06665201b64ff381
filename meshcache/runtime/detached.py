"""The writes that go on after their callers have left; see `operations.shielding`.

They run on one thread with an event loop of its own, which ends when it is idle.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Coroutine, Generator, Iterable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, final

from meshcache.clock import monotonic
from meshcache.threads import CooperativeLock, start_thread

if TYPE_CHECKING:
    import asyncio

MAX_WRITES: Final = 10_000
MAX_BYTES: Final = 256 << 20
"""No further call is detached while there are this many, or they hold this much."""

POLL_INTERVAL: Final = 0.002
JOIN_TIMEOUT: Final = 1.0
IDLE_CHECK_INTERVAL: Final = 1.0


@final
@dataclass(slots=True, eq=False)
class DetachedWrite:
    """The rest of one call.

    Attributes:
        steps: what is left to do. Closing them leaves the write to the outbox.
        cache: the name of its cache, without that of a memoized function.
        hashes: those of the keys whose next writes must wait for it.
        size: the bytes of its keys and values.
        is_increment: whether other increments may overtake it.
        has_met_silence: whether it has waited in vain for an owner.
        lock: held while `steps` execute.
    """

    steps: Generator[Any, Any, object]
    cache: str
    hashes: Collection[int]
    size: int
    is_increment: bool
    is_done: bool = False
    has_met_silence: bool = False
    lock: CooperativeLock = field(default_factory=CooperativeLock)

    def advance(self, answer: object) -> Any:
        """Send `steps` the *answer* to their last step, and return the next."""
        with self.lock:
            token = _current.set(self)
            try:
                return self.steps.send(answer)
            finally:
                _current.reset(token)


_current: Final[ContextVar[DetachedWrite | None]] = ContextVar(
    "meshcache_detached", default=None
)


def record_silence() -> None:
    """Record that the running call has waited in vain, if it is a detached one."""
    if (write := _current.get()) is not None:
        write.has_met_silence = True


def is_dropping() -> bool:
    """Return whether the running call is detached, and must store nothing more."""
    write = _current.get()
    return write is not None and write.has_met_silence


@final
class DetachedWrites:
    """The detached writes of one node. Thread-safe.

    Attributes:
        by_key: the writes of each key hash. Fast paths check that it is empty.
    """

    def __init__(self) -> None:
        self.by_key: Final[dict[int, tuple[DetachedWrite, ...]]] = {}
        self._writes: set[DetachedWrite] = set()
        self._bytes = 0
        self._is_closed = False
        self._lock = CooperativeLock()
        self._thread: _LoopThread | None = None

    def add(self, write: DetachedWrite, *, is_cleanup: bool) -> bool:
        """Register a write; return False if there is no room, or the node has stopped.

        One that *is_cleanup* undoes another, so it has room even if that took the last.
        """
        scale = 2 if is_cleanup else 1
        with self._lock:
            used = max(len(self._writes) / MAX_WRITES, self._bytes / MAX_BYTES)
            if self._is_closed or used >= scale:
                return False
            self._writes.add(write)
            self._bytes += write.size
            for hashed in write.hashes:
                self.by_key[hashed] = (*self.by_key.get(hashed, ()), write)
        return True

    def end(self, write: DetachedWrite) -> None:
        """Forget a write, and leave to the outbox what it has not done."""
        try:
            with write.lock:
                write.steps.close()
        finally:
            with self._lock:
                if not write.is_done:
                    self._remove(write)

    def _remove(self, write: DetachedWrite) -> None:
        for hashed in write.hashes:
            writes = self.by_key[hashed]
            at = writes.index(write)
            if others := writes[:at] + writes[at + 1 :]:
                self.by_key[hashed] = others
            else:
                del self.by_key[hashed]
        self._writes.remove(write)
        self._bytes -= write.size
        write.is_done = True

    def find_by_keys(self, hashes: Iterable[int]) -> set[DetachedWrite]:
        """Return the writes of any of these keys."""
        return {write for hashed in hashes for write in self.by_key.get(hashed, ())}

    def find_by_cache(self, cache: str) -> set[DetachedWrite]:
        """Return the writes of any key of a cache."""
        return {w for w in self._writes.copy() if w.hashes and w.cache == cache}

    def start_task(self, job: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run *job* on the thread, unless `close` has ended its write.

        Raises:
            OSError, RuntimeError: the thread cannot be started.
        """
        with self._lock:
            if not self._is_closed:
                self._thread = self._thread or _LoopThread(self._retire_thread)
                self._thread.submit(job)

    def _retire_thread(self) -> bool:
        """Forget the thread if it has no work; return whether it must end itself."""
        with self._lock:
            if self._writes or self._is_closed:
                return False
            self._thread = None
            return True

    def close(self, timeout: float) -> None:
        """Give the writes *timeout* seconds, and leave the rest to the outbox."""
        end = monotonic() + timeout
        while self._writes and monotonic() < end:
            time.sleep(POLL_INTERVAL)
        with self._lock:
            self._is_closed, thread, self._thread = True, self._thread, None
        for write in self._writes.copy():
            self.end(write)
        if thread is not None:
            thread.stop()


@final
class _LoopThread:
    def __init__(self, retire: Callable[[], bool]) -> None:
        import asyncio  # noqa: PLC0415 - only tasks need it

        self._retire = retire
        self._runner = asyncio.Runner(loop_factory=asyncio.SelectorEventLoop)
        self._loop = self._runner.get_loop()
        self._tasks: set[asyncio.Task[None]] = set()  # The loop's references are weak.
        try:
            self._join = start_thread("writes", self._run)
        except RuntimeError:
            self._loop.close()
            raise

    def _run(self) -> None:
        with self._runner:
            self._loop.call_later(IDLE_CHECK_INTERVAL, self._stop_if_idle)
            self._loop.run_forever()

    def _stop_if_idle(self) -> None:
        if self._retire():
            self._loop.stop()
        else:
            self._loop.call_later(IDLE_CHECK_INTERVAL, self._stop_if_idle)

    def submit(self, job: Callable[[], Coroutine[Any, Any, None]]) -> None:
        def start() -> None:
            self._tasks.add(task := self._loop.create_task(job()))
            task.add_done_callback(self._tasks.discard)

        self._loop.call_soon_threadsafe(start)

    def stop(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._join(JOIN_TIMEOUT)
