"""OS threads and locks that are unaffected by monkey-patching.

gevent's `monkey.patch_all` makes `threading.Thread` a greenlet. A ZeroMQ poll loop in
a greenlet freezes the whole process, so the node's own threads and hand-over locks
come from the originals that gevent keeps.
"""

from __future__ import annotations

import _thread
import queue
import select
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import Context
from operator import attrgetter
from queue import SimpleQueue
from types import ModuleType
from typing import Any, Final, final

from meshcache.clock import monotonic
from meshcache.errors import ConfigError

STACK_NAME: Final = "meshcache"
Lock = _thread.LockType


def _get_original(module: ModuleType, name: str) -> Any:
    """Return a module's attribute as it was before monkey-patching."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None:
        return getattr(module, name)
    return monkey.get_original(module.__name__, name)


def is_patched(module: str) -> bool:
    """Return whether gevent has patched a module of the standard library."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched(module))


def allocate_lock() -> Lock:
    """Return a lock that blocks an OS thread, never a greenlet."""
    lock: Lock = _get_original(_thread, "allocate_lock")()
    return lock


def new_queue() -> SimpleQueue[Any]:
    """Return a queue that blocks an OS thread."""
    made: SimpleQueue[Any] = _get_original(queue, "SimpleQueue")()
    return made


def pause(seconds: float) -> None:
    """Sleep, blocking the OS thread."""
    _get_original(time, "sleep")(seconds)


def new_poller() -> Any:
    """Return an epoll or poll object that blocks an OS thread."""
    try:
        return _get_original(select, "epoll")()
    except AttributeError:  # Not on macOS.
        if "eventlet" in sys.modules and not hasattr(select, "poll"):
            raise ConfigError(
                "meshcache does not run under eventlet, which has patched this "
                "process; use gevent, threads or asyncio"
            ) from None
        return _get_original(select, "poll")()


def wait_for_socket(fd: int, seconds: float, *, is_sending: bool = False) -> bool:
    """Block the OS thread until a socket is ready; return False after *seconds*.

    Unlike a socket's own timeout, these do not start again after a signal.
    """
    poller = _get_original(select, "poll")()
    poller.register(fd, select.POLLIN | (select.POLLOUT if is_sending else 0))
    return bool(poller.poll(1000 * seconds))


def create_thread(name: str | None, run: Callable[[], object]) -> threading.Thread:
    """Return a daemon thread that sees none of this caller's context variables.

    On free-threaded Python it would inherit them, although it serves all callers.
    """
    return threading.Thread(None, Context().run, name, (run,), daemon=True)


def start_greenlet(run: Callable[[], object]) -> None:
    """Run *run* in a greenlet if gevent has patched threads, otherwise in a thread."""
    create_thread(None, run).start()


def start_thread(name: str, run: Callable[[], object]) -> Callable[[float], bool]:
    """Run *run* in a daemon OS thread; return a function that waits for its end.

    The thread is a daemon: a node must never keep an application from exiting.
    """
    if not is_patched("threading"):
        thread = create_thread(f"{STACK_NAME}-{name}", run)
        thread.start()
        return lambda timeout: _join_thread(thread, timeout)
    ended = allocate_lock()
    ended.acquire()

    def body() -> None:
        try:
            run()
        finally:
            ended.release()

    _get_original(_thread, "start_new_thread")(body, ())
    return lambda timeout: await_lock(ended, timeout)


def start_detached(run: Callable[[], object]) -> None:
    """Run *run* in an OS thread, without giving up the GIL until that has started."""
    _get_original(_thread, "start_new_thread")(run, ())


def await_lock(lock: Lock, timeout: float) -> bool:
    """Wait for a lock as a greenlet does, which must not block its thread."""
    end = monotonic() + timeout
    while not lock.acquire(blocking=False):
        if monotonic() > end:
            return False
        time.sleep(0.002)
    return True


@final
class CooperativeLock(_thread.RLock):  # type: ignore[misc]
    """A reentrant lock for threads and greenlets, whenever gevent is applied.

    Greenlets would all own a plain `RLock`. Its compiled `__exit__` stays, because no
    exception can keep that from running; see `meshcache.interrupts`.
    """

    __slots__ = ("_owner",)

    _is_owned: Callable[[], bool]
    _owner: int

    def __enter__(self) -> None:  # type: ignore[override]
        me, may_block = _thread.get_ident(), not is_patched("threading")
        while True:
            if not self._is_owned() or self._owner == me:
                (is_mine,) = map(self.acquire, (may_block,))
                if is_mine:
                    self._owner = me
                    return
            time.sleep(0.002)


@final
class SafeCondition(threading.Condition):
    """A condition whose `with` block calls the lock's compiled methods directly."""

    __enter__: Any = property(attrgetter("_lock.__enter__"))
    __exit__: Any = property(attrgetter("_lock.__exit__"))


def new_future() -> Future[Any]:
    """Return a future that an interrupted waiter does not leave locked."""
    future: Future[Any] = Future()
    future._condition = SafeCondition()  # noqa: SLF001
    return future


def _join_thread(thread: threading.Thread, timeout: float) -> bool:
    thread.join(timeout)
    return not thread.is_alive()
