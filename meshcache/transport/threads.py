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
from queue import SimpleQueue
from types import ModuleType
from typing import Any, Final, final

from meshcache.clock import NEVER, monotonic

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
        return _get_original(select, "poll")()


def wait_for_socket(fd: int, seconds: float, *, is_sending: bool = False) -> bool:
    """Block the OS thread until a socket is ready; return False after *seconds*.

    Unlike a socket's own timeout, these do not start again after a signal.
    """
    poller = _get_original(select, "poll")()
    poller.register(fd, select.POLLIN | (select.POLLOUT if is_sending else 0))
    return bool(poller.poll(1000 * seconds))


def start_greenlet(run: Callable[[], object]) -> None:
    """Run *run* in a greenlet if gevent has patched threads, otherwise in a thread."""
    threading.Thread(target=run, daemon=True).start()


def start_thread(name: str, run: Callable[[], object]) -> Callable[[float], bool]:
    """Run *run* in a daemon OS thread; return a function that waits for its end.

    The thread is a daemon: a node must never keep an application from exiting.
    """
    if not is_patched("threading"):
        thread = threading.Thread(target=run, name=f"{STACK_NAME}-{name}", daemon=True)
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
class CooperativeLock:
    """A reentrant lock for threads and greenlets, whenever gevent is applied.

    Greenlets would all own an `RLock` that was made before the patching.
    """

    __slots__ = ("_depth", "_lock", "_owner")

    def __init__(self) -> None:
        self._lock = allocate_lock()
        self._owner: int | None = None
        self._depth = 0

    def __enter__(self) -> None:
        me = _thread.get_ident()
        if self._owner != me:
            if is_patched("threading"):
                await_lock(self._lock, NEVER)
            else:
                self._lock.acquire()
            self._owner = me
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if not self._depth:
            self._owner = None
            self._lock.release()


def _join_thread(thread: threading.Thread, timeout: float) -> bool:
    thread.join(timeout)
    return not thread.is_alive()
