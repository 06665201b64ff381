"""Spans for Sentry: its view of caches, and loads that belong to their callers' traces.

import sentry_sdk
from meshcache.exporters.sentry import trace

sentry_sdk.init(dsn=..., traces_sample_rate=0.1)
trace()
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import wraps
from typing import Any, Final, final

import sentry_sdk
from sentry_sdk.traces import Span

from meshcache.cache import Cache
from meshcache.model import MISSING
from meshcache.redaction import are_keys_shown, redact_key
from meshcache.runtime.tracing import title, trace_with

__all__ = ["trace"]

_LOADED: Final = frozenset({"fill", "local"})
"""The tiers of what was not in the cache."""
_ORIGIN: Final = "auto.cache.meshcache"
_READ: Final = {"sentry.op": "cache.get", "sentry.origin": _ORIGIN}
_LOAD: Final = {"sentry.op": "function", "sentry.origin": _ORIGIN}


def trace() -> None:
    """Have each read of a `Cache` make a `cache.get` span, within a transaction.

    It has `cache.key` and `cache.hit`, so that Sentry knows the miss rate. A memoized
    function makes a span when a call waits for a load, and none when memory answers:
    that would take many times as long as the answer.

    Keys are sent as a keyed hash, unless `meshcache.show_keys()` was called.
    """
    trace_with(_Spans())
    for name, around in _AROUND.items():
        method = getattr(Cache, name)
        if not hasattr(method, "__wrapped__"):
            setattr(Cache, name, wraps(method)(around(method)))


# --- reads of a cache ------------------------------------------------------------


@contextmanager
def _reading(cache: Cache, *keys: object) -> Iterator[Callable[[bool], None]]:
    """Make a span of the body, which tells whether something was found."""
    outer = sentry_sdk.get_current_span()
    if outer is None or not outer.sampled or _is_of_sentry(outer):
        yield lambda _found: None
        return
    show = str if are_keys_shown() else redact_key
    written = [f"{cache.name}:{show(key)}" for key in keys]
    attributes = _READ | {"cache.key": written}
    with sentry_sdk.start_span(name=", ".join(written), attributes=attributes) as span:
        yield lambda found: span.set_attribute("cache.hit", found)


def _is_of_sentry(outer: Span) -> bool:
    """Whether this very read has a span already, as one of Django's cache has."""
    known = outer.get_attributes()
    return known.get("sentry.op") == "cache.get" and known["sentry.origin"] != _ORIGIN


def _get(method: Callable[..., Any]) -> Callable[..., Any]:
    def get(self: Cache, key: object, default: Any = None) -> Any:
        with _reading(self, key) as tell:
            value = method(self, key, MISSING)
            tell(value is not MISSING)
        return default if value is MISSING else value

    return get


def _aget(method: Callable[..., Any]) -> Callable[..., Any]:
    async def aget(self: Cache, key: object, default: Any = None) -> Any:
        with _reading(self, key) as tell:
            value = await method(self, key, MISSING)
            tell(value is not MISSING)
        return default if value is MISSING else value

    return aget


def _get_many(method: Callable[..., Any]) -> Callable[..., Any]:
    def get_many(self: Cache, keys: Any) -> Any:
        keys = list(keys)
        with _reading(self, *keys) as tell:
            values = method(self, keys)
            tell(bool(values))
        return values

    return get_many


def _aget_many(method: Callable[..., Any]) -> Callable[..., Any]:
    async def aget_many(self: Cache, keys: Any) -> Any:
        keys = list(keys)
        with _reading(self, *keys) as tell:
            values = await method(self, keys)
            tell(bool(values))
        return values

    return aget_many


def _get_or_load(method: Callable[..., Any]) -> Callable[..., Any]:
    def get_or_load(self: Cache, key: object, *args: Any, **kwargs: Any) -> Any:
        with _reading(self, key) as tell:
            tell(True)  # Unless `_Waiting` knows better.
            return method(self, key, *args, **kwargs)

    return get_or_load


def _aget_or_load(method: Callable[..., Any]) -> Callable[..., Any]:
    async def aget_or_load(self: Cache, key: object, *args: Any, **kwargs: Any) -> Any:
        with _reading(self, key) as tell:
            tell(True)
            return await method(self, key, *args, **kwargs)

    return aget_or_load


_AROUND: Final = {
    "get": _get,
    "aget": _aget,
    "get_many": _get_many,
    "aget_many": _aget_many,
    "get_or_load": _get_or_load,
    "aget_or_load": _aget_or_load,
}


# --- loads -----------------------------------------------------------------------


@final
class _Waiting:
    """The span of a call that waits for a value, if there is one."""

    def __init__(self, span: Span | None) -> None:
        self._span = span

    def headers(self) -> Mapping[str, str]:
        if self._span is None:
            return {}
        found = {
            "sentry-trace": sentry_sdk.get_traceparent(),
            "baggage": sentry_sdk.get_baggage(),
        }
        return {name: value for name, value in found.items() if value}

    def answered(self, tier: str) -> None:
        if self._span is not None:
            self._span.set_attribute("cache.hit", tier not in _LOADED)


@final
class _Spans:
    """Makes the spans; see `meshcache.runtime.tracing.Tracer`."""

    @contextmanager
    def read(self, region: str) -> Iterator[_Waiting]:
        outer = sentry_sdk.get_current_span()
        if outer is None or "|" not in region:
            # A `Cache`'s read is in a span of `_reading`.
            yield _Waiting(outer)
            return
        with sentry_sdk.start_span(name=title(region), attributes=_LOAD) as span:
            yield _Waiting(span)

    @contextmanager
    def load(self, region: str, headers: Mapping[str, str]) -> Iterator[None]:
        with sentry_sdk.isolation_scope():
            sentry_sdk.continue_trace(dict(headers))
            with sentry_sdk.start_span(name=title(region), attributes=_LOAD):
                yield
