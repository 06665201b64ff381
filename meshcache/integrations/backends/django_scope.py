"""Keeps the tenants of a Django site apart, and installs `django_locals`.

No query shows that it depends on the tenant, so every memoized function has that scope.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import cache, partial
from typing import Any, Final

from django.conf import settings
from django.core.signals import setting_changed
from django.utils.module_loading import import_string

from meshcache.integrations.backends.django_locals import (
    follow_locale_settings,
    install_locals,
)
from meshcache.integrations.backends.django_threads import (
    call_in_thread,
    has_request_thread,
    read_for_task,
    use_own_thread,
)
from meshcache.integrations.backends.key_functions import is_same_in_all_threads
from meshcache.memoized.scopes import framework
from meshcache.operations.loads.hooks import async_hooks
from meshcache.runtime.loading.scopes import ScopeReader, Unreadable

_SETTINGS: Final = frozenset(
    {"CACHES", "LANGUAGE_CODE", "MIDDLEWARE", "TIME_ZONE"}
    | {"FORCE_SCRIPT_NAME", "ROOT_URLCONF"}
)
_MAX_THREAD_WAIT: Final = 1.0
_BUSY_THREAD: Final = Unreadable(
    "TimeoutError: KEY_FUNCTION needs the request's thread, which runs a slow query, "
    "or waits for this call without async_to_sync"
)
_ENDED_THREAD: Final = Unreadable(
    "RuntimeError: KEY_FUNCTION needs the thread of a request that has ended"
)

_import = cache(import_string)
_is_reading = ContextVar("meshcache_reading_tenant", default=False)


# --- the tenant ----------------------------------------------------------------------


def _resolve(key_function: Any) -> Any:
    # Not imported earlier, since its module may need the models.
    return _import(key_function) if isinstance(key_function, str) else key_function


def _read_tenant(key_function: Any) -> str:
    if _is_reading.get():  # The key function finds the tenant with a memoized call.
        return ""
    make_key = _resolve(key_function)
    token = _is_reading.set(True)
    try:
        return str(make_key("meshcache", "", 1))
    finally:
        _is_reading.reset(token)


def _read_tenants(key_functions: list[Any]) -> str:
    return repr([*map(_read_tenant, key_functions)])


def _list_key_functions() -> list[Any]:
    # A `MigratingCache` has the settings of its earlier backend under "REDIS".
    aliases = [*settings.CACHES.values()]
    aliases += [each["REDIS"] for each in aliases if "REDIS" in each]
    return [*filter(None, dict.fromkeys(each.get("KEY_FUNCTION") for each in aliases))]


async def _read_for_task(
    key_functions: list[Any], read: Callable[[], object]
) -> object:
    """Return the tenant of a task. If two threads have set one, both count."""
    with suppress(ImportError):  # *read* reports that.
        if all(is_same_in_all_threads(_resolve(each)) for each in key_functions):
            return read()
    call = _call_unless_busy if has_request_thread() else call_in_thread
    try:
        return await read_for_task(read, read, lambda *both: repr(both), call)
    except TimeoutError:
        return _BUSY_THREAD
    except RuntimeError:
        return _ENDED_THREAD


async def _call_unless_busy(function: Callable[..., object], *args: object) -> object:
    found: list[object] = []
    try:
        async with asyncio.timeout(_MAX_THREAD_WAIT):
            await call_in_thread(lambda: found.append(function(*args)))
    except TimeoutError:
        if not found:  # It may have been called while this loop stood still.
            raise
    return found[0]


# --- the settings --------------------------------------------------------------------


def _follow_settings(setting: str = "CACHES", **_: Any) -> None:
    if setting not in _SETTINGS:
        return
    functions, tenant = _list_key_functions(), None
    if functions:
        has_one = len(functions) == 1
        read = _read_tenant if has_one else _read_tenants
        bound = partial(read, functions[0] if has_one else functions)
        tenant = ScopeReader(
            "tenant", bound, in_thread=partial(_read_for_task, functions)
        )
    framework.set_tenant(tenant)
    follow_locale_settings()


def install() -> None:
    """Follow Django's settings, which a server's master may import this without."""
    install_locals()
    _follow_settings()
    setting_changed.connect(_follow_settings)
    if use_own_thread not in async_hooks:
        async_hooks.append(use_own_thread)
