"""Makes Django's `{% cache %}` fragments and cached pages loads.

What is rendered between a miss and its `set` gets the tags of the memoized calls within
it. With `CACHE_DEPENDS_ON`, it also counts as a function with `depends_on(rows=True)`.

A page's key is known only afterwards, so a rendering runs without a lease. It takes one
when Django stores it, and is dropped if anything that it has read was invalidated
meanwhile. One without tags is stored like any other value.
"""

# ruff: noqa: SLF001 - Django has no public way to these

from __future__ import annotations

from contextlib import nullcontext, suppress
from contextvars import ContextVar
from functools import cache, lru_cache
from typing import Any, Final, final
from weakref import finalize

from django.conf import settings
from django.core.cache import InvalidCacheBackendError, caches
from django.core.signals import request_finished
from django.middleware.cache import (
    CacheMiddleware,
    FetchFromCacheMiddleware,
    UpdateCacheMiddleware,
)
from django.template.base import NodeList
from django.templatetags.cache import CacheNode

from meshcache.integrations.backends.django_renderings import RenderingBackend, finished
from meshcache.integrations.orm.hooks import Hook, Method, install_hooks
from meshcache.integrations.orm.readers import TableReader
from meshcache.operations.commits import has_outdated_results, read_own_changes
from meshcache.operations.loads.detached import DetachedLoad
from meshcache.operations.readers import readers
from meshcache.operations.region import Region, open_internal_region
from meshcache.operations.steps import Steps, run
from meshcache.operations.unstored import UnstoredStreak
from meshcache.runtime.loading.chain import (
    ActiveLoad,
    current_chain,
    detours,
    get_dependent,
)
from meshcache.runtime.metrics.counters import ReadCounters
from meshcache.runtime.runtime import Runtime

SETTING: Final = "CACHE_DEPENDS_ON"

_pages: Final = ContextVar[tuple[tuple[int, DetachedLoad], ...]](
    "meshcache_pages", default=()
)
"""Those that the caller is rendering, each with the id of its request."""


@cache
def _open_reader() -> TableReader:
    reader = readers[SETTING] = TableReader(open_internal_region(None, waits=True))
    reader.by_rows = True
    return reader


def find_reader() -> TableReader | None:
    """Return the reader of all renderings, if they follow their own queries."""
    return _open_reader() if getattr(settings, SETTING, False) else None


@lru_cache(maxsize=1024)
def _open_streak(label: str) -> UnstoredStreak:
    counters = ReadCounters()
    counters.is_reported = False
    return UnstoredStreak(label, counters, is_watching=True)


def _find_region(backend: Any) -> Region | None:
    """Return that of a backend, if it is ours and shares a node with the functions."""
    if not isinstance(backend, RenderingBackend):
        return None
    region = backend.get_region()
    return region if region.node_source is None and region.bind() else None


def _begin(region: Region, label: str) -> DetachedLoad:
    load = DetachedLoad(region, find_reader(), _open_streak(label))
    run(region.runtime, load.prepare())
    load.enter()
    return load


def _end(load: DetachedLoad, value: object) -> None:
    """Leave a load. Django is about to store *value*, unless that is None."""
    load.leave()
    if value is not None and load.has_tags:
        finished.set((value, load))


# --- fragments -----------------------------------------------------------------------


def _find_backend(node: Any, context: Any) -> Any:
    """Return the backend of a fragment, as Django has just found it."""
    if node.cache_name:
        return caches[node.cache_name.resolve(context)]
    with suppress(InvalidCacheBackendError):
        return caches["template_fragments"]
    return caches["default"]


@final
class _Fragment(NodeList):
    """The content of a `{% cache %}`, which is rendered only after a miss."""

    node: Any

    def render(self, context: Any) -> Any:
        if (region := _find_region(_find_backend(self.node, context))) is None:
            return super().render(context)
        load = _begin(region, f"the fragment {self.node.fragment_name}")
        text = None
        try:
            text = super().render(context)
        finally:
            _end(load, text)
        return text


def _wrap_fragment(render: Method) -> Method:
    def follow_fragment(node: Any, context: Any) -> Any:
        if type(node.nodelist) is NodeList:
            content = _Fragment(node.nodelist)
            content.contains_nontext = node.nodelist.contains_nontext
            content.node = node
            node.nodelist = content
        if detours and has_outdated_results():
            return _render_for_writer(render, node, context)
        return render(node, context)

    return follow_fragment


def _render_for_writer(render: Method, node: Any, context: Any) -> Any:
    """Show a transaction its own changes, which will invalidate the stored text."""
    region = _open_own_region()
    if (runtime := region.bind()) is None:
        return render(node, context)

    def read(source: Runtime | None) -> Steps[Any]:
        yield from ()
        if source is None:
            return NodeList.render(node.nodelist, context)
        return render(node, context)

    return run(runtime, read_own_changes(0, runtime, read))


@cache
def _open_own_region() -> Region:
    return open_internal_region(None)


# --- pages ---------------------------------------------------------------------------


def _wrap_fetch(fetch: Method) -> Method:
    def begin_page(middleware: Any, request: Any) -> Any:
        # An enclosing page gets the tags of a hit, but must not follow the key with
        # the page's headers, which Django writes again before it stores either.
        with ActiveLoad(current_chain()) if get_dependent() else nullcontext():
            response = fetch(middleware, request)
        is_missed = response is None and request._cache_update_cache
        if is_missed and (region := _find_region(middleware.cache)) is not None:
            load = _begin(region, "cached pages")
            _pages.set((*_pages.get(), (id(request), load)))
            finalize(request, load.close)  # Its response may never be rendered.
        return response

    return begin_page


def _end_page(_: Any, request: Any, *__: Any, response: object = None) -> None:
    if (pages := _pages.get()) and pages[-1][0] == id(request):
        _pages.set(pages[:-1])
        _end(pages[-1][1], response)


def _wrap_update(update: Method) -> Method:
    def end_page(middleware: Any, request: Any, response: Any) -> Any:
        _end_page(middleware, request, response=response)
        try:
            return update(middleware, request, response)
        finally:
            finished.set(None)

    return end_page


def _end_request(**_: object) -> None:
    """Leave the pages whose templates have raised."""
    if pages := _pages.get():
        _pages.set(())
        for _request, load in reversed(pages):
            load.leave()


@cache
def watch_renderings() -> None:
    """Install the hooks."""
    install_hooks(
        [
            Hook(CacheNode, "render", _wrap_fragment),
            Hook(FetchFromCacheMiddleware, "process_request", _wrap_fetch),
            Hook(UpdateCacheMiddleware, "process_response", _wrap_update),
        ]
    )
    CacheMiddleware.process_exception = _end_page
    request_finished.connect(_end_request)
