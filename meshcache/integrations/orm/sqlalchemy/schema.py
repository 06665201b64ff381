"""The tables of SQLAlchemy's models, and the functions that list them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final
from weakref import WeakValueDictionary

from sqlalchemy import ForeignKey, MetaData, Table, inspect
from sqlalchemy.orm import Mapper
from sqlalchemy.orm.mapper import _all_registries
from sqlalchemy.sql.util import find_tables

from meshcache.integrations.orm.dependencies import (
    Dependency,
    LazyIndex,
    Schema,
    iter_subclasses,
)
from meshcache.integrations.orm.hooks import Hook, call_after
from meshcache.integrations.orm.sql.statements import normalize_table

_CASCADING: Final = frozenset({"CASCADE", "SET NULL", "SET DEFAULT"})

dependencies: Final[list[Dependency]] = []
_written_metadata: Final[WeakValueDictionary[int, MetaData]] = WeakValueDictionary()
"""That of Core's statements, which no mapper may have, by its id."""


def add_metadata(metadata: MetaData) -> None:
    """Have the schema include the tables of *metadata*."""
    if id(metadata) not in _written_metadata:
        _written_metadata[id(metadata)] = metadata
        get_schema.reset()


def list_classes(dependency: Dependency) -> tuple[type, ...]:
    """Return the listed models that are not tables."""
    return tuple(model for model in dependency.models if isinstance(model, type))


def list_tables(mapper: Mapper[Any]) -> set[str]:
    """Return the tables that hold a row of *mapper*."""
    return {normalize_table(table.name) for table in mapper.tables}


def list_related_tables(relationship: Any) -> set[str]:
    """Return the tables from which a relationship is loaded."""
    secondary = relationship.secondary
    links = () if secondary is None else find_tables(secondary)
    return list_tables(relationship.mapper) | {normalize_table(t.name) for t in links}


def list_mappers() -> list[Mapper[Any]]:
    """Return the mappers of all registries."""
    return [mapper for each in _all_registries() for mapper in _list_own_mappers(each)]


def _list_own_mappers(registry: Any) -> list[Mapper[Any]]:
    """Return `registry.mappers`, which raises if another thread is defining a model."""
    managers = (reference() for reference in registry._managers.keyrefs())  # noqa: SLF001
    return [each.mapper for each in managers if each is not None and each.is_mapped]


@LazyIndex
def get_schema() -> Schema:
    """Return the schema of all known tables."""
    schema = Schema()
    # Other threads may add to it, and only `valuerefs` is atomic.
    metadata = {*filter(None, (each() for each in _written_metadata.valuerefs()))}
    metadata.update(each.metadata for each in _all_registries())
    for dependency in dependencies:
        for table in dependency.models:
            if isinstance(table, Table):
                schema.add_listed(normalize_table(table.name), dependency)
                metadata.add(table.metadata)
        for mapper in _iter_mappers(dependency):
            for name in list_tables(mapper):
                schema.add_listed(name, dependency)
                for link in _iter_link_tables(mapper):
                    schema.add_link(normalize_table(link.name), name, dependency)
    for each in metadata:
        for table in list(each.tables.values()):
            _add_table(schema, table)
    return schema


def _iter_mappers(dependency: Dependency) -> Iterator[Mapper[Any]]:
    for listed in list_classes(dependency):
        for model in iter_subclasses(listed):
            if (mapper := inspect(model, raiseerr=False)) is not None:
                yield mapper


def _add_table(schema: Schema, table: Table) -> None:
    name = normalize_table(table.name)
    schema.tables.add(name)
    for key in [*table.foreign_keys]:
        parent = normalize_table(key.target_fullname.rpartition(".")[0])
        if (key.ondelete or "").upper() in _CASCADING:
            schema.on_delete.setdefault(parent, {})[name] = True
        if (key.onupdate or "").upper() in _CASCADING:
            schema.on_update.setdefault(parent, {})[name] = True


def _iter_link_tables(mapper: Mapper[Any]) -> Iterator[Any]:
    """Yield the many-to-many tables, without making SQLAlchemy configure mappers."""
    if mapper.configured:
        for relationship in mapper.relationships:
            if relationship.secondary is not None:
                yield from find_tables(relationship.secondary)
    own = {table.fullname for table in mapper.tables}
    mappers = _list_own_mappers(mapper.registry)
    mapped = {table for each in mappers for table in each.tables}
    for table in list(mapper.registry.metadata.tables.values()):
        targets = {key.target_fullname.rpartition(".")[0] for key in table.foreign_keys}
        if table not in mapped and len(table.foreign_keys) > 1 and targets & own:
            yield table


HOOKS: Final = (
    Hook(Mapper, "__init__", call_after(get_schema.reset)),
    Hook(Mapper, "_post_configure_properties", call_after(get_schema.reset)),
    Hook(ForeignKey, "_set_table", call_after(get_schema.reset)),
)
