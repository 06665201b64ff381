"""Find the thread in which a task uses Django's ORM, or give it one of its own."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from traceback import walk_stack
from typing import Any, Final, TypeVar

from asgiref.sync import AsyncToSync, SyncToAsync, ThreadSensitiveContext, sync_to_async
from django.db import connections

from meshcache.forks import call_after_fork
from meshcache.interrupts import is_interrupt
from meshcache.runtime.loading.scopes import Unreadable

Result = TypeVar("Result")

_MAX_SAMPLES: Final = 256

_samples_without_tenant: Final[set[Hashable]] = set()
"""Keys that a thread makes if it has no tenant, and not otherwise."""


def _replace_shared_thread() -> None:
    """Keep a forked child from waiting for the thread that `call_in_thread` began."""
    SyncToAsync.single_thread_executor = ThreadPoolExecutor(max_workers=1)


call_after_fork(_replace_shared_thread)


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


def read_for_task(
    read: Callable[[], Result],
    read_sample: Callable[[], Hashable],
    resolve: Callable[[Result | None, Result], Result],
    call: Callable[..., Awaitable[Any]] = call_in_thread,
) -> Awaitable[Result]:
    """Call *read*, which depends on the tenant, in the thread that has set that.

    This is the ORM's thread, unless the loop's own has another tenant. The own is read
    now, since another task may change it.

    Args:
        read: makes keys.
        read_sample: makes one fixed key, by which a loop without a tenant is recognized
            without starting a thread.
        resolve: gets the ORM thread's result and the own, if either may be the right
            one. Only a job's loop is trusted, and only if it alone has a tenant: a
            server's may have one that a warm-up or another request has left.
        call: calls a function in the ORM's thread.

    Raises:
        RuntimeError: when awaited, if the request has ended, and this site is known to
            keep tenants in threads.
    """
    own = _try_reading(read)
    if own is None:
        return call(read)
    sample = _try_reading(read_sample)

    async def choose() -> Result:
        try:
            theirs: Result | None = await call(_try_reading, read)
        except RuntimeError:  # That thread has ended, or waits for this task.
            if has_request_thread() and _samples_without_tenant:
                raise
            return own
        if theirs == own:
            return own
        if theirs is not None and sample in _samples_without_tenant:
            return theirs
        unset, unset_on_loop = await _read_in_new_thread(read)
        if theirs is not None and own == unset_on_loop:
            with suppress(RuntimeError):  # The request may have ended meanwhile.
                if sample not in {None, await call(_try_reading, read_sample)}:
                    _remember_sample(sample)
            return theirs
        if not has_request_thread() and (theirs is None or theirs == unset):
            return own
        return resolve(theirs, own)

    return choose()


def _remember_sample(sample: Hashable) -> None:
    if len(_samples_without_tenant) >= _MAX_SAMPLES:
        _samples_without_tenant.clear()
    _samples_without_tenant.add(sample)


def _try_reading(read: Callable[[], Result]) -> Result | None:
    """Return None if *read* fails, as for a missing tenant or a query on the loop."""
    try:
        value = read()
    except Exception as error:
        if is_interrupt(error):
            raise
        return None
    return None if type(value) is Unreadable else value


async def _read_in_new_thread(read: Callable[[], object]) -> tuple[object, object]:
    """Return what *read* gives without a tenant, in sync code and on an event loop."""

    async def read_on_loop() -> object:
        return _try_reading(read)

    def read_and_close() -> tuple[object, object]:
        try:
            value = _try_reading(read)
            used = connections.all(initialized_only=True)
            has_queried = any(each.connection is not None for each in used)
        finally:
            connections.close_all()
        # On a loop the query raises, which *read* may catch.
        return value, asyncio.run(read_on_loop()) if has_queried else value

    pool = ThreadPoolExecutor(1)
    try:  # Only asgiref passes on the values of its locals, such as the language.
        return await sync_to_async(
            read_and_close, thread_sensitive=False, executor=pool
        )()
    except RuntimeError:  # Python is exiting, or cannot start more threads.
        return None, None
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
        try:
            yield
        finally:
            if own in SyncToAsync.context_to_thread_executor:
                await sync_to_async(connections.close_all)()
