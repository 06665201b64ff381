"""Follows the statements and transactions of Django's connections; see `changes`.

The hooks are on the classes, where `mock.patch` of one connection cannot remove them.
They wrap `commit`, because `on_commit` is unavailable without autocommit and is skipped
when an earlier callback raises.
"""

# ruff: noqa: SLF001 - Django has no public way to tell a test's transaction

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, Protocol, final

from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper

from meshcache.integrations.orm.changes import (
    Transaction,
    list_preparations,
    may_wait_for_rows,
    record_tables,
)
from meshcache.integrations.orm.dependencies import iter_subclasses
from meshcache.integrations.orm.django.cursors import finish_write
from meshcache.integrations.orm.django.schema import get_schema
from meshcache.integrations.orm.hooks import Hook, Method, install_hooks
from meshcache.integrations.orm.readers import has_unprepared_records
from meshcache.integrations.orm.sql.statements import (
    PLAIN_READ,
    Effect,
    Statement,
    WrittenTables,
    is_in_wal_mode,
    keeps_snapshot,
    parse_read,
    parse_statement,
    render_sql,
)
from meshcache.operations.commits import track_writer
from meshcache.operations.loads.row_locks import report_row_locks
from meshcache.runtime.loading.chain import get_load

_STATE: Final = "_meshcache"
"""The attribute for a connection's tracker."""
_COPIES: Final = "copy", "copy_expert", "copy_from"
_MAX_SAVEPOINTS: Final = 64


class RowReport(Protocol):
    """A call of the ORM that reports the rows which its statements change."""

    def covers(self, write: WrittenTables, count: int | None) -> bool:
        """Return whether it reports a statement that has changed so many rows."""


@final
class Tracker:
    """The state of one connection.

    The transaction of a `TestCase` counts as autocommit, and an `atomic` in it as a
    transaction. No other connection sees its rows, and a test can then have hits.

    Attributes:
        report: the innermost one that is running. Without a transaction, its end
            counts as the commit of its statements.
    """

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self.transaction = Transaction()
        self.report: RowReport | None = None
        self._has_set_snapshot = False
        self._savepoints: dict[str, set[WrittenTables]] = {}
        """Those of a `TestCase`, each with the writes since."""
        if connection.connection is not None and self.is_in_transaction():
            if connection.in_atomic_block:
                self.transaction.assume_writes()
            track_writer(self.transaction)

    def is_in_transaction(self) -> bool:
        """Return whether a write must wait for a commit."""
        if self._connection.autocommit:
            return False
        blocks = self._connection.atomic_blocks
        if self.report is not None or not (blocks and blocks[0]._from_testcase):
            return True
        return any(each.savepoint and not each._from_testcase for each in blocks)

    def parse(self, sql: Any, cursor: Any) -> tuple[str, Statement]:
        """Return the text of a query, and what it does."""
        if not isinstance(sql, str):
            with self._connection.wrap_database_errors:
                sql = render_sql(sql, cursor)
        return sql, parse_statement(sql, self._connection.vendor)

    def begin_statement(self, text: str, statement: Statement) -> None:
        """Note a statement that is about to run."""
        transaction, effect = self.transaction, statement.effect
        self._has_set_snapshot |= statement.sets_snapshot
        is_open = self.is_in_transaction()
        if is_open:
            transaction.record_statement(effect)
        elif not self._connection.autocommit and statement.write is None:
            self._follow_test(text, effect)
        if effect is Effect.CONTROL or effect is Effect.ROLLBACK:
            return
        if get_load() is not None:
            self._record_read(text, statement)
        if statement.write is not None and self._connection.autocommit:
            for write in transaction.prepare_statement(statement.write, get_schema()):
                write()
        if is_open and transaction.snapshot is None:
            if has_unprepared_records() and self._keeps_snapshot():
                for write in list_preparations():
                    write()
            transaction.note_query(effect, self._connection.vendor)

    def _record_read(self, text: str, statement: Statement) -> None:
        vendor = self._connection.vendor
        names = parse_read(text, vendor)
        snapshot = self.transaction.snapshot
        if snapshot is not None and not self._keeps_snapshot():
            snapshot = None
        if may_wait_for_rows(statement, vendor):
            report_row_locks()
        write = record_tables(names, snapshot, is_writer=self.transaction.has_writes)
        if write is not None:
            write()
        self.transaction.record_read(get_schema().confirm(names, statement))

    def _keeps_snapshot(self) -> bool:
        """Return whether the transaction goes on seeing the rows of its first query."""
        connection = self._connection
        if connection.vendor == "sqlite":  # A writer has the newest rows.
            is_writer = self.transaction.has_writes
            return not is_writer and is_in_wal_mode(connection.connection)
        level = getattr(connection, "isolation_level", None)
        options = connection.settings_dict.get("OPTIONS", {})
        return (
            self._has_set_snapshot
            or keeps_snapshot(level)
            or keeps_snapshot([options.get("options"), options.get("init_command")])
            or (level is None and connection.vendor == "mysql")
        )

    def _follow_test(self, text: str, effect: Effect) -> None:
        """Invalidate again what a `TestCase` rolls back."""
        name = text.rpartition(" ")[2]
        if effect is Effect.ROLLBACK:
            self.transaction.lose_writes()
            for write in self._savepoints.get(name, ()):
                self.transaction.record_write(write, get_schema())
        elif text.startswith("RELEASE"):
            self._savepoints.pop(name, None)
        elif text.startswith("SAVEPOINT"):
            if len(self._savepoints) >= _MAX_SAVEPOINTS:
                del self._savepoints[next(iter(self._savepoints))]
            self._savepoints[name] = set()

    def end_statement(self, write: WrittenTables | None, count: int | None) -> None:
        """Note a statement that has run, or has failed. It has changed *count* rows."""
        if write is not None:
            has_rows = self.report is not None and self.report.covers(write, count)
            schema = get_schema()
            # A trigger may have changed a listed table, although no row was counted.
            if count != 0 or not (has_rows or write.tables.isdisjoint(schema.listed)):
                self.transaction.record_write(write, schema, has_rows=has_rows)
            for writes in self._savepoints.values():
                writes.add(write)
        if self.report is None:
            self.apply_if_committed()

    @contextmanager
    def follow(self, text: str, statement: Statement) -> Iterator[None]:
        """Follow a statement that the block runs."""
        with self.transaction:
            self.begin_statement(text, statement)
            try:
                yield
            except BaseException as error:
                self.transaction.record_failure(error)
                raise
            finally:
                self.end_statement(statement.write, None)

    def apply_if_committed(self) -> None:
        """Invalidate now, unless a transaction is open."""
        if not self.is_in_transaction():
            self._take_transaction().apply(committed=True)

    def _take_transaction(self) -> Transaction:
        ended, self.transaction = self.transaction, Transaction()
        if not self._connection.autocommit:
            track_writer(self.transaction)
        return ended

    def end_transaction(self, *, committed: bool) -> None:
        """Note a commit, which may have failed."""
        self._savepoints.clear()
        self._take_transaction().apply(committed=committed)

    def discard_transaction(self) -> None:
        """Note a rollback."""
        self._savepoints.clear()
        self._take_transaction().discard()


def get_tracker(connection: Any) -> Tracker:
    """Return the tracker of a connection, which is created at its first use."""
    tracker: Tracker | None = connection.__dict__.get(_STATE)
    if tracker is None:
        tracker = connection.__dict__[_STATE] = Tracker(connection)
        _wrap_copies()
    return tracker


def _wrap_execute(execute: Method) -> Method:
    def follow_statement(
        cursor: Any, sql: Any, params: Any, many: Any, executor: Any
    ) -> Any:
        connection = cursor.db
        is_read = (
            type(sql) is str and parse_statement(sql, connection.vendor) is PLAIN_READ
        )
        if not is_read or get_load() is not None:
            return follow_fully(cursor, sql, params, many, executor)
        if connection.autocommit:
            return execute(cursor, sql, params, many, executor)
        transaction = get_tracker(connection).transaction
        if transaction.snapshot is None:
            return follow_fully(cursor, sql, params, many, executor)
        track_writer(transaction)
        try:
            return execute(cursor, sql, params, many, executor)
        except BaseException:
            transaction.lose_writes()
            raise

    def follow_fully(
        cursor: Any, sql: Any, params: Any, many: Any, executor: Any
    ) -> Any:
        connection = cursor.db
        tracker = get_tracker(connection)
        text, statement = tracker.parse(sql, cursor.cursor)
        write, count = statement.write, None
        with tracker.transaction:
            tracker.begin_statement(text, statement)
            try:
                result = execute(cursor, sql, params, many, executor)
                if write is not None and ";" not in text and not many:
                    count = _count_rows(write, cursor.cursor)
                result = finish_write(cursor, result) if write else result
            except BaseException as error:
                tracker.transaction.record_failure(error)
                raise
            finally:
                if write is not None or not connection.autocommit:
                    tracker.end_statement(write, count)
        return result

    return follow_statement


def _count_rows(write: WrittenTables, cursor: Any) -> int | None:
    """Return how many rows a statement has changed, if its cursor can tell."""
    is_plain = write.verb in {"update", "delete"} and len(write.tables) == 1
    is_counted = is_plain and cursor.description is None and cursor.rowcount >= 0
    return cursor.rowcount if is_counted else None


def _wrap_callproc(callproc: Method) -> Method:
    def follow_procedure(cursor: Any, *args: Any, **kwargs: Any) -> Any:
        with get_tracker(cursor.db).follow("", Statement(Effect.UNKNOWN)):
            return callproc(cursor, *args, **kwargs)

    return follow_procedure


def _follow_copy(
    name: str, cursor: Any, copy: Method, *args: Any, **kwargs: Any
) -> Any:
    """Call a method of PostgreSQL's cursors that runs `COPY`."""
    tracker = get_tracker(cursor.db)
    sql = args[0] if args else kwargs.get("statement", kwargs.get("sql", "COPY"))
    if name == "copy_from":
        sql = f'COPY "{args[1] if args[1:] else kwargs.get("table")}" FROM STDIN'
    following = tracker.follow(*tracker.parse(sql, cursor.cursor))
    if name == "copy":  # It returns a context manager.
        return _enter_both(following, copy(*args, **kwargs))
    with following:
        return copy(*args, **kwargs)


@contextmanager
def _enter_both(outer: Any, inner: Any) -> Iterator[Any]:
    with outer, inner as value:
        yield value


def _wrap_copies() -> None:
    """Wrap those that the backend's cursor classes define, now that it is loaded."""
    for owner in iter_subclasses(CursorWrapper):
        names = (name for name in _COPIES if callable(vars(owner).get(name)))
        unwrapped = [n for n in names if not hasattr(vars(owner)[n], "__wrapped__")]
        install_hooks(Hook(owner, n, partial(_wrap_copy, n)) for n in unwrapped)


def _wrap_copy(name: str, copy: Method) -> Method:
    def follow_copy(cursor: Any, *args: Any, **kwargs: Any) -> Any:
        return _follow_copy(name, cursor, partial(copy, cursor), *args, **kwargs)

    return follow_copy


def _wrap_getattr(get_attribute: Method) -> Method:
    def get_followed(cursor: Any, name: str) -> Any:
        found = get_attribute(cursor, name)
        return partial(_follow_copy, name, cursor, found) if name in _COPIES else found

    return get_followed


def _wrap_commit(commit: Method) -> Method:
    def follow_commit(connection: Any) -> None:
        if connection.in_atomic_block:  # Django refuses.
            commit(connection)
            return
        tracker, committed = get_tracker(connection), False
        with tracker.transaction:
            for write in tracker.transaction.prepare_commit():
                write()
            try:
                commit(connection)
                committed = True
            except BaseException as error:
                tracker.transaction.record_failure(error)
                raise
            finally:  # After a failure, the outcome is unknown.
                tracker.end_transaction(committed=committed)

    return follow_commit


def _wrap_rollback(roll_back: Method) -> Method:
    def follow_rollback(connection: Any) -> None:
        roll_back(connection)
        get_tracker(connection).discard_transaction()

    return follow_rollback


def _wrap_close(close: Method) -> Method:
    def follow_close(connection: Any) -> None:
        try:
            close(connection)
        finally:
            if connection.connection is None or connection.closed_in_transaction:
                get_tracker(connection).discard_transaction()

    return follow_close


def _wrap_set_autocommit(set_autocommit: Method) -> Method:
    def follow_switch(connection: Any, *args: Any, **kwargs: Any) -> None:
        tracker = get_tracker(connection)
        set_autocommit(connection, *args, **kwargs)
        tracker.apply_if_committed()  # SQLite and MySQL commit when it is turned on.
        if not connection.autocommit:
            track_writer(tracker.transaction)

    return follow_switch


HOOKS: Final = (
    Hook(CursorWrapper, "_execute_with_wrappers", _wrap_execute),
    Hook(CursorWrapper, "callproc", _wrap_callproc),
    Hook(CursorWrapper, "__getattr__", _wrap_getattr),
    Hook(BaseDatabaseWrapper, "commit", _wrap_commit),
    Hook(BaseDatabaseWrapper, "rollback", _wrap_rollback),
    Hook(BaseDatabaseWrapper, "close", _wrap_close),
    Hook(BaseDatabaseWrapper, "set_autocommit", _wrap_set_autocommit),
)
