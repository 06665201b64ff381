"""Log without running the application's code where it could harm the node.

Handlers, filters and record factories may be slow, use a cache, or raise. So the node's
own threads, and code that holds its locks, only put a message in a queue. The log
thread makes the record, with the time, place and context of the call, and handles it.

Other callers handle their records themselves, as with a plain logger, unless earlier
ones are still queued. That keeps the order.
"""

from __future__ import annotations

import _thread
import atexit
import logging
import os
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Hashable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from dataclasses import dataclass
from typing import Any, Final, final

from meshcache.clock import NEVER, monotonic, read_wall_time
from meshcache.forks import call_after_fork

MAX_QUEUED: Final = 4096
"""Messages that can wait for the log thread. Further ones are dropped and counted."""

MAX_REMEMBERED: Final = 1024
"""Warnings that `warn_once` remembers. A further one makes it forget them all."""

BRIEF_TIMEOUT: Final = 0.1
"""Seconds that a start or a fork waits for the queued messages."""

STUCK_TIMEOUT: Final = 5.0
"""Seconds that an exit waits for one message, before it prints the rest to stderr."""

_POLL_INTERVAL: Final = 0.001
_THREAD_START_TIMEOUT: Final = 1.0

_is_deferring: Final = ContextVar("meshcache.logs", default=False)
_get_ident: Final = _thread.get_ident
_warned: Final[dict[Hashable, object]] = {}


@final
class Logger:
    """Stands in for `logging.getLogger(name)`. Thread-safe.

    With *defer*, it always queues its messages, so it can be used under any lock.
    """

    __slots__ = ("_defer", "_logger")

    def __init__(self, name: str, *, defer: bool = False) -> None:
        self._logger = logging.getLogger(name)
        self._defer = defer

    def debug(self, text: str, *args: object, **options: Any) -> None:
        """Log at the level DEBUG."""
        self._submit(logging.DEBUG, text, args, **options)

    def info(self, text: str, *args: object, **options: Any) -> None:
        """Log at the level INFO."""
        self._submit(logging.INFO, text, args, **options)

    def warning(self, text: str, *args: object, **options: Any) -> None:
        """Log at the level WARNING."""
        self._submit(logging.WARNING, text, args, **options)

    def warn_once(self, text: str, *args: Hashable) -> None:
        """Log a warning, unless this process has logged it with equal arguments."""
        key, mine = (self._logger.name, text, args), object()
        if len(_warned) >= MAX_REMEMBERED and key not in _warned:
            _warned.clear()
        if _warned.setdefault(key, mine) is mine:
            self._submit(logging.WARNING, text, args)

    def exception(self, text: str, *args: object) -> None:
        """Log the current exception at the level ERROR."""
        self._submit(logging.ERROR, text, args, exc_info=True)

    def log(self, level: int, text: str, *args: object, **options: Any) -> None:
        """Log at *level*. The *options* are `exc_info` and `extra`."""
        self._submit(level, text, args, **options)

    def _submit(
        self,
        level: int,
        text: str,
        args: tuple[object, ...],
        *,
        exc_info: bool = False,
        extra: Mapping[str, object] | None = None,
    ) -> None:
        logger = self._logger
        # `isEnabledFor` may wait for a lock that is held while handlers are created.
        threshold = logging.Logger.getEffectiveLevel(logger)
        if level < threshold or level <= logger.manager.disable:
            return
        caller = sys._getframe(2)  # noqa: SLF001
        message = _Message(
            logger,
            level,
            text,
            args,
            place=(caller.f_code.co_filename, caller.f_lineno, caller.f_code.co_name),
            exc_info=sys.exc_info() if exc_info else None,
            extra=extra,
        )
        if self._defer or _is_deferring.get() or _queue.messages:
            _queue.put(message)
        else:
            message.handle(Exception)


@final
@dataclass(slots=True, eq=False)
class _Message:
    """The arguments of a record, and where it came from if it was queued."""

    logger: logging.Logger
    level: int
    text: str
    args: tuple[object, ...]
    place: tuple[str, int, str]
    exc_info: Any = None
    extra: Mapping[str, object] | None = None
    origin: tuple[float, threading.Thread] | None = None

    def handle(self, caught: type[BaseException]) -> None:
        """Run the application's logging code. Print a *caught* error to stderr."""
        try:
            self.logger.handle(self._make_record())
        except caught:
            self.write_to_stderr(
                traceback.format_exc() if logging.raiseExceptions else ""
            )
        else:
            is_due = _Exit.has_begun and self.level >= logging.WARNING
            if is_due and _has_only_relays(self.logger):
                self.write_to_stderr()

    def write_to_stderr(self, suffix: str = "") -> None:
        """Write to the descriptor, because a stuck handler may have locked the file."""
        with suppress(Exception):
            text = self.text % self.args if self.args else self.text
            os.write(
                2, f"{self.logger.name}: {text}\n{suffix}".encode(errors="replace")
            )

    def _make_record(self) -> logging.LogRecord:
        logger, (path, line, function) = self.logger, self.place
        record = logger.makeRecord(
            logger.name,
            self.level,
            path,
            line,
            self.text,
            self.args,
            self.exc_info,
            function,
            self.extra,
        )
        if self.origin is not None:
            created, thread = self.origin
            record.relativeCreated -= 1000 * (record.created - created)
            record.created, record.msecs = created, 1000 * (created % 1) // 1
            record.thread, record.threadName = thread.ident, thread.name
        return record


@final
class _Queue:
    """The deferred messages, and a thread while there are any. Thread-safe.

    `put` takes no lock, so a signal handler or a finalizer can interrupt it and log.

    Attributes:
        messages: each stays here until it has been handled.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Start empty. After a fork, the parent handles its own messages."""
        self.messages: deque[tuple[_Message, Context]] = deque()
        self._handling = _get_original("allocate_lock")()
        self._asleep = _get_original("allocate_lock")()
        self._handler: int | None = None
        self._starts_by = -NEVER
        self._handled = self._dropped = self._gap_at = 0

    def put(self, message: _Message) -> None:
        if len(self.messages) < MAX_QUEUED:
            message.origin = read_wall_time(), threading.current_thread()
            self.messages.append((message, copy_context()))
        else:
            if not self._dropped:
                self._gap_at = self._handled + MAX_QUEUED
            self._dropped += 1
        self._wake_thread()

    def flush(self, timeout: float) -> bool:
        """Wait for the messages queued so far; return False if some are left."""
        if self._handler == _get_ident():
            return False
        goal, end = self._handled + len(self.messages), monotonic() + timeout
        seen, seen_at = self._handled, monotonic()
        while self.messages and self._handled < goal:
            if self._handled != seen:
                seen, seen_at = self._handled, monotonic()
            if monotonic() > min(end, seen_at + STUCK_TIMEOUT):
                return False
            if not self._wake_thread():
                return False
            time.sleep(_POLL_INTERVAL)
        return True

    def finish(self) -> None:
        """Handle or print all messages, because the process is about to end."""
        if self.flush(NEVER):
            return
        if self._handling.acquire(blocking=False):  # No thread could start.
            try:
                for _ in range(len(self.messages)):
                    self._handle_next()
            finally:
                self._handling.release()
        else:
            left, self.messages = self.messages.copy(), deque()
            for message, _ in left:
                message.write_to_stderr()

    def _wake_thread(self) -> bool:
        """Wake or start the log thread; return False if there can be none."""
        with suppress(RuntimeError):
            self._asleep.release()
        if self._handling.locked() or monotonic() < self._starts_by:
            return True
        self._starts_by = monotonic() + _THREAD_START_TIMEOUT
        _load_event_loop()
        try:
            if _has_greenlets():
                _get_original("start_new_thread")(self._run, ())
            else:
                run = Context().run  # It must not inherit this caller's variables.
                threading.Thread(
                    None, run, "meshcache-logs", (self._run,), daemon=True
                ).start()
        except RuntimeError:  # The interpreter is exiting, or has too many threads.
            self._starts_by = -NEVER
            return False
        return True

    def _run(self) -> None:
        self._starts_by = -NEVER
        handling = self._handling
        while self.messages and handling.acquire(blocking=False):
            self._handler = _get_ident()
            try:
                # gevent ties a handler's sockets to this thread, so it must not end.
                while self.messages or (_has_greenlets() and self._asleep.acquire()):
                    self._handle_next()
            finally:
                self._handler = None
                handling.release()

    def _handle_next(self) -> None:
        if not (messages := self.messages):
            return
        message, context = messages[0]
        context.run(message.handle, BaseException)
        if self._dropped and (len(messages) == 1 or self._handled >= self._gap_at):
            dropped, self._dropped = self._dropped, 0
            _Message(
                logging.getLogger("meshcache.node"),
                logging.WARNING,
                "%d log records were dropped, because a log handler is too slow",
                (dropped,),
                place=(__file__, 0, "put"),
            ).handle(BaseException)
        messages.popleft()
        self._handled += 1


@final
class _Exit:
    has_begun = False


def copy_warnings_to_stderr() -> None:
    """Print further warnings too, where an exit function can have ended the logging."""
    _Exit.has_begun = True


def _has_only_relays(logger: logging.Logger | None) -> bool:
    """Return whether all handlers pass records on, as to a queue or to loguru."""
    handlers: list[logging.Handler] = []
    while logger is not None and not logger.disabled:
        handlers += logger.handlers
        logger = logger.parent if logger.propagate else None
    active = [each for each in handlers if not isinstance(each, logging.NullHandler)]
    writes = any(isinstance(each, logging.StreamHandler) for each in active)
    return bool(active) and not writes


def _has_greenlets() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def _load_event_loop() -> None:
    """Have gevent import what a hub needs. Two threads that do so at once deadlock."""
    if _has_greenlets():
        config = sys.modules["gevent"].config
        _ = config.loop, config.format_context


def _get_original(name: str) -> Any:
    """Return a function of `_thread` as it was before gevent's patching."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey.get_original("_thread", name) if monkey else getattr(_thread, name)


_queue: Final = _Queue()


@contextmanager
def defer_logs() -> Iterator[None]:
    """Queue this thread's messages inside a `with` block or a decorated function."""
    _load_event_loop()  # Before a node's threads start.
    token = _is_deferring.set(True)
    try:
        yield
    finally:
        _is_deferring.reset(token)


def flush_logs(timeout: float = BRIEF_TIMEOUT) -> None:
    """Wait at most *timeout* seconds for the messages that are queued now."""
    _queue.flush(timeout)


@atexit.register
def finish_logs() -> None:
    """Wait for all queued messages before an exit, unless a handler is stuck."""
    _queue.finish()


call_after_fork(_queue.reset)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=flush_logs)  # A daemon's parent ends with `os._exit`.
