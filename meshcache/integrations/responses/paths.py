"""Tells from a request's path, before routing, whether its URL can have a page.

Reads and writes ask the same question, so no page is stored that a write would miss.
All other requests pass the cache without asking the cluster.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from typing import Any, ClassVar, Final, final

from meshcache.integrations.responses.routes import (
    MAX_DEPTH,
    get_endpoint,
    is_cached_endpoint,
    is_cached_route,
)
from meshcache.integrations.responses.rules import App, Scope

_PARAMETER: Final = re.compile(r"\{[^}:]*:?([^}]*)\}")
_EXACT: Final = {"": "[^/]+", "str": "[^/]+", "int": "[0-9]+"}
"""What Starlette's parameters match, by their type."""
_ROUTING_MODULES: Final = frozenset({"starlette.routing", "fastapi.routing"})
_WITHIN_SEGMENT: Final = frozenset({*_EXACT, "float", "uuid"})


@final
class Paths:
    """The paths of the `cached` routes of the application below the cache."""

    endpoints: ClassVar[int] = 0
    """The number of `cached` endpoints that this process has created."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._router = _find_router(app)
        self._listed = -1
        self._cached = self._ordered = re.compile("").fullmatch

    def may_have_page(self, scope: Scope) -> bool:
        """Whether a GET of this request's URL may reach a `cached` endpoint."""
        path, router = scope["path"], self._router
        if router is not None:
            # A wrapped FastAPI application has yet to put its own into the scope.
            root = getattr(router, "root_path", None) or scope.get("root_path")
            if root and f"{path}/".startswith(f"{root}/"):
                path = path[len(root) :]
        elif get_endpoint(scope) or hasattr(scope.get("route_handler"), "is_mount"):
            # The cache belongs to one route, or to a mount whose path is cut off.
            return is_cached_route(scope, self._app)
        elif (router := scope.get("litestar_app")) is None:
            return Paths.endpoints > 0
        if self._listed != (count := Paths.endpoints + len(router.routes)):
            self._compile(router)
            self._listed = count
        if self._cached(path) is None:
            return False
        first = self._ordered(path)
        return first is not None and first.lastindex is not None

    def _compile(self, router: Any) -> None:
        """Build a pattern of the cached routes, and one with those that hide them."""
        routes = list(_list_routes(router, "", ()))
        cached = [_to_pattern(path) for path, is_cached in routes if is_cached]
        starts = {_find_start(path) for path, is_cached in routes if is_cached}
        ordered = [
            f"{_to_pattern(path)}()" if is_cached else _to_exact_pattern(path)
            for path, is_cached in routes
            if is_cached or _may_hide(_find_start(path), starts)
        ]
        self._cached = re.compile("|".join(cached) or "(?!)", re.DOTALL).fullmatch
        self._ordered = re.compile("|".join(ordered), re.DOTALL).fullmatch


def _find_router(layer: Any) -> Any:
    for _ in range(MAX_DEPTH):
        if layer is None or hasattr(layer, "routes"):
            break
        layer = getattr(layer, "app", None)
    return layer if hasattr(layer, "routes") else None


def _list_routes(
    layer: Any, prefix: str, outer: tuple[object, ...]
) -> Iterator[tuple[str, bool]]:
    """Yield path templates in the order of matching, and whether each is `cached`.

    A route that is not cached is listed only if it takes every GET that it matches.
    """
    if (router := _find_router(layer)) is None:
        if is_cached_endpoint(layer):
            yield prefix + "{rest:path}", True
        return
    if any(router is each for each in outer):
        return
    # FastAPI keeps an included router as one route.
    flatten = getattr(sys.modules.get("fastapi.routing"), "iter_route_contexts", list)
    is_litestar = hasattr(router, "asgi_router")
    routes = router.routes if is_litestar else list(flatten(router.routes))
    if is_litestar:  # It prefers a path without parameters.
        routes = sorted(routes, key=lambda route: "{" in route.path)
    for route in routes:
        path = prefix + (getattr(route, "path", None) or "")
        methods = getattr(route, "methods", None) or ()
        if not (endpoints := _list_endpoints(route)):
            handler = getattr(getattr(route, "route_handler", None), "fn", None)
            below = _list_routes(getattr(route, "app", handler), path, (*outer, router))
            is_mount = hasattr(route, "path_regex") and _matches_by_path(route)
            yield from (each for each in below if each[1] or is_mount)
            yield from [(path + "/{rest:path}", False)] * is_mount
        elif any(map(is_cached_endpoint, endpoints)):
            yield from [(path, True)] * ("GET" in methods or not methods)
        elif "GET" in methods:
            hides = "{" not in path if is_litestar else _matches_by_path(route)
            yield from [(path, False)] * hides


def _matches_by_path(route: Any) -> bool:
    """Whether a route is matched by its framework's code, which reads no header."""
    matches = getattr(getattr(route, "original_route", route), "matches", None)
    return getattr(matches, "__module__", "") in _ROUTING_MODULES


def _list_endpoints(route: Any) -> list[object]:
    if (endpoint := getattr(route, "endpoint", None)) is not None:
        return [endpoint]
    return [handler.fn for handler in getattr(route, "route_handlers", ())]


def _to_pattern(template: str) -> str:
    """Return a pattern for all that a template may match, and perhaps for more."""
    parts = _PARAMETER.split(template.rstrip("/"))
    parts[::2] = map(re.escape, parts[::2])
    for at in range(1, len(parts), 2):
        if parts[at] in _WITHIN_SEGMENT:
            parts[at] = "[^/]+"
        else:
            parts[at - 1 : at + 1] = parts[at - 1].removesuffix("/"), ".*"
    return "".join(parts) + "/?"


def _to_exact_pattern(template: str) -> str:
    """Return a pattern for what a template surely matches."""
    parts = _PARAMETER.split(template)
    parts[::2] = map(re.escape, parts[::2])
    kinds = {**_EXACT, "path": r"[^\n]*"}
    parts[1::2] = (kinds.get(kind, "(?!)") for kind in parts[1::2])
    return "".join(parts)


def _find_start(template: str) -> str:
    return template.partition("{")[0].rstrip("/")


def _may_hide(start: str, others: set[str]) -> bool:
    """Whether a path can begin with *start* and with one of the *others*."""
    return any(start.startswith(each) or each.startswith(start) for each in others)
