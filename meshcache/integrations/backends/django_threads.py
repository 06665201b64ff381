"""Find the thread in which a task uses Django's ORM, or give it one of its own."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from contextvars import copy_context
from traceback import walk_stack
from typing import Any, Final, TypeVar

from asgiref.sync import AsyncToSync, SyncToAsync, ThreadSensitiveContext, sync_to_async
from django.db import connections

from meshcache.interrupts import is_interrupt

Result = TypeVar("Result")

_MAX_KNOWN_TENANTS: Final = 4096

_is_set: Final[dict[tuple[Hashable, Hashable], bool]] = {}
"""For a key function and a result of it, whether a new thread gets another."""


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


def is_in_asgi_request() -> bool:
    """Return whether this task's request has a thread, and shares the loop's."""
    return SyncToAsync.thread_sensitive_context.get(None) is not None


def has_own_tenant(kind: Hashable, read: Callable[[], Hashable]) -> bool:
    """Return whether this task's thread has set what *read* returns.

    A job that sets a thread-local before `asyncio.run` has done so. Equal *kind* and
    result mean the same tenant. What the loop of an ASGI server has set does not count,
    since it belongs to no request.
    """
    if is_in_asgi_request() or (own := _try_reading(read)) is None:
        return False
    if (is_set := _is_set.get((kind, own))) is None:
        if len(_is_set) >= _MAX_KNOWN_TENANTS:
            _is_set.clear()
        is_set = _is_set[kind, own] = own != _read_in_new_thread(read)
    return is_set


def _try_reading(read: Callable[[], Hashable]) -> Hashable:
    """Return None if *read* raises, as for a missing tenant or a query on the loop."""
    try:
        return read()
    except Exception as error:
        if is_interrupt(error):
            raise
        return None


def _read_in_new_thread(read: Callable[[], Hashable]) -> Hashable:
    """Block, so that no other task can change the tenant of this thread meanwhile."""

    def read_and_close() -> Hashable:
        try:
            return _try_reading(read)
        finally:
            connections.close_all()

    # Only asgiref passes on the values of its locals, such as the language.
    reading = sync_to_async(read_and_close, thread_sensitive=False)
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(copy_context().run, asyncio.run, reading()).result()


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
        try:
            yield
        finally:
            if own in SyncToAsync.context_to_thread_executor:
                await sync_to_async(connections.close_all)()
