"""Finds the rows that SQLAlchemy's statements change, for `arguments`.

The mapper's events report those of a flush. Any other update or delete has known rows
if it names their primary keys.

A row is read with the lock that its write is about to take. Otherwise another writer
could change it in between, and nobody would invalidate the calls for that state.
"""

from __future__ import annotations

import inspect as python_inspect
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from itertools import dropwhile, takewhile
from traceback import walk_stack
from typing import Any, Final

from sqlalchemy import (
    BinaryExpression,
    BindParameter,
    BooleanClauseList,
    Connection,
    Delete,
    Integer,
    Update,
    event,
    inspect,
    select,
)
from sqlalchemy.orm import Mapper, Session, lazyload, object_session
from sqlalchemy.orm.session import _sessions
from sqlalchemy.sql import operators

from meshcache.integrations.orm.changes import Calls
from meshcache.integrations.orm.dependencies import Dependency
from meshcache.integrations.orm.hooks import Hook, Method
from meshcache.integrations.orm.sql.statements import normalize_table
from meshcache.integrations.orm.sqlalchemy.connections import (
    STATE,
    get_driver,
    is_autocommit,
    open_transaction,
    report_rows,
)
from meshcache.integrations.orm.sqlalchemy.schema import (
    add_metadata,
    get_schema,
    list_classes,
    list_mappers,
    list_tables,
)
from meshcache.runtime.loading.ignored import IsFlushing, are_writes_ignored

_ROW_WRITERS: Final = (
    ["emit_insert_statements", "save_obj"],
    ["emit_update_statements", "save_obj"],
    ["emit_delete_statements", "delete_obj"],
)
"""The callers of a statement for whose rows the mapper sends events."""
_MAX_ROWS: Final = 100
"""The most rows of one update or delete that are read."""

_listeners: Final[dict[str, Any]] = {}
"""Those that have been added to the mappers."""


def listen_to_rows() -> None:
    """Add the listeners, unless a flush is running: its events would then raise."""
    if _listeners:
        return
    sessions = filter(None, (each() for each in _sessions.valuerefs()))
    if any(getattr(each, "_flushing", False) for each in sessions):
        return
    wanted = {
        "before_update": _record_old_row,
        "before_delete": _record_deleted_row,
        "after_insert": _record_new_row,
        "after_update": _record_updated_row,
    }
    _listeners.update(wanted)
    for name, listener in wanted.items():
        event.listen(Mapper, name, listener)


def list_unflushed_sessions() -> Iterator[IsFlushing]:
    """See `unflushed_finders`."""
    for session in filter(None, (each() for each in _sessions.valuerefs())):
        if session.identity_map.check_modified() or session._new or session._deleted:  # noqa: SLF001
            yield partial(_is_flushing_in, session)


def _is_flushing_in(session: Session, transaction: object) -> bool:
    state = session.__dict__.get(STATE)
    is_flushing = getattr(session, "_flushing", True)
    return is_flushing and (state is None or state.uses(transaction))


def _record_old_row(mapper: Mapper[Any], connection: Connection, target: Any) -> None:
    if not get_schema().list_narrowed(list_tables(mapper)):
        return
    # The event also comes for an object whose columns are unchanged, with no update.
    session = object_session(target)
    locks = session is not None and session.is_modified(
        target, include_collections=False
    )
    _record_row(mapper, connection, inspect(target).identity, locks=locks)


def _record_deleted_row(
    mapper: Mapper[Any], connection: Connection, target: Any
) -> None:
    _record_row(mapper, connection, inspect(target).identity, locks=True)


def _record_new_row(mapper: Mapper[Any], connection: Connection, target: Any) -> None:
    _record_row(mapper, connection, mapper.primary_key_from_instance(target))


def _record_updated_row(
    mapper: Mapper[Any], connection: Connection, target: Any
) -> None:
    if inspect(target).identity is None:
        # It replaces a deleted object with the same key, which has had no event.
        _record_row(mapper, connection, None)
    else:
        _record_new_row(mapper, connection, target)


class _AttributeNeeded(BaseException):
    """Passes any `except Exception` in the application's `arguments`."""


class _BareRow:
    """Stands for a row of which only some attributes are known."""

    def __init__(self, attributes: dict[str, Any]) -> None:
        self.__dict__ = attributes

    def __getattribute__(self, name: str) -> Any:
        attributes = object.__getattribute__(self, "__dict__")
        if name not in attributes:
            raise _AttributeNeeded
        return attributes[name]


def _imitate_row(
    dependency: Dependency, mapper: Mapper[Any], identity: Any
) -> _BareRow | None:
    """Return a row with only its key, if `arguments` returns just that; or else None.

    The database has an integer key exactly as it is given, so that saves a query.
    """
    columns = mapper.primary_key
    is_exact = all(isinstance(column.type, Integer) for column in columns)
    if not (is_exact and {*map(type, identity)} == {int}):
        return None
    with suppress(_AttributeNeeded, Exception):
        names = (mapper.get_property_by_column(column).key for column in columns)
        known = dict(zip(names, identity, strict=True))
        # The first shows any other access, and the second has the row's true `type`.
        row, typed = _BareRow(known), object.__new__(mapper.class_)
        vars(typed).update(known)
        if dependency.list_calls(row) == [(*identity,)] == dependency.list_calls(typed):
            return row
    return None


def _record_row(
    mapper: Mapper[Any], connection: Connection, identity: Any, *, locks: bool = False
) -> None:
    _record_rows(mapper, connection, [identity], may_be_absent=False, locks=locks)


def _read_rows(
    mapper: Mapper[Any],
    connection: Connection,
    identities: Sequence[Any],
    *,
    locks: bool,
) -> Iterator[Any]:
    query = select(mapper)
    if len(identities) > 1:  # Their primary key has one column.
        query = query.where(mapper.primary_key[0].in_([key for (key,) in identities]))
    else:
        columns = zip(mapper.primary_key, identities[0], strict=True)
        query = query.where(*(column == key for column, key in columns))
    if locks and connection.dialect.name in {"postgresql", "mysql", "mariadb"}:
        query = query.options(lazyload("*"))
        query = query.with_for_update(key_share=True, of=[*mapper.tables])
    with Session(connection, join_transaction_mode="rollback_only") as reader:
        yield from reader.scalars(query).unique().all()


def _record_rows(
    mapper: Mapper[Any],
    connection: Connection,
    identities: Sequence[Any],
    *,
    may_be_absent: bool,
    locks: bool = False,
) -> None:
    """Record the calls that depend on some rows, as the database has them now.

    The flushed object may be outdated or expired, and may hold SQL expressions.
    """

    def find_calls(dependency: Dependency) -> Calls:
        count = len(identities)
        bare = [_imitate_row(dependency, mapper, each) for each in identities]
        if all(row is not None for row in bare):
            return transaction.find_calls(dependency, count, bare.copy, nullcontext())
        read = partial(_read_rows, mapper, connection, identities, locks=locks)
        table = connection.dialect.identifier_preparer.format_table(mapper.tables[0])
        protection = get_driver(connection).protect_write(table if locks else "")
        return transaction.find_calls(dependency, count, read, protection)

    def count_rows() -> int:
        (column,) = mapper.primary_key
        query = select(column).where(column.in_([key for (key,) in identities]))
        return len(connection.execute(query).all())

    if is_autocommit(connection):  # Each statement invalidates all results.
        return
    transaction = open_transaction(connection)
    if are_writes_ignored(transaction):
        return
    for dependency in get_schema().list_narrowed(list_tables(mapper)):
        calls = None
        is_listed = issubclass(mapper.class_, list_classes(dependency))
        if is_listed and None not in identities:
            calls = find_calls(dependency)
        # A row that was not read may be hidden by a listener, as for soft deletes.
        if calls is not None and len(calls) < len(identities):
            is_exact = may_be_absent and len(calls) == count_rows()
            calls = calls if is_exact else None
        transaction.add(dependency, calls)


def _is_flushing() -> bool:
    """Return whether the caller is a flush that sends events for its statement's rows.

    SQLAlchemy does not mark those statements. One that is not recognised invalidates
    the whole function, so a renamed internal costs only hits. Leading underscores are
    dropped, since they differ between releases.
    """
    frames = (frame for frame, _ in walk_stack(python_inspect.currentframe()))

    def is_in_orm(frame: Any) -> bool:
        return bool(frame.f_globals.get("__name__", "").startswith("sqlalchemy.orm."))

    inside = takewhile(is_in_orm, dropwhile(lambda each: not is_in_orm(each), frames))
    return [each.f_code.co_name.lstrip("_") for each in inside][:2] in _ROW_WRITERS


def _wrap_execute(execute: Method) -> Method:
    def report_statement(
        connection: Connection,
        statement: Any,
        parameters: Any,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        table: Any = getattr(statement, "table", None) if statement.is_dml else None
        if getattr(table, "metadata", None) is None:
            return execute(connection, statement, parameters, *args, **kwargs)
        add_metadata(table.metadata)
        if not get_schema().list_narrowed([normalize_table(table.name)]):
            return execute(connection, statement, parameters, *args, **kwargs)
        is_flushed = bool(_listeners) and _is_flushing()
        rows = None
        with suppress(AttributeError, TypeError, ValueError):  # An unusual statement.
            rows = None if is_flushed else _find_rows(statement, parameters)
        if rows is not None:
            _record_rows(rows[0], connection, rows[1], may_be_absent=True, locks=True)
        report_rows(connection, statement if is_flushed or rows else None)
        try:
            result = execute(connection, statement, parameters, *args, **kwargs)
        finally:
            report_rows(connection, None)
        if rows is not None and statement.is_update:
            _record_rows(rows[0], connection, rows[1], may_be_absent=True)
        return result

    return report_statement


def _find_rows(
    statement: Any, parameters: Sequence[Mapping[str, Any]]
) -> tuple[Mapper[Any], list[tuple[Any]]] | None:
    """Return the rows to which an update or delete is limited, if their keys stay."""
    # A lambda has the attributes of these types, but maybe its first call's values.
    if not isinstance(statement, Update | Delete):
        return None
    table: Any = statement.table._deannotate()  # noqa: SLF001
    mappers = [each for each in list_mappers() if table in each.tables]
    columns = [*table.primary_key]
    if len(mappers) != 1 or len(columns) != 1:
        return None
    (mapper,), (column,) = mappers, columns
    if [*mapper.primary_key] != columns or _may_change(statement, parameters, mapper):
        return None
    where: Any = statement.whereclause
    is_all = isinstance(where, BooleanClauseList) and where.operator is operators.and_
    for condition in where.clauses if is_all else [where]:
        if not isinstance(condition, BinaryExpression):
            continue
        right = condition.right
        is_key = condition.left._deannotate() is column  # noqa: SLF001
        if not is_key or not isinstance(right, BindParameter) or right.callable:
            continue
        keys = [
            each.get(right.key, right.effective_value) for each in parameters or [{}]
        ]
        if condition.operator is operators.in_op:
            keys = [key for listed in keys for key in listed or ()]
        elif condition.operator is not operators.eq:
            continue
        if len(keys) <= _MAX_ROWS and None not in keys:
            return mapper, [(key,) for key in keys]
    return None


def _may_change(
    statement: Any, parameters: Sequence[Mapping[str, Any]], mapper: Mapper[Any]
) -> bool:
    """Return whether a statement may set the primary key."""
    if not statement.is_update:
        return False
    values = getattr(statement, "_values", None) or {}
    ordered = dict(getattr(statement, "_ordered_values", None) or ())
    targets = (*values, *ordered, *(name for each in parameters for name in each))
    column = mapper.primary_key[0]
    names = {column.key, mapper.get_property_by_column(column).key}
    return not targets or any(getattr(each, "key", each) in names for each in targets)


HOOKS: Final = (Hook(Connection, "_execute_clauseelement", _wrap_execute),)
