"""Sees what a load reads from objects that it has not fetched; see `given`.

Only a project with `depends_on` gets these hooks.
"""

# ruff: noqa: SLF001 - SQLAlchemy has no public way to these

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import is_dataclass
from typing import Any

from sqlalchemy import event
from sqlalchemy.orm import (
    InstanceState,
    InstrumentedAttribute,
    Mapper,
    QueryableAttribute,
    Session,
)
from sqlalchemy.orm.attributes import instance_state

from meshcache.codec.rows import row_watchers
from meshcache.integrations.orm.given import open_check
from meshcache.integrations.orm.hooks import Hook, Method, install_hooks
from meshcache.integrations.orm.sqlalchemy.checks import ORIGIN, Check, describe_session
from meshcache.integrations.orm.sqlalchemy.schema import list_mappers
from meshcache.integrations.orm.sqlalchemy.sessions import record_use, watching
from meshcache.runtime.loading.chain import (
    contexts,
    dependents,
    get_load,
    record_creation,
)


def _note_attribute(check: Check, state: Any, name: str) -> None:
    """Note a value, unless the load's own query is about to fetch it."""
    if check.is_new(state, name):
        with check:
            if name in state.dict:
                _note_value(check, state, name)
            for part in _list_parts(state.mapper, name):
                _note_attribute(check, state, part.key)


def _list_parts(mapper: Any, name: str) -> list[Any]:
    """Return the column attributes that SQLAlchemy reads unseen to give this one."""
    if (relationship := mapper.relationships.get(name)) is not None:
        parts = map(mapper._columntoproperty.get, relationship.local_columns)
        return [part for part in parts if part is not None]
    return [*mapper.composites[name].props] if name in mapper.composites else []


def _note_value(check: Check, state: Any, name: str) -> None:
    mapper = state.mapper
    if not state.has_identity:
        if not _is_keyed_by_content(state.class_):
            check.doubt = f"an object of {state.class_.__name__} that is not saved"
    elif (relationship := mapper.relationships.get(name)) is not None:
        _note_relationship(check, state, relationship)
    elif name in mapper.column_attrs:
        is_key = not {*mapper.primary_key}.isdisjoint(mapper.column_attrs[name].columns)
        if not is_key or name in state.committed_state:
            check.add_value(state, name)


def _is_keyed_by_content(kind: type) -> bool:
    """Return whether an argument of this class has all of its fields in the key."""
    has_fields = is_dataclass(kind) or hasattr(kind, "__pydantic_fields_set__")
    return has_fields and not hasattr(kind, "__cache_key__")


def _note_relationship(check: Check, state: Any, relationship: Any) -> None:
    if relationship.key in state.committed_state:
        check.doubt = f"{relationship}, which has unsaved changes"
    elif not relationship._use_get:  # Otherwise its foreign key decides.
        check.add_relationship(state, relationship)


def _note_object(state: Any) -> None:
    """Note all that it has loaded, since it is being encoded."""
    if dependents and (check := open_check(Check, state)) is not None:
        for name in [*state.dict]:
            _note_attribute(check, state, name)


def _wrap_attribute(get: Method) -> Method:
    def follow_attribute(attribute: Any, instance: Any, owner: Any = None) -> Any:
        if contexts and instance is not None and (load := get_load()) is not None:
            with suppress(AttributeError):  # The original reports an unmapped object.
                state = instance_state(instance)
                is_judged = record_use(state, load)
                if not is_judged and (check := open_check(Check, state)) is not None:
                    _note_attribute(check, state, attribute.key)
        return get(attribute, instance, owner)

    return follow_attribute


def _wrap_identity(get: Method) -> Method:
    def follow_identity(identities: Any, key: Any, default: Any = None) -> Any:
        found = get(identities, key, default)
        if found is not default and (load := get_load()) is not None:
            record_use(instance_state(found), load)
        return found

    return follow_identity


def _wrap_creation(create: Method) -> Method:
    def note_creation(state: Any, *args: Any) -> None:
        if dependents:
            record_creation(state)
        create(state, *args)

    return note_creation


def _wrap_pickling(get_state: Method) -> Method:
    def note_pickling(state: Any) -> Any:
        _note_object(state)
        return get_state(state)

    return note_pickling


def _wrap_detaching(detach: Method) -> Method:
    def note_origin(
        states: Iterable[Any], session: Session, *args: Any, **kwargs: Any
    ) -> None:
        if states := [*states]:
            origin = describe_session(session)
            for state in states:
                state.__dict__[ORIGIN] = origin
        detach(states, session, *args, **kwargs)

    return note_origin


def _watch_composites(mapper: Any, cls: type) -> None:
    """Hook their descriptors, each of which has a class of its own."""
    found = (vars(cls).get(each.key) for each in mapper.composites)
    kinds = [type(each) for each in found if isinstance(each, QueryableAttribute)]
    install_hooks(Hook(kind, "__get__", _wrap_attribute) for kind in kinds)


def watch_objects() -> None:
    """Install the hooks."""
    if watching:
        return
    watching.extend(
        [
            Hook(InstrumentedAttribute, "__get__", _wrap_attribute),
            Hook(type(Session().identity_map), "get", _wrap_identity),
            Hook(InstanceState, "__init__", _wrap_creation),
            Hook(InstanceState, "__setstate__", _wrap_creation),
            Hook(InstanceState, "__getstate__", _wrap_pickling),
            Hook(InstanceState, "_detach_states", _wrap_detaching),
        ]
    )
    install_hooks(watching)
    row_watchers.append(_note_object)
    event.listen(Mapper, "mapper_configured", _watch_composites)
    for mapper in list_mappers():
        if mapper.configured:
            _watch_composites(mapper, mapper.class_)
