"""Keeps the tenants, languages and time zones of a Django site apart.

No query shows that it depends on the tenant, so every memoized function has that scope.
The language and the zone count only for the results whose loads have read them. Django
keeps each in a private local, which this module wraps to see those reads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import ContextVar
from datetime import tzinfo
from functools import cache, partial
from types import ModuleType
from typing import Any, Final, final

from django.conf import settings
from django.core.signals import setting_changed
from django.utils import timezone
from django.utils.module_loading import import_string
from django.utils.translation import get_language, trans_real

from meshcache.integrations.backends.django_threads import (
    call_in_thread,
    has_request_thread,
    read_for_task,
    use_own_thread,
)
from meshcache.logs import Logger
from meshcache.memoized.scopes import framework
from meshcache.model import UNSET
from meshcache.operations.loads.hooks import async_hooks
from meshcache.runtime.loading.chain import get_load, record_scope
from meshcache.runtime.loading.scopes import ScopeReader, ScopeValue, Unreadable

_SETTINGS: Final = frozenset({"CACHES", "LANGUAGE_CODE", "MIDDLEWARE", "TIME_ZONE"})
_MAX_THREAD_WAIT: Final = 1.0
_BUSY_THREAD: Final = Unreadable(
    "TimeoutError: KEY_FUNCTION needs the request's thread, which runs a slow query, "
    "or waits for this call without async_to_sync"
)
_ENDED_THREAD: Final = Unreadable(
    "RuntimeError: KEY_FUNCTION needs the thread of a request that has ended"
)

_log: Final = Logger("meshcache.integrations")
_import = cache(import_string)
_is_reading = ContextVar("meshcache_reading_tenant", default=False)


# --- the tenant ----------------------------------------------------------------------


def _read_tenant(key_function: Any) -> str:
    if _is_reading.get():  # The key function finds the tenant with a memoized call.
        return ""
    # Not imported earlier, since its module may need the models.
    make_key = _import(key_function) if isinstance(key_function, str) else key_function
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


async def _read_for_task(read: Callable[[], object]) -> object:
    """Return the tenant of a task. If two threads have set one, both count."""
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


# --- the language and the time zone --------------------------------------------------


def _name_language(translation: Any) -> object:
    if translation is None:
        return settings.LANGUAGE_CODE
    to_language = getattr(translation, "to_language", None)
    return None if to_language is None else to_language()


def _name_zone(zone: tzinfo | None) -> object:
    if zone is None:
        return settings.TIME_ZONE
    if type(zone).__repr__ is object.__repr__:  # Another may get its address.
        return Unreadable(type(zone).__name__)
    return getattr(zone, "key", None) or repr(zone)


@final
class _WatchedLocal:
    """Stands for a local of Django, and notes each read of its value in a load."""

    __slots__ = ("_parts",)

    def __init__(
        self, local: object, reader: ScopeReader, name: Callable[[Any], object]
    ) -> None:
        object.__setattr__(self, "_parts", (local, reader, name))

    def __getattribute__(self, attribute: str) -> Any:
        local, reader, name = _get_parts(self)
        if get_load() is None or attribute != "value":
            return getattr(local, attribute)
        value = getattr(local, attribute, UNSET)
        record_scope((reader, name(None if value is UNSET else value)))
        if value is UNSET:
            raise AttributeError(attribute)
        return value

    def __setattr__(self, attribute: str, value: object) -> None:
        setattr(_get_parts(self)[0], attribute, value)

    def __delattr__(self, attribute: str) -> None:
        delattr(_get_parts(self)[0], attribute)


_get_parts: Final = vars(_WatchedLocal)["_parts"].__get__

_language: Final = ScopeReader("language", get_language)
_zone: Final = ScopeReader("time zone", timezone.get_current_timezone)
_LOCALS: Final[tuple[tuple[Any, ScopeReader, Callable[[Any], object]], ...]] = (
    (trans_real, _language, _name_language),
    (timezone, _zone, _name_zone),
)


def _watch_locals() -> None:
    """Wrap both locals, unless they are. Tests and `runserver` replace one of them."""
    for module, reader, name in _LOCALS:
        if type(local := module._active) is not _WatchedLocal:  # noqa: SLF001
            module._active = _WatchedLocal(local, reader, name)  # noqa: SLF001


def _read_local(module: Any, name: Callable[[Any], object]) -> object:
    """Return the name of the active value, more quickly than Django's functions."""
    local = module._active  # noqa: SLF001
    if type(local) is _WatchedLocal:
        local = _get_parts(local)[0]
    return name(getattr(local, "value", None))


@final
class _WatchedLanguageCode:
    """Notes each read of the `request.LANGUAGE_CODE` that `LocaleMiddleware` sets."""

    def __get__(self, request: object, owner: type | None = None) -> object:
        if request is None or "LANGUAGE_CODE" not in vars(request):
            raise AttributeError("LANGUAGE_CODE")
        code = vars(request)["LANGUAGE_CODE"]
        record_scope((_language, code))
        return code

    def __set__(self, request: object, code: object) -> None:
        vars(request)["LANGUAGE_CODE"] = code

    def __delete__(self, request: object) -> None:
        if vars(request).pop("LANGUAGE_CODE", UNSET) is UNSET:
            raise AttributeError("LANGUAGE_CODE")


def _has_local(module: ModuleType) -> bool:
    return hasattr(module, "_active")


# --- the settings --------------------------------------------------------------------


def _read_earlier_scope(tenants: int, tenant: object) -> ScopeValue:
    """Return the language's reader, and the scope of 0.12 under `LocaleMiddleware`."""
    language = _language.read_value()  # An enclosing load need not depend on it.
    if not tenants:
        return _language, language
    listed = repr([tenant]) if tenants == 1 else str(tenant)
    return _language, f"{listed[:-1]}, {language!r}]"


def _follow_settings(setting: str = "CACHES", **_: Any) -> None:
    if setting not in _SETTINGS:
        return
    functions, tenant = _list_key_functions(), None
    if functions:
        has_one = len(functions) == 1
        read = _read_tenant if has_one else _read_tenants
        bound = partial(read, functions[0] if has_one else functions)
        tenant = ScopeReader("tenant", bound, in_thread=_read_for_task)
    framework.set_tenant(tenant)
    # With the default LANGUAGES, a job has "en-us" where a request has "en".
    code = settings.LANGUAGE_CODE
    _language.usual = code, code.partition("-")[0]
    _zone.usual = (settings.TIME_ZONE,)
    has_locale = any(n.endswith("LocaleMiddleware") for n in settings.MIDDLEWARE or ())
    read_earlier = partial(_read_earlier_scope, len(functions))
    framework.read_earlier = read_earlier if has_locale else None
    if has_locale:
        import_string("django.http.HttpRequest").LANGUAGE_CODE = _WatchedLanguageCode()


def install() -> None:
    """Follow Django's settings, which a server's master may import this without."""
    _follow_settings()
    setting_changed.connect(_follow_settings)
    framework.observed = [_language, _zone]
    if use_own_thread not in async_hooks:
        async_hooks.append(use_own_thread)
    if all(_has_local(module) for module, _, _ in _LOCALS):
        for module, reader, name in _LOCALS:
            reader.read_value = partial(_read_local, module, name)
        framework.watch = _watch_locals
        _watch_locals()
    else:
        framework.unobserved = _language, _zone
        _log.warning(
            "cannot see which results read the language or the time zone in this "
            "version of Django, so all memoized results and pages vary with both"
        )
