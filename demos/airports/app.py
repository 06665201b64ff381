"""The demo application: three memoized queries, and a flight status that changes.

The launcher wraps each load in a context manager, so the summary reports the
application's own count of loads rather than the cache's.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Final, final

from airports.queries import Queries
from airports.stream import Request

if TYPE_CHECKING:
    from pathlib import Path

    import meshcache

__all__ = ["Application", "Loader", "Witness"]

Loader = Callable[..., Any]

Witness = Callable[[Request], AbstractContextManager[None]]
"""Entered around each load, on whatever thread runs it."""

_TTL_S: Final = 7200  # longer than a run, so expiry never causes a load


@final
class Application:
    """The memoized loaders of one process. Thread-safe."""

    def __init__(
        self, node: meshcache.Node, database: Path, status: Path, witness: Witness
    ) -> None:
        self._queries = queries = Queries(database)
        cache = node.cache("airports", ttl=_TTL_S)

        @cache.memoize(name="within")
        def within(code: str, km: int) -> dict[str, Any]:
            with witness(Request("within", (code, km))):
                return queries.within(code, km)

        @cache.memoize(name="nearest")
        def nearest(code: str, above_ft: int) -> list[dict[str, Any]]:
            with witness(Request("nearest", (code, above_ft))):
                return queries.nearest(code, above_ft)

        @cache.memoize(name="country")
        def country(code: str) -> dict[str, Any]:
            with witness(Request("country", (code,))):
                return queries.country(code)

        @cache.memoize(name="flight_status")
        def flight_status() -> str:
            return status.read_text()

        # Identify the functions' code at startup, or the first request would do it.
        for function in (within, nearest, country, flight_status):
            function.explain_identity()

        self.flight_status = flight_status
        self.loaders: dict[str, Loader] = {
            "within": within,
            "nearest": nearest,
            "country": country,
        }

    def is_right(self, request: Request, answer: Any) -> bool:
        """Return whether the database gives the same answer."""
        return bool(getattr(self._queries, request.loader)(*request.args) == answer)
