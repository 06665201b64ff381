"""Passes a fragment or a page to the backend that Django is about to store it in.

`orm.django.renderings` has the hooks, which only a project with `depends_on` gets.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Final

from meshcache.cache import Cache
from meshcache.operations.loads.detached import DetachedLoad
from meshcache.operations.region import Region

finished: Final = ContextVar[tuple[object, DetachedLoad] | None](
    "meshcache_rendered", default=None
)
"""The value that the caller has just rendered, and the load with its tags."""


class RenderingBackend:
    """A backend whose `set` looks at `finished`."""

    _cache: Cache

    def get_region(self) -> Region:
        """Return that of its entries."""
        return self._cache.region
