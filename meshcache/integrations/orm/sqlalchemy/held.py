"""The objects that a session held before a load, and those that the load has used."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final, final

from sqlalchemy.orm import Session

from meshcache.integrations.orm.sqlalchemy.schema import (
    list_mappers,
    list_related_tables,
    list_tables,
)

MAX_INSPECTED: Final = 1000
"""A session with more objects counts as holding all tables, and a load uses them."""


@final
class HeldObjects:
    """Those of one session and one load.

    Args:
        session: as it is before the load's first query.
        is_watched: whether `record_use` is called. Otherwise every object counts.
    """

    def __init__(self, session: Session, *, is_watched: bool) -> None:
        self._states: set[Any] = set()
        loaded: dict[Any, set[str] | None]
        if len(session.identity_map) > MAX_INSPECTED:
            loaded = {mapper: None for mapper in list_mappers() if mapper.configured}
            is_watched = False
        else:
            self._states = {
                s for s in session.identity_map.all_states() if not s.expired
            }
            loaded = {**_map_attributes(self._states)}
        self._related = _map_related_tables(loaded)
        self._reached: set[str] = set()
        self._used = set[str]() if is_watched else None

    def follow(self, tables: Collection[str]) -> set[str]:
        """Return the held ones of *tables*, and those of their loaded relationships."""
        found = [table for table in tables if table in self._related]
        for table in found:
            found += self._related.get(table, set()).difference(found)
        return {*found}

    def record_query(self, reached: set[str]) -> set[str]:
        """Note a result of `follow`; return its tables whose objects the load uses."""
        self._reached |= reached
        return reached if self._used is None else reached & self._used

    def has_reached(self, state: Any) -> bool:
        """Return whether a query has read the tables of an object."""
        return bool(self._reached) and self._reached >= list_tables(state.mapper)

    def record_use(self, state: Any) -> set[str]:
        """Note the use of an object; return the tables that `record_query` left out."""
        if self._used is None or state not in self._states:
            return set()
        new = self.follow(list_tables(state.mapper)) - self._used
        self._states.remove(state)
        self._used |= new
        return new & self._reached


def _map_attributes(states: Collection[Any]) -> dict[Any, set[str]]:
    """Return the attributes that some object of each mapper has loaded."""
    loaded: dict[Any, set[str]] = {}
    for state in states:
        loaded.setdefault(state.mapper, set()).update(state.dict)
    return loaded


def _map_related_tables(loaded: dict[Any, set[str] | None]) -> dict[str, set[str]]:
    """Return the tables of some mappers, with those of their *loaded* relationships."""
    related: dict[str, set[str]] = {}
    for mapper, names in loaded.items():
        reached = list_tables(mapper)
        for relationship in mapper.relationships:
            if names is None or relationship.key in names:
                reached |= list_related_tables(relationship)
        for table in list_tables(mapper):
            related.setdefault(table, set()).update(reached)
    return related
