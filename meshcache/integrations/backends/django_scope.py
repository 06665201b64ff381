"""Keeps the tenants and languages of a Django site apart in memoized functions.

Importing this module makes them the default of the option `scope`; see `frameworks`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

from django.conf import settings
from django.core.signals import setting_changed
from django.utils.module_loading import import_string
from django.utils.translation import get_language

from meshcache.memoized.scopes import set_default_reader

_import = cache(import_string)
_is_reading = ContextVar("meshcache_reading_tenant", default=False)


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


def _read_all(readers: list[Callable[[], object]]) -> str:
    return repr([read() for read in readers])


def _follow_settings(setting: str = "CACHES", **_: Any) -> None:
    if setting not in {"CACHES", "MIDDLEWARE"}:
        return
    # A `MigratingCache` has the settings of its earlier backend under "REDIS".
    aliases = [*settings.CACHES.values()]
    aliases += [each["REDIS"] for each in aliases if "REDIS" in each]
    functions = dict.fromkeys(each.get("KEY_FUNCTION") for each in aliases)
    readers: list[Callable[[], object]] = [
        partial(_read_tenant, function) for function in functions if function
    ]
    if any(name.endswith("LocaleMiddleware") for name in settings.MIDDLEWARE or ()):
        readers.append(get_language)
    if len(readers) > 1:
        readers = [partial(_read_all, readers)]
    set_default_reader(readers[0] if readers else None)


def install() -> None:
    """Follow Django's settings, which a server's master may import this without."""
    _follow_settings()
    setting_changed.connect(_follow_settings)
