"""What this process knows of each database, and when it reads a catalog again.

A migration through the ORM invalidates all results, and the mark of that outdates the
catalogs of all processes. One by another program is noticed by the first load that
finds its catalog a minute old.
"""

from __future__ import annotations

from collections.abc import Hashable
from functools import lru_cache
from typing import Any, Final, final
from weakref import WeakValueDictionary

from meshcache.clock import monotonic
from meshcache.codec.envelope import EVERY_TABLE
from meshcache.integrations.orm.databases.catalog import Catalog
from meshcache.integrations.orm.databases.dialects import (
    CATALOG_QUERIES,
    COLUMN_QUERIES,
)
from meshcache.integrations.orm.databases.drivers import Driver, QueryFailed
from meshcache.integrations.orm.databases.facts import build_catalog
from meshcache.integrations.orm.databases.replicas import Position
from meshcache.integrations.orm.narrowing.layouts import Layouts, build_layouts
from meshcache.integrations.orm.narrowing.patterns import usage
from meshcache.logs import Logger
from meshcache.runtime.runtime import Runtime

CATALOG_TTL: Final = 60.0
MAX_DATABASES: Final = 1024
MAX_NODES: Final = 8
"""Those of this process by whose marks a catalog is judged."""

_log: Final = Logger("meshcache.integrations")

catalogs: Final[WeakValueDictionary[int, Catalog]] = WeakValueDictionary()
"""Those that this process has read, by their ids."""


@final
class Database:
    """One database, as one role sees it at one address. Thread-safe.

    Attributes:
        position: the last one that any connection to it has found, if it is a replica.
        layouts: read with the catalog, once the project is known to use `rows=True`.
    """

    def __init__(self) -> None:
        self.catalog = Catalog()
        self.layouts: Layouts | None = None
        self.position = Position()
        self._readings: dict[bytes, tuple[int, int | None]] = {}
        self._expires = 0.0

    def is_outdated(self, runtime: Runtime, snapshot: int | None) -> bool:
        """Return whether a migration may be newer than the catalog.

        A catalog from a *snapshot*, which has this serial, is right for that.
        """
        if (reading := self._readings.get(runtime.me.node_id)) is None:
            return True
        version, read_from = reading
        is_own = snapshot is not None and snapshot == read_from
        return not is_own and runtime.store.shared.tags.covers(version, [EVERY_TABLE])

    def has_expired(self) -> bool:
        """Return whether it is time to look for a migration by another program."""
        return monotonic() >= self._expires

    def read_catalog(
        self, driver: Driver, runtime: Runtime, version: int, snapshot: int | None
    ) -> bool:
        """Read the catalog as of the *version* of a mark, or else keep the old one.

        Return whether results that have gone by the old one may be wrong.
        """
        catalog = self.catalog
        layouts = self.layouts
        self._expires = monotonic() + CATALOG_TTL  # Other threads need not read it too.
        try:
            rows = driver.ask(CATALOG_QUERIES[driver.dialect])
        except QueryFailed as error:
            _log.warn_once(
                "cannot read the catalog of a %s database (%s), so depends_on does not "
                "see its views, cascades, triggers and functions; let the "
                "application's role read it",
                driver.dialect,
                str(error),
            )
        else:
            self.catalog = build_catalog(_decode_rows(rows), driver.dialect)
            catalogs[id(self.catalog)] = self.catalog
            self._warn_of_triggers()
        if usage.is_on:
            self.layouts = _read_layouts(driver)
        kept = [*self._readings.items()][-MAX_NODES:]
        self._readings = dict(kept) | {runtime.me.node_id: (version, snapshot)}
        if layouts and self.layouts and self.layouts.outdates(layouts):
            return True
        return self.catalog.differs_from(catalog)

    def _warn_of_triggers(self) -> None:
        if names := self.catalog.list_unclear_triggers():
            _log.warn_once(
                "cannot tell which tables these triggers write, so each write that "
                "fires one invalidates all results of depends_on; name the tables in "
                "their SQL, and in MySQL grant the role TRIGGER: %s",
                ", ".join(names),
            )


def _read_layouts(driver: Driver) -> Layouts:
    try:
        return build_layouts(_decode_rows(driver.ask(COLUMN_QUERIES[driver.dialect])))
    except QueryFailed as error:
        _log.warn_once(
            "cannot read the columns of a %s database (%s), so rows=True counts whole "
            "tables; let the application's role read its catalog",
            driver.dialect,
            str(error),
        )
        return Layouts({})


def _decode_rows(rows: list[dict[str, Any]]) -> frozenset[tuple[str, ...]]:
    return frozenset(tuple(map(_decode, row.values())) for row in rows)


def _decode(value: object) -> str:
    if isinstance(value, bytes | bytearray):
        return value.decode(errors="replace")
    return "" if value is None else str(value)


@lru_cache(maxsize=MAX_DATABASES)
def find_database(address: Hashable) -> Database:  # noqa: ARG001 - it is the key
    """Return the database at *address*."""
    return Database()
