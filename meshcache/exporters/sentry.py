"""Create Sentry spans for cache reads and loads.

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
from meshcache.runtime.metrics.tracing import title, trace_with

__all__ = ["trace"]

_LOADED: Final = frozenset({"fill", "local"})
"""The tiers that count as a miss."""
_ORIGIN: Final = "auto.cache.meshcache"
_READ: Final = {"sentry.op": "cache.get", "sentry.origin": _ORIGIN}
_LOAD: Final = {"sentry.op": "function", "sentry.origin": _ORIGIN}


def trace() -> None:
    """Create a `cache.get` span for each read of a `Cache` within a transaction.

    Sentry computes the miss rate from its `cache.key` and `cache.hit`. A memoized call
    creates a span only if it waits for a load, as a span costs far more than a hit.

    Keys are sent as a keyed hash, unless `meshcache.show_keys()` was called.
    """
    trace_with(_SpanFactory())
    for name, wrap in _WRAPPERS.items():
        method = getattr(Cache, name)
        if not hasattr(method, "__wrapped__"):
            setattr(Cache, name, wraps(method)(wrap(method)))


# --- reads of a cache ------------------------------------------------------------


@contextmanager
def _trace_read(cache: Cache, *keys: object) -> Iterator[Callable[[bool], None]]:
    """Run the body in a span; yield a function that records whether it was a hit."""
    outer = sentry_sdk.get_current_span()
    if outer is None or not outer.sampled or _has_cache_span(outer):
        yield lambda _found: None
        return

    def show(key: object) -> str:
        if are_keys_shown():
            return str(key)
        return redact_key(cache.region.locate_key(None, key)[0])

    key_names = [f"{cache.name}:{show(key)}" for key in keys]
    attributes = _READ | {"cache.key": key_names}
    with sentry_sdk.start_span(
        name=", ".join(key_names), attributes=attributes
    ) as span:
        yield lambda found: span.set_attribute("cache.hit", found)


def _has_cache_span(outer: Span) -> bool:
    """Whether Sentry already traces this read, as it does for Django's cache."""
    known = outer.get_attributes()
    return known.get("sentry.op") == "cache.get" and known["sentry.origin"] != _ORIGIN


def _wrap_get(method: Callable[..., Any]) -> Callable[..., Any]:
    def get(self: Cache, key: object, default: Any = None) -> Any:
        with _trace_read(self, key) as record_hit:
            value = method(self, key, MISSING)
            record_hit(value is not MISSING)
        return default if value is MISSING else value

    return get


def _wrap_aget(method: Callable[..., Any]) -> Callable[..., Any]:
    async def aget(self: Cache, key: object, default: Any = None) -> Any:
        with _trace_read(self, key) as record_hit:
            value = await method(self, key, MISSING)
            record_hit(value is not MISSING)
        return default if value is MISSING else value

    return aget


def _wrap_get_many(method: Callable[..., Any]) -> Callable[..., Any]:
    def get_many(self: Cache, keys: Any) -> Any:
        keys = list(keys)
        with _trace_read(self, *keys) as record_hit:
            values = method(self, keys)
            record_hit(bool(values))
        return values

    return get_many


def _wrap_aget_many(method: Callable[..., Any]) -> Callable[..., Any]:
    async def aget_many(self: Cache, keys: Any) -> Any:
        keys = list(keys)
        with _trace_read(self, *keys) as record_hit:
            values = await method(self, keys)
            record_hit(bool(values))
        return values

    return aget_many


def _wrap_get_or_load(method: Callable[..., Any]) -> Callable[..., Any]:
    def get_or_load(self: Cache, key: object, *args: Any, **kwargs: Any) -> Any:
        with _trace_read(self, key) as record_hit:
            record_hit(True)  # `_ReadSpan` corrects this after a load.
            return method(self, key, *args, **kwargs)

    return get_or_load


def _wrap_aget_or_load(method: Callable[..., Any]) -> Callable[..., Any]:
    async def aget_or_load(self: Cache, key: object, *args: Any, **kwargs: Any) -> Any:
        with _trace_read(self, key) as record_hit:
            record_hit(True)
            return await method(self, key, *args, **kwargs)

    return aget_or_load


_WRAPPERS: Final = {
    "get": _wrap_get,
    "aget": _wrap_aget,
    "get_many": _wrap_get_many,
    "aget_many": _wrap_aget_many,
    "get_or_load": _wrap_get_or_load,
    "aget_or_load": _wrap_aget_or_load,
}


# --- loads -----------------------------------------------------------------------


@final
class _ReadSpan:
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
class _SpanFactory:
    """Creates Sentry spans for reads and loads.

    It implements `meshcache.runtime.metrics.tracing.Tracer`.
    """

    @contextmanager
    def read(self, region: str) -> Iterator[_ReadSpan]:
        outer = sentry_sdk.get_current_span()
        if outer is None or "|" not in region:
            # A `Cache`'s read is in a span of `_trace_read`.
            yield _ReadSpan(outer)
            return
        with sentry_sdk.start_span(name=title(region), attributes=_LOAD) as span:
            yield _ReadSpan(span)

    @contextmanager
    def load(self, region: str, headers: Mapping[str, str]) -> Iterator[None]:
        with sentry_sdk.isolation_scope():
            sentry_sdk.continue_trace(dict(headers))
            with sentry_sdk.start_span(name=title(region), attributes=_LOAD):
                yield
