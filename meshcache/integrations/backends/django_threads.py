"""Find the thread in which a task uses Django's ORM, or give it one of its own."""

from __future__ import annotations

import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from contextvars import ContextVar
from traceback import walk_stack
from typing import Any, Final, TypeVar

from asgiref.sync import AsyncToSync, SyncToAsync, ThreadSensitiveContext, sync_to_async
from django.db import connections

from meshcache.interrupts import is_interrupt
from meshcache.runtime.loading.scopes import Unreadable

Result = TypeVar("Result")

_background_thread: Final[ContextVar[threading.Thread | None]] = ContextVar(
    "meshcache_background_thread", default=None
)
"""The thread of a background load's loop, whose tenant its queries do not have."""


async def call_in_thread(function: Callable[..., Result], *args: Any) -> Result:
    """Call *function* in the ORM's thread, whose `connection` may have the tenant."""
    if _is_inside_sync_to_async():
        return function(*args)
    return await sync_to_async(function)(*args)


def _is_inside_sync_to_async() -> bool:
    """Return whether that thread runs this task, as after a view's `asyncio.run`."""
    if not hasattr(SyncToAsync.threadlocal, "main_event_loop"):
        return False
    handler = SyncToAsync.thread_handler.__code__
    frames = walk_stack(sys._getframe())  # noqa: SLF001
    return any(frame.f_code is handler for frame, _ in frames)


def has_request_thread() -> bool:
    """Return whether this task's ORM thread is that of a request or background load."""
    return SyncToAsync.thread_sensitive_context.get(None) is not None


def is_in_asgi_request() -> bool:
    """Return whether it has such a thread, and is no job with a loop of its own."""
    loop_thread = _background_thread.get() or threading.main_thread()
    return has_request_thread() and threading.current_thread() is loop_thread


def read_for_task(
    read: Callable[[], Result],
    combine: Callable[[Result, Result], Result] | None = None,
) -> Awaitable[Result]:
    """Call *read*, which depends on the tenant, in the thread that has set that.

    In an ASGI request, that is the request's thread. A job may have used its own before
    `asyncio.run`, or the ORM's. If it has set both, its own wins, unless you *combine*
    their results. The own is read now, since another task may change it.
    """
    if is_in_asgi_request() or (own := _try_reading(read)) is None:
        return call_in_thread(read)
    return _choose_thread(read, own, combine)


async def _choose_thread(
    read: Callable[[], Result],
    own: Result,
    combine: Callable[[Result, Result], Result] | None,
) -> Result:
    try:
        theirs: Result | None = await call_in_thread(_try_reading, read)
        if theirs is None or theirs == own:
            return own
        unset = await _read_in_new_thread(read)
    except RuntimeError:  # The ORM's thread waits for this task, or Python is exiting.
        return own
    if own == unset:
        return theirs
    return own if combine is None or theirs == unset else combine(theirs, own)


def _try_reading(read: Callable[[], Result]) -> Result | None:
    """Return None if *read* fails, as for a missing tenant or a query on the loop."""
    try:
        value = read()
    except Exception as error:
        if is_interrupt(error):
            raise
        return None
    return None if type(value) is Unreadable else value


async def _read_in_new_thread(read: Callable[[], Result]) -> Result | None:
    def read_and_close() -> Result | None:
        try:
            return _try_reading(read)
        finally:
            connections.close_all()

    pool = ThreadPoolExecutor(1)
    try:  # Only asgiref passes on the values of its locals, such as the language.
        return await sync_to_async(
            read_and_close, thread_sensitive=False, executor=pool
        )()
    finally:
        pool.shutdown(wait=False)


@asynccontextmanager
async def use_own_thread() -> AsyncIterator[None]:
    """Run the block's queries on a new thread, and close their connections.

    The load has a copy of its request's context, which names that request's thread. The
    request may have ended, and nobody would close a connection there.
    """
    AsyncToSync.executors.current = None
    own = ThreadSensitiveContext()
    async with own:
        if own.token is None:  # It has joined the request's context instead.
            own.token = SyncToAsync.thread_sensitive_context.set(own)
        token = _background_thread.set(threading.current_thread())
        try:
            yield
        finally:
            _background_thread.reset(token)
            if own in SyncToAsync.context_to_thread_executor:
                await sync_to_async(connections.close_all)()
