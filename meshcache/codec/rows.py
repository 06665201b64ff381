"""The state that SQLAlchemy adds to a model that is mapped to a table, as in SQLModel.

A row is decoded as it would be after its session has closed: it has its columns and the
relationships that were loaded, and another session can add or merge it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from meshcache.codec.classes import get_imported

ROW_STATE: Final = "_sa_instance_state"

row_watchers: Final[list[Callable[[Any], None]]] = []
"""Each gets the state of a row that is encoded, which reads none of its attributes."""


def _get_mapper(cls: type[Any]) -> Any:
    return get_imported("sqlalchemy.orm").class_mapper(cls)


def list_related_classes(cls: type[Any]) -> list[type[Any]]:
    """Return the classes that the relationships of *cls* lead to, if it has any."""
    relationships = _get_mapper(cls).relationships if hasattr(cls, "__mapper__") else ()
    return [each.mapper.class_ for each in relationships]


def dump_row(row: Any, attributes: dict[str, Any]) -> None:
    """Replace SQLAlchemy's objects among a row's *attributes* with plain data."""
    state, relationships = attributes[ROW_STATE], _get_mapper(type(row)).relationships
    loaded = [each for each in relationships if each.key in attributes]
    if state.expired_attributes or (state.modified and (state.has_identity or loaded)):
        raise ValueError(
            "the row has expired or has unsaved changes; commit the session and call "
            "session.refresh(row) before you return it"
        )
    for watch in row_watchers:
        watch(state)
    attributes[ROW_STATE] = state.has_identity
    adapt = get_imported("sqlalchemy.orm.collections").collection_adapter
    for each in loaded:
        if each.uselist:
            attributes[each.key] = list(adapt(attributes[each.key]))


def load_row(row: Any) -> None:
    """Undo `dump_row` in the attributes of a decoded *row*."""
    orm, mapper = get_imported("sqlalchemy.orm"), _get_mapper(type(row))
    attributes = vars(row)
    is_saved = attributes.pop(ROW_STATE)
    mapper.class_manager.setup_instance(row)
    for name in attributes.keys() & mapper.relationships.keys():
        orm.attributes.set_committed_value(row, name, attributes.pop(name))
    if is_saved:
        orm.make_transient_to_detached(row)
