"""Sees what a load reads from rows and query sets that it has not fetched; see `given`.

Only a project with `depends_on` gets these hooks. They stay installed, because each
change of a class makes Python forget what it has learned about its attributes.
"""

# ruff: noqa: SLF001 - Django has no public way to these

from __future__ import annotations

import sys
from collections.abc import Iterable
from functools import cache, lru_cache
from typing import Any, Final

from django.db.models import Model, QuerySet
from django.db.models.query import RawQuerySet

from meshcache.integrations.orm.django.checks import Check
from meshcache.integrations.orm.django.trails import (
    PROPERTIES,
    PastQuery,
    call_for_models,
    get_trail,
    keep_trails,
)
from meshcache.integrations.orm.given import open_check
from meshcache.runtime.loading.chain import dependents, get_load, record_creation

_PREFETCHED: Final = "_prefetched_objects_cache"
_IGNORED: Final = frozenset({"_meta", "_state", "pk", "_django_version", _PREFETCHED})
_FIRST_NAMES: Final = frozenset({"__class__", "__setstate__"})
"""What Django and pickle ask of a row that they have just created."""
_INTERNAL_MODULES: Final = "django.", "functools", "meshcache."

_get: Final = object.__getattribute__


@lru_cache(maxsize=4096)
def _map_columns(options: Any) -> dict[str, str]:
    """Return the attribute with each field's value, by both of its names."""
    if options.label == "contenttypes.ContentType":  # Only migrations change them.
        return {}
    return {
        name: field.attname
        for field in options.concrete_fields
        for name in (field.name, field.attname)
    }


def _get_attribute(row: Any, name: str) -> Any:
    if dependents and name not in _IGNORED:
        _note_attribute(row, name)
    return _get(row, name)


def _get_through_mixin(row: Any, name: str) -> Any:
    if dependents and name not in _IGNORED:
        _note_attribute(row, name)
    return super(Model, row).__getattribute__(name)


def _respect_mixins(sender: type, **_: object) -> None:
    """Take the slower hook if the other would hide a base class's own method."""
    bases = sender.__mro__
    if any("__getattribute__" in vars(x) for x in bases[bases.index(Model) + 1 : -1]):
        Model.__getattribute__ = _get_through_mixin


def _note_attribute(row: Any, name: str) -> None:
    if name in _FIRST_NAMES:
        if "_state" not in _get(row, "__dict__"):
            record_creation(row)
    elif (load := get_load()) is None or (load.given and id(row) in load.given.created):
        return  # Most reads end here, without the calls of `open_check`.
    elif (check := open_check(Check, row)) is not None:
        if name == "__dict__":
            if not _is_internal(sys._getframe(2)):
                with check:
                    _note_row(check, row)
        elif check.is_new(row, name) and "_state" in _get(row, "__dict__"):
            with check:
                _note_first_read(check, row, name)


def _is_internal(frame: Any) -> bool:
    """Return whether code that asks for `__dict__` only looks after one attribute."""
    is_descriptor = frame.f_code.co_name in {"__get__", "__set__", "__getattr__"}
    module = frame.f_globals.get("__name__") or ""
    return is_descriptor or module.startswith(_INTERNAL_MODULES)


def _note_first_read(check: Check, row: Any, name: str) -> None:
    values = _get(row, "__dict__")
    columns = _map_columns(row._meta)
    if name in columns:
        _note_column(check, row, columns[name])
    elif not columns:
        return
    elif name == "__getstate__":
        _note_row(check, row)
        for other in [*values, *row._state.fields_cache]:
            if other not in _IGNORED and check.is_new(row, other):
                _note_first_read(check, row, other)
    elif name.endswith("_perm_cache") and name in values:
        _note_permissions(check, row)
    elif name in values:
        _note_computed(check, row, name)
    elif name in row._state.fields_cache:
        _note_reverse_relation(check, row, name)


def _note_column(check: Check, row: Any, name: str) -> None:
    """Note a value, unless the load's own query is about to fetch it."""
    values = _get(row, "__dict__")
    is_key = name == type(row)._meta.pk.attname
    if name in values and not is_key and check.is_new(row, f"={name}"):
        check.add_value(row, name, values[name])


def _note_row(check: Check, row: Any) -> None:
    """Note all of its columns, and the rows and query sets that it has loaded."""
    pending = [row]
    for each in pending:
        if open_check(Check, each) is None or not check.is_new(each, "*"):
            continue
        for name in {*_map_columns(each._meta).values()}:
            _note_column(check, each, name)
        related = each._state.fields_cache.values()
        pending += (other for other in related if isinstance(other, Model))
        for rows in _get(each, "__dict__").get(_PREFETCHED, {}).values():
            pending += (x for x in getattr(rows, "_result_cache", None) or ())


def _list_later_queries(row: Any) -> tuple[PastQuery | None, list[PastQuery]]:
    """Return the query of a row, if it is known, and the trail from there on."""
    if (trail := get_trail()) is None:
        return None, []
    origin = trail.find_origin(row, type(row))
    first = -1 if origin is None else origin.number
    return origin, [query for query in [*trail.queries] if query.number > first]


def _add_queries(
    check: Check, queries: Iterable[PastQuery], origin: PastQuery | None
) -> None:
    """Without an *origin*, they may be from long before the row, as in a job."""
    load = get_load()
    for query in queries:
        if load is not None and query.snapshot.serial < load.serial:
            check.add_query(query, is_dated=origin is not None)


def _note_permissions(check: Check, user: Any) -> None:
    origin, later = _list_later_queries(user)
    if queries := [query for query in later if "permission" in query.sql]:
        _add_queries(check, queries, origin)
        _note_column(check, user, "is_superuser")
    else:
        check.doubt = "permissions that were fetched before this request"


def _note_computed(check: Check, row: Any, name: str) -> None:
    origin, later = _list_later_queries(row)
    if origin and any(f"AS {q}{name}{q}" in origin.sql for q in '"`'):
        check.add_query(origin)  # It is an annotation.
        return
    _note_row(check, row)
    if isinstance(getattr(type(row), name, None), PROPERTIES):
        later = [x for x in later if x.is_in_property or "permission" in x.sql]
    if origin and name in origin.sql:  # Raw SQL spells an annotation in other ways.
        later.append(origin)
    _add_queries(check, later, origin)


def _note_reverse_relation(check: Check, row: Any, name: str) -> None:
    """Note the other end of a one-to-one field, or that there is none."""
    related = row._state.fields_cache[name]
    relation = getattr(getattr(type(row), name, None), "related", None)
    if relation is None:  # A generic key, whose columns are read anyway.
        return
    rows = QuerySet(relation.related_model, using=row._state.db)
    key = getattr(row, relation.field.target_field.attname)
    rows = rows.filter(**{relation.field.name: key})
    vars(rows)["_result_cache"] = [] if related is None else [related]
    check.add_query_set(rows, None)


def _get_rows(rows: Any) -> Any:
    found = rows.__dict__.get("_result_cache")
    if dependents and found is not None:
        _note_query_set(rows)
    return found


def _note_query_set(rows: Any) -> None:
    if (check := open_check(Check, rows)) is not None and check.is_new(rows, ""):
        trail = get_trail()
        with check:
            check.add_query_set(rows, trail and trail.find_origin(rows, rows.model))


def _set_rows(rows: Any, found: Any) -> None:
    rows.__dict__["_result_cache"] = found
    if found is not None:
        if (trail := get_trail()) is not None:
            trail.origins[id(rows)] = trail.last
        if dependents:
            record_creation(rows)


def _wrap_unpickling(set_state: Any) -> Any:
    def note_creation(rows: Any, state: Any) -> None:
        set_state(rows, state)
        if (trail := get_trail()) is not None:
            trail.origins.pop(id(rows), None)  # An earlier object has had this id.
        if dependents:
            record_creation(rows)

    return note_creation


@cache
def watch_objects() -> None:
    """Install the hooks."""
    keep_trails()
    Model.__getattribute__ = _get_attribute
    call_for_models(_respect_mixins)
    QuerySet.__setstate__ = _wrap_unpickling(QuerySet.__setstate__)
    QuerySet._result_cache = RawQuerySet._result_cache = property(_get_rows, _set_rows)
