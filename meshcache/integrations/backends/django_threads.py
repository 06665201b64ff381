"""Find the thread in which a task uses Django's ORM, or give it one of its own."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from traceback import walk_stack
from typing import Any, TypeVar

from asgiref.sync import AsyncToSync, SyncToAsync, ThreadSensitiveContext, sync_to_async
from django.db import connections

Result = TypeVar("Result")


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
    """Return whether this task's request has a thread, or else shares one with all."""
    has_sync_caller = getattr(AsyncToSync.executors, "current", None) is not None
    return has_sync_caller or SyncToAsync.thread_sensitive_context.get(None) is not None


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
