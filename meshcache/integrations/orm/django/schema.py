"""The tables of Django's models, and the functions that list them."""

# ruff: noqa: SLF001 - `_meta` is a documented Django API

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from django.apps import apps

from meshcache.integrations.orm.dependencies import (
    Dependency,
    LazyIndex,
    Schema,
    iter_subclasses,
)
from meshcache.integrations.orm.sql.statements import normalize_table

dependencies: Final[list[Dependency]] = []


def get_table(model: Any) -> str:
    """Return the name of a model's own table."""
    return normalize_table(model._meta.db_table)


def list_lineage(model: Any) -> list[Any]:
    """Return the models whose tables hold a row of *model*."""
    concrete = model._meta.concrete_model
    return [concrete, *concrete._meta.get_parent_list()]


def list_tables(model: Any) -> set[str]:
    """Return the tables that hold a row of *model*."""
    return {*map(get_table, list_lineage(model))}


def iter_concrete(model: Any) -> Iterator[Any]:
    """Yield *model* and its subclasses, unless they are abstract."""
    return (each for each in iter_subclasses(model) if not each._meta.abstract)


def find_narrowed(model: Any) -> set[Dependency]:
    """Return the dependencies that have `arguments` for the rows of *model*."""
    schema = get_schema()
    return schema.list_narrowed(list_tables(model)) if schema.listed else set()


@LazyIndex
def get_schema() -> Schema:
    """Return the schema of all models."""
    schema = Schema()
    for dependency in dependencies:
        for listed in dependency.models:
            for model in iter_concrete(listed):
                for table in list_tables(model):
                    schema.add_listed(table, dependency)
    for app in list(apps.all_models.values()):
        for model in list(app.values()):
            if model._meta.managed and not model._meta.proxy:
                schema.tables.add(get_table(model))
            _add_links(schema, model)
            _add_cascades(schema, model)
    return schema


def _add_links(schema: Schema, model: Any) -> None:
    for field in model._meta.local_many_to_many:
        through, other = field.remote_field.through, field.remote_field.model
        if isinstance(through, type) and isinstance(other, type):
            for end in list_tables(model) | list_tables(other):
                for dependency in schema.listed.get(end, ()):
                    schema.add_link(get_table(through), end, dependency)


def _add_cascades(schema: Schema, model: Any) -> None:
    """Add the `on_delete` rules that the database applies, since Django 6.1."""
    for field in model._meta.local_fields:
        rule = getattr(field.remote_field, "on_delete", None)
        name = getattr(rule, "__name__", "")
        if name.startswith("DB_") and hasattr(field.remote_field.model, "_meta"):
            parent, child = get_table(field.remote_field.model), get_table(model)
            children = schema.on_delete.setdefault(parent, {})
            children[child] = children.get(child, False) or name == "DB_CASCADE"
