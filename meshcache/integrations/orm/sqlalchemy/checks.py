"""Confirms what a load has read from the objects that it was given; see `given`.

One query for each class compares the columns, and one for each collection its members.
It uses the connection of the caller's transaction, or else takes one from the pool. If
that could block or disturb the application, or if it fails, the objects count by their
tables, and are judged by the age of their session.
"""

# ruff: noqa: SLF001 - SQLAlchemy has no public way to these

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, final

from sqlalchemy import Connection, Engine, NullPool, QueuePool, and_, or_, select
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, with_parent
from sqlalchemy.orm.attributes import instance_state
from sqlalchemy.orm.collections import collection_adapter
from sqlalchemy.util import greenlet_spawn

from meshcache.integrations.orm.given import (
    ReadAttributes,
    Unconfirmed,
    is_equal,
    run_check,
    split_keys,
)
from meshcache.integrations.orm.readers import UNKNOWN_SNAPSHOT, Snapshot
from meshcache.integrations.orm.sqlalchemy.connections import (
    STATE,
    get_driver,
    is_in_greenlet,
    may_be_streaming,
    open_transaction,
    record_load,
)
from meshcache.integrations.orm.sqlalchemy.schema import (
    list_related_tables,
    list_tables,
)
from meshcache.integrations.orm.sqlalchemy.sessions import (
    inherited,
    is_checking,
    list_other_sessions,
    used_engines,
)
from meshcache.operations.commits import iter_writers, may_block_readers
from meshcache.runtime.loading.chain import ActiveLoad

ORIGIN: Final = "_meshcache_origin"
"""The attribute of a detached object's state."""
MAX_COLLECTIONS: Final = 16
"""A load that has read more takes their tables, if those have not been written."""

_SCHEMAS: Final = "schema_translate_map"


class Origin(NamedTuple):
    """Where an object has come from, and a moment before it was loaded."""

    engine: Engine | None
    snapshot: Snapshot


def describe_session(session: Session) -> Origin:
    """Return the origin of the objects that it holds."""
    if (own := session.__dict__.get(STATE)) is None:
        return Origin(None, UNKNOWN_SNAPSHOT)
    engine = own.engines[0] if len(own.engines) == 1 else None
    return Origin(engine, UNKNOWN_SNAPSHOT if own.has_changes() else own.snapshot)


@dataclass
class _Group:
    """What was read from the objects of one class and one session."""

    mapper: Any
    session: Session | None
    origin: Origin
    values: list[tuple[Any, str, Any]] = field(default_factory=list)
    collections: list[tuple[Any, Any, list[Any]]] = field(default_factory=list)


@final
class Check(ReadAttributes):
    """The `ObjectCheck` of one load."""

    def __init__(self) -> None:
        super().__init__()
        self._groups: dict[tuple[Any, int], _Group] = {}

    def _open_group(self, state: Any) -> _Group:
        session, origin = state.session, state.__dict__.get(ORIGIN)
        key = state.mapper, id(origin if session is None else session)
        if key not in self._groups:
            if session is not None:
                origin = describe_session(session)
            origin = origin or Origin(None, UNKNOWN_SNAPSHOT)
            self._groups[key] = _Group(state.mapper, session, origin)
        return self._groups[key]

    def add_value(self, state: Any, name: str) -> None:
        """Note the value of a column."""
        self._open_group(state).values.append((state, name, state.dict[name]))

    def add_relationship(self, state: Any, relationship: Any) -> None:
        """Note which objects a loaded relationship has."""
        value = state.dict[relationship.key]
        members = [] if value is None else [value]
        if relationship.uselist:
            members = [*collection_adapter(value)]
        keys = [instance_state(member).identity for member in members]
        self._open_group(state).collections.append((state.obj(), relationship, keys))

    @property
    def is_due(self) -> bool:
        """See `ObjectCheck`."""
        return bool(self._groups or self.doubt)

    async def call_from_task(self, function: Callable[[], None], /) -> None:
        """See `ObjectCheck`."""
        if "greenlet" in sys.modules:  # Every async engine needs it.
            await greenlet_spawn(function)
        else:
            function()

    def run(self) -> None:
        """See `ObjectCheck`."""
        token = is_checking.set(True)
        try:
            with run_check(self) as (load, _):
                while self._groups and not load.private:
                    _confirm(load, self._groups.popitem()[1])
        finally:
            is_checking.reset(token)


def _confirm(load: ActiveLoad, group: _Group) -> None:
    name = group.mapper.class_.__name__
    if load.given is not None:
        load.given.add_source(f"the objects of {name} that it was given")
    unconfirmed = None
    with suppress(SQLAlchemyError), _connect(group) as connection:
        if connection is not None:
            unconfirmed = _compare(load, connection, group)
    if unconfirmed is None:
        if any(key in state.committed_state for state, key, _ in group.values):
            raise Unconfirmed(f"an object of {name} that has unsaved changes")
        related = (list_related_tables(each) for _, each, _ in group.collections)
        unconfirmed = {*list_tables(group.mapper)}.union(*related)
    record_load(unconfirmed, group.origin.snapshot)


def _compare(load: ActiveLoad, connection: Connection, group: _Group) -> set[str]:
    """Run the queries; return the tables of the collections that they leave open."""
    _compare_values(connection, group)
    unconfirmed = set[str]()
    is_many = len(group.collections) > MAX_COLLECTIONS
    for instance, relationship, keys in group.collections:
        related = list_tables(group.mapper) | list_related_tables(relationship)
        if is_many and _is_current(load, related, group):
            unconfirmed |= related
        elif not _has_members(connection, instance, relationship, keys):
            unconfirmed |= related  # Its query may have had further conditions.
    return unconfirmed


def _is_current(load: ActiveLoad, tables: Collection[str], group: _Group) -> bool:
    reader: Any = load.reader
    return bool(reader.is_current(load, tables, group.origin.snapshot))


@contextmanager
def _connect(group: _Group) -> Iterator[Connection | None]:
    """Yield a connection to the objects' database, if one can be used safely."""
    session = group.session
    bind = group.origin.engine if session is None else session.get_bind(group.mapper)
    if bind is None and len(engines := [*used_engines]) == 1:
        bind = engines[0]
    is_used = bind is not None and bind.engine in used_engines
    if bind is None or not is_used or (bind.dialect.is_async and not is_in_greenlet()):
        yield None
        return
    own = None if session is None else _get_connection(session, bind)
    if session is not None and own is not None and _may_share(session, own):
        with get_driver(own).protect_write(""):
            yield own
    elif isinstance(bind, Engine) and _has_spare_connection(bind):
        with bind.connect() as connection:
            if own and (names := own.get_execution_options().get(_SCHEMAS)):
                connection.execution_options(schema_translate_map=names)
            yield connection
    else:
        yield None


def _get_connection(session: Session, bind: Any) -> Connection | None:
    """Return that of the session's transaction."""
    transaction = session.get_transaction()
    if transaction is None or not transaction.is_active or transaction in inherited:
        return None
    connection: Connection | None = transaction._connections.get(bind, (None,))[0]
    return connection


def _may_share(session: Session, connection: Connection) -> bool:
    """Return whether we can use it now. Other tasks may share an async one."""
    if connection.dialect.is_async or may_be_streaming(connection):
        return False
    if session.__dict__.get(STATE) not in [*iter_writers(), *list_other_sessions()]:
        return False
    # Our query must not be the one that begins its snapshot.
    return bool(open_transaction(connection).snapshot)


def _has_spare_connection(engine: Engine) -> bool:
    """Return whether the pool has one at once, which no transaction is using."""
    pool = engine.pool
    if may_block_readers():
        return False
    if isinstance(pool, QueuePool):
        has_room = pool._max_overflow < 0 or pool.overflow() < pool._max_overflow
        return has_room or pool.checkedin() > 0
    return isinstance(pool, NullPool)


def _compare_values(connection: Connection, group: _Group) -> None:
    mapper, stored = group.mapper, {}
    names = sorted({name for _, name, _ in group.values})
    primary = [
        getattr(mapper.class_, mapper.get_property_by_column(column).key)
        for column in mapper.primary_key
    ]
    query = select(*primary, *(getattr(mapper.class_, name) for name in names))
    for keys in split_keys([*{state.identity: 0 for state, _, _ in group.values}]):
        for row in connection.execute(query.where(_match_keys(primary, keys))):
            found = row[len(primary) :]
            stored[row[: len(primary)]] = dict(zip(names, found, strict=True))
    label = mapper.class_.__name__
    for state, name, value in group.values:
        if state.identity not in stored:
            raise Unconfirmed(f"an object of {label} that the database lacks")
        if not is_equal(stored[state.identity][name], value, _simplify):
            raise Unconfirmed(
                f"a value of {label}.{name} that differs from the database's"
            )


def _simplify(value: Any) -> Any:
    """Return a time as a column without a zone gives it back, and others as bytes.

    The values of a custom type may have no `==` that compares their contents.
    """
    if hasattr(value, "tzinfo"):
        return value.replace(tzinfo=None)
    return pickle.dumps(value)


def _match_keys(columns: list[Any], keys: Collection[tuple[Any, ...]]) -> Any:
    if len(columns) == 1:
        return columns[0].in_([key for (key,) in keys])
    pairs = (zip(columns, key, strict=True) for key in keys)
    return or_(*(and_(*(column == value for column, value in each)) for each in pairs))


def _has_members(
    connection: Connection, instance: Any, relationship: Any, keys: list[Any]
) -> bool:
    """Return whether a relationship would be loaded with these primary keys now."""
    query = select(*relationship.mapper.primary_key).select_from(relationship.entity)
    query = query.where(with_parent(instance, relationship.class_attribute))
    is_ordered = relationship.order_by and relationship.secondary is None
    if is_ordered:
        query = query.order_by(*relationship.order_by)
    found = [*map(tuple, connection.execute(query))]
    return found == keys if is_ordered else {*found} == {*keys}
