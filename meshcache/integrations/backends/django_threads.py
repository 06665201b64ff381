"""Give an async background load a thread of its own for Django's ORM."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from asgiref.sync import AsyncToSync, SyncToAsync, ThreadSensitiveContext, sync_to_async
from django.db import connections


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
