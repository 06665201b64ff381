"""`depends_on` for Django."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, TypeVar

from django.apps import apps
from django.db.models import Model
from django.db.models.utils import make_model_tuple

from meshcache.errors import ConfigError
from meshcache.integrations.orm.dependencies import (
    ArgumentsOf,
    Dependency,
    Invalidatable,
)
from meshcache.integrations.orm.django.schema import dependencies, get_schema
from meshcache.integrations.orm.django.watching import watch_loads
from meshcache.operations.frameworks import unsupported

F = TypeVar("F", bound=Invalidatable)


def depends_on(
    *models: type | str, rows: bool = False, arguments: ArgumentsOf = None
) -> Callable[[F], F]:
    """Invalidate a function's results when a table that they have read is changed.

        @depends_on()
        @meshcache.memoize
        def price(name: str) -> float: ...

    It invalidates after the commit. With the app `meshcache`, it sees the writes of
    every process of the project.

    With *arguments*, a delete first reads up to 101 rows of each listed model, and then
    runs unchanged. It invalidates all results if it has more than 100, or turns out to
    have removed other rows than it read. `SET_NULL` and the `DB_*` rules of `on_delete`
    invalidate all results too.

    It misses a row that begins to match a delete after that read, while another
    transaction removes one that was read. Lock such rows, or leave out *arguments*.

    Args:
        *models: model classes or "app.Model" labels, with their proxies, parents and
            children. List those that *arguments* is for, and those that the function's
            own queries do not show.
        rows: whether a result depends only on the rows and columns that its queries can
            return, instead of their whole tables. Listed models still count as a whole.
        arguments: maps a row to the tuple of a call's arguments, or to a list of such
            tuples, and is applied to the old and the new row. Leave out ignored ones,
            and optional ones that may have any value. It narrows `save`, `delete`, and
            an `update` of up to 100 primary keys.

    Raises:
        ConfigError: one of *models* is not a model, or the function is not memoized.
    """
    for model in models:
        if not isinstance(model, str) and Model not in getattr(model, "__mro__", ()):
            raise ConfigError(
                f"depends_on() got {model!r}; pass a Django model class or an "
                '"app.Model" label, or nothing, as in @depends_on()'
            )

    def decorate(function: F) -> F:
        dependency = Dependency(function, (), arguments)
        watch_loads()
        if "orm.django.install" in unsupported:
            dependency.store_nothing()
        dependency.record_tables(get_schema, rows=rows)
        dependencies.append(dependency)
        for model in models:
            if isinstance(model, str):
                add = partial(_add_model, dependency)
                apps.lazy_model_operation(add, make_model_tuple(model))
            else:
                _add_model(dependency, model)
        return function

    return decorate


def _add_model(dependency: Dependency, model: Any) -> None:
    dependency.models += (model,)
    get_schema.reset()
