"""Sees which loads read Django's language, time zone, URLconf and script prefix.

Django keeps each in a private local, which this module wraps. A result varies only with
those that its load has read.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import tzinfo
from types import ModuleType
from typing import Any, Final, NamedTuple, final

from django.conf import settings
from django.http import HttpRequest
from django.urls import base as urls
from django.utils import timezone
from django.utils.translation import get_language, trans_real

from meshcache.logs import Logger
from meshcache.memoized.scopes import framework
from meshcache.model import UNSET
from meshcache.runtime.loading.chain import get_load, record_scope
from meshcache.runtime.loading.scopes import ScopeReader, Unreadable

_log: Final = Logger("meshcache.integrations")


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


def _name_urlconf(urlconf: Any) -> object:
    urlconf = urlconf or getattr(settings, "ROOT_URLCONF", None) or ""
    if isinstance(urlconf, ModuleType):
        return urlconf.__name__
    if isinstance(urlconf, type) and "<locals>" not in urlconf.__qualname__:
        return f"{urlconf.__module__}.{urlconf.__qualname__}"
    return urlconf if isinstance(urlconf, str) else Unreadable("URLconf")


def _name_prefix(prefix: str | None) -> object:
    return prefix or "/"


class _Local(NamedTuple):
    """The local *attribute* of a *module*, and the function that names its value."""

    module: ModuleType
    attribute: str
    reader: ScopeReader
    name: Callable[[Any], object]

    def get_value(self) -> object:
        """Return the caller's value, or None, without noting a read."""
        local = getattr(self.module, self.attribute)
        if type(local) is _WatchedLocal:
            local = _get_parts(local)[0]
        return getattr(local, "value", None)

    def read_name(self) -> object:
        """Return the name of that value, more quickly than Django's functions."""
        return self.name(self.get_value())

    def is_chosen(self) -> bool:
        """Return whether the caller has set a value, which others may not have.

        Django's `override` leaves the default active, so that counts only in a request.
        Each request sets its URLconf and its prefix, whether or not they vary.
        """
        if self.module is urls:
            return self.read_name() not in self.reader.usual
        if self.get_value() is None:
            return False
        is_request = _URLCONF.get_value() is not None
        return is_request or self.read_name() != self.name(None)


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
        local, reader, _ = _get_parts(self)
        setattr(local, attribute, value)
        if reader in framework.defaults and reader not in framework.varying:
            framework.find_varying()

    def __delattr__(self, attribute: str) -> None:
        delattr(_get_parts(self)[0], attribute)


_get_parts: Final = vars(_WatchedLocal)["_parts"].__get__

_language: Final = ScopeReader("language", get_language)
_zone: Final = ScopeReader("time zone", timezone.get_current_timezone)
_urlconf: Final = ScopeReader("URLconf", lambda: _name_urlconf(urls.get_urlconf()))
_prefix: Final = ScopeReader("script prefix", urls.get_script_prefix)
_URLCONF: Final = _Local(urls, "_urlconfs", _urlconf, _name_urlconf)
_LOCALS: Final = (
    _Local(trans_real, "_active", _language, _name_language),
    _Local(timezone, "_active", _zone, _name_zone),
    _URLCONF,
    _Local(urls, "_prefixes", _prefix, _name_prefix),
)


def _watch_locals() -> None:
    """Wrap the locals, unless they are. Tests and `runserver` replace one of them."""
    for module, attribute, reader, name in _LOCALS:
        if type(local := getattr(module, attribute)) is not _WatchedLocal:
            setattr(module, attribute, _WatchedLocal(local, reader, name))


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


def _has_local(local: _Local) -> bool:
    return hasattr(local.module, local.attribute)


def follow_locale_settings() -> None:
    """Take the site's own values from its settings."""
    # With the default LANGUAGES, a job has "en-us" where a request has "en".
    code = settings.LANGUAGE_CODE
    base = code.partition("-")[0]
    _language.usual = code, base
    _zone.usual = (settings.TIME_ZONE,)
    _urlconf.usual = (str(_name_urlconf(None)),)
    _prefix.usual = "/", f"{(settings.FORCE_SCRIPT_NAME or '').rstrip('/')}/"
    has_locale = any(n.endswith("LocaleMiddleware") for n in settings.MIDDLEWARE or ())
    framework.defaults = {
        _language: UNSET if has_locale else code,
        _zone: settings.TIME_ZONE,
    }
    offered = {each.lower() for each, _ in settings.LANGUAGES}
    is_replaced = has_locale and code.lower() not in offered and base in offered
    framework.synonyms = {(_language, code): base} if is_replaced else {}
    if has_locale:
        HttpRequest.LANGUAGE_CODE = _WatchedLanguageCode()
    framework.find_varying()


def install_locals() -> None:
    """Begin to see the reads, or else have every load count as reading them all."""
    framework.observed = [each.reader for each in _LOCALS]
    if all(map(_has_local, _LOCALS)):
        for each in _LOCALS:
            each.reader.read_value = each.read_name
            each.reader.is_chosen = each.is_chosen
        framework.watch = _watch_locals
        _watch_locals()
    else:
        framework.unobserved = tuple(framework.observed)
        for reader in framework.observed:
            reader.is_chosen = lambda: True
        _log.warning(
            "cannot see which results read the language, the time zone or the URLs in "
            "this version of Django, so all memoized results and pages vary with them"
        )
