"""Follows the statements and transactions of Django's connections; see `changes`.

The hooks are on the classes, where `mock.patch` of one connection cannot remove them.
They wrap `commit`, because `on_commit` is unavailable without autocommit and is skipped
when an earlier callback raises.
"""

# ruff: noqa: SLF001 - Django has no public way to tell a test's transaction

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, Protocol, final

from django.conf import settings
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.utils import CursorWrapper

from meshcache.integrations.orm.changes import (
    Transaction,
    is_ignored,
    list_preparations,
)
from meshcache.integrations.orm.databases.connections import (
    ConnectionState,
    prepare_boundaries,
)
from meshcache.integrations.orm.databases.drivers import Driver
from meshcache.integrations.orm.databases.loads import Query
from meshcache.integrations.orm.dependencies import iter_subclasses
from meshcache.integrations.orm.django.cursors import finish_write, run_query
from meshcache.integrations.orm.django.routers import aliases
from meshcache.integrations.orm.django.schema import get_schema
from meshcache.integrations.orm.hooks import Hook, Method, install_hooks
from meshcache.integrations.orm.invalidations import BatchedWrite
from meshcache.integrations.orm.narrowing.patterns import usage
from meshcache.integrations.orm.narrowing.writes import RowWrite, keep_writes
from meshcache.integrations.orm.readers import UNKNOWN_SNAPSHOT, has_unprepared_records
from meshcache.integrations.orm.sql.statements import (
    PLAIN_READ,
    Boundary,
    Effect,
    Statement,
    WrittenTables,
    is_in_wal_mode,
    parse_statement,
    render_sql,
)
from meshcache.integrations.orm.sql.trees import UNKNOWN
from meshcache.operations.commits import track_writer
from meshcache.runtime.loading.chain import get_load
from meshcache.runtime.loading.held import ANY_TABLE

_STATE: Final = "_meshcache"
"""The attribute for a connection's tracker."""
_SQL_METHODS: Final = frozenset(
    {"copy", "copy_expert", "copy_from", "stream", "executescript"}
)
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
        self._state: ConnectionState | None = None
        self._has_left_transaction = False
        """Whether a statement has committed within Django's transaction."""
        self._savepoints: dict[str, set[WrittenTables]] = {}
        """Those of a `TestCase`, each with the writes since."""
        if connection.connection is not None and self.is_in_transaction():
            if connection.in_atomic_block:
                self.transaction.assume_writes()
            track_writer(self.transaction)

    @property
    def state(self) -> ConnectionState:
        """That of the driver's current connection."""
        connection = self._connection
        native = connection.connection
        if self._state is None or self._state.driver.native is not native:
            driver = Driver(native, native, connection.vendor)
            self._state = ConnectionState(driver, _find_address(connection))
        return self._state

    @property
    def has_begun(self) -> bool:
        """Whether a statement has begun a transaction, which is still open."""
        state = self._state
        return state is not None and state.has_begun and state is self.state

    def is_in_transaction(self) -> bool:
        """Return whether a write must wait for a commit."""
        if self._connection.autocommit:
            return self.has_begun
        blocks = self._connection.atomic_blocks
        if self.report is not None or not (blocks and blocks[0]._from_testcase):
            return True
        return any(each.savepoint and not each._from_testcase for each in blocks)

    def parse(self, sql: Any, cursor: Any) -> tuple[str, Statement]:
        """Return the text of a query, and what it does."""
        if not isinstance(sql, str):
            with self._connection.wrap_database_errors:
                sql = render_sql(sql, cursor)
        return self.state.resolve(sql, parse_statement(sql, self._connection.vendor))

    def begin_statement(
        self, text: str, statement: Statement, parameters: object = UNKNOWN
    ) -> Query | None:
        """Note a statement that is about to run; return it as a load's query."""
        transaction = self.transaction
        effect = statement.effect
        is_open = self.is_in_transaction()
        if statement.boundaries:
            is_open |= Boundary.BEGIN in statement.boundaries
            _run_writes(prepare_boundaries(statement.boundaries, transaction))
        if is_open:
            transaction.record_statement(effect)
        elif not self._connection.autocommit and statement.write is None:
            self._follow_test(text, effect)
        if effect is Effect.CONTROL or effect is Effect.ROLLBACK:
            return None
        query = None
        if get_load() is not None:
            keeps = self._keeps_snapshot
            query = Query(
                text, statement, self.state, transaction, is_open, keeps, parameters
            )
            _run_writes(query.record(get_schema()))
            self.report_replica()
        write = statement.write
        is_single = write and self._connection.autocommit and not self.has_begun
        if write and is_single and not is_ignored(write, transaction):
            _run_writes(transaction.prepare_statement(write, get_schema()))
        if is_open and transaction.snapshot is None:
            if has_unprepared_records() and self._keeps_snapshot(may_ask=False):
                _run_writes(list_preparations())
            transaction.note_query(effect, self._connection.vendor)
        return query

    def report_replica(self) -> None:
        """Tell the routers' scopes if the server has said that it is a replica."""
        if settings.DATABASE_ROUTERS and self.state.is_replica():
            aliases.add_replica(self._connection.alias)

    def would_begin_snapshot(self) -> bool:
        """Return whether a query of ours would change what the transaction does.

        After a read, SQLite refuses a write instead of waiting for another writer.
        """
        if not self.is_in_transaction() or self.transaction.snapshot is not None:
            return False
        if self._connection.vendor == "sqlite":
            mode = getattr(self._connection, "transaction_mode", None)
            return mode not in {"IMMEDIATE", "EXCLUSIVE"}
        return self._keeps_snapshot(may_ask=False)

    def _keeps_snapshot(self, *, may_ask: bool = True) -> bool:
        """Return whether the transaction goes on seeing the rows of its first query."""
        connection = self._connection
        if connection.vendor == "sqlite":  # A writer has the newest rows.
            is_writer = self.transaction.has_writes
            return not is_writer and is_in_wal_mode(connection.connection)
        options = connection.settings_dict.get("OPTIONS", {})
        level = getattr(connection, "isolation_level", None)
        assumed = [level, options.get("options"), options.get("init_command")]
        if connection.vendor == "postgresql":  # Django only guesses the server's level.
            level = level if "isolation_level" in options else None
        elif level is None and connection.vendor == "mysql":
            assumed.append("repeatable read")
        return self.state.keeps_snapshot(level, assumed, may_ask=may_ask)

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

    def end_statement(
        self,
        statement: Statement,
        count: int | None,
        row_writes: list[RowWrite] | None = None,
        *,
        has_failed: bool,
    ) -> None:
        """Note a statement that has run. It has changed *count* rows."""
        self._record_write(statement, count, row_writes)
        if statement.boundaries:
            self._follow_boundaries(statement, has_failed=has_failed)
        if self.report is None:
            self.apply_if_committed()

    def _record_write(
        self, statement: Statement, count: int | None, row_writes: list[RowWrite] | None
    ) -> None:
        if (write := statement.write or statement.calls) is None:
            return
        has_rows = self.report is not None and self.report.covers(write, count)
        schema = get_schema()
        for writes in self._savepoints.values():
            writes.add(write)
        if is_ignored(write, self.transaction):
            return
        # A trigger may have changed rows, although none was counted.
        if count == 0 and (has_rows or write.tables.isdisjoint(schema.listed)):
            write = write._replace(tables=frozenset())
        self.transaction.record_write(
            write, schema, has_rows=has_rows, row_writes=row_writes
        )

    def _follow_boundaries(self, statement: Statement, *, has_failed: bool) -> None:
        end = self.state.follow_boundaries(statement.boundaries)
        if end is None:
            return
        self._has_left_transaction = not self._connection.autocommit
        is_committed = end is Boundary.COMMIT and not has_failed
        self._take_transaction().apply(committed=is_committed)
        if self.is_in_transaction() and statement.boundaries[-1] is not end:
            # The text has gone on in another transaction.
            self.transaction.snapshot = UNKNOWN_SNAPSHOT
            self.transaction.record_statement(statement.effect)
            self._record_write(statement, None, None)

    def _end_pipeline(self) -> None:
        """Note that psycopg has synchronized, which commits unless one has failed."""
        if not self.is_in_transaction():
            self._take_transaction().apply(committed=False)

    @contextmanager
    def follow(self, text: str, statement: Statement) -> Iterator[None]:
        """Follow a statement that the block runs."""
        has_failed = True
        with self.transaction:
            self.begin_statement(text, statement)
            try:
                yield
                has_failed = False
            except BaseException as error:
                self.transaction.record_failure(error)
                raise
            finally:
                self.end_statement(statement, None, has_failed=has_failed)

    def apply_if_committed(self) -> None:
        """Invalidate now, unless a transaction is open."""
        if not self.is_in_transaction() and not self._is_in_pipeline():
            self._take_transaction().apply(committed=True)

    def _is_in_pipeline(self) -> bool:
        """Return whether psycopg holds back the commit, and reports it later."""
        connection = self._connection
        may_be_held = connection.vendor == "postgresql" and connection.autocommit
        if not (may_be_held and self.transaction.has_queue):
            return False
        if is_held := self.state.driver.follow_pipeline(self._end_pipeline):
            self.transaction.record_statement(Effect.WRITE)
        return is_held

    def _take_transaction(self) -> Transaction:
        ended, self.transaction = self.transaction, Transaction()
        if not self._connection.autocommit:
            track_writer(self.transaction)
        return ended

    def end_transaction(self, *, committed: bool) -> None:
        """Note a commit, which may have failed."""
        self._forget_transaction()
        self._take_transaction().apply(committed=committed)

    def discard_transaction(self) -> None:
        """Note a rollback."""
        transaction = self._take_transaction()
        # A load may have read a catalog with the transaction's changes.
        has_migrated = transaction.has_queue and ANY_TABLE in transaction.queue.tables
        # MySQL keeps the rows of MyISAM, and lets others read uncommitted ones.
        may_be_seen = self._has_left_transaction or self._connection.vendor == "mysql"
        self._forget_transaction()
        if has_migrated or may_be_seen:
            transaction.apply(committed=False)
        else:
            transaction.discard()

    def _forget_transaction(self) -> None:
        self._savepoints.clear()
        self._has_left_transaction = False
        if self._state is not None:
            self._state.end_transaction()


def _run_writes(writes: Iterable[BatchedWrite]) -> None:
    for write in writes:
        write()


def _find_address(connection: Any) -> tuple[str, ...] | None:
    found = connection.settings_dict
    if found.get("NAME") == ":memory:":
        return None
    service = found.get("OPTIONS", {}).get("service")
    parts = [*map(found.get, ("HOST", "PORT", "NAME", "USER")), service]
    return connection.vendor, *map(str, parts)


def get_tracker(connection: Any) -> Tracker:
    """Return the tracker of a connection, which is created at its first use."""
    tracker: Tracker | None = connection.__dict__.get(_STATE)
    if tracker is None:
        tracker = connection.__dict__[_STATE] = Tracker(connection)
        _wrap_methods()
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
            return _follow_fully(execute, cursor, sql, params, many, executor)
        tracker = get_tracker(connection)
        if connection.autocommit and not tracker.has_begun:
            return execute(cursor, sql, params, many, executor)
        transaction = tracker.transaction
        if transaction.snapshot is None:
            return _follow_fully(execute, cursor, sql, params, many, executor)
        track_writer(transaction)
        try:
            return execute(cursor, sql, params, many, executor)
        except BaseException:
            transaction.lose_writes()
            raise

    return follow_statement


def _follow_fully(  # noqa: PLR0917 - they are Django's
    execute: Method, cursor: Any, sql: Any, params: Any, many: Any, executor: Any
) -> Any:
    connection = cursor.db
    tracker = get_tracker(connection)
    text, statement = tracker.parse(sql, cursor.cursor)
    write = statement.write
    count = row_writes = None
    parameters = UNKNOWN
    if usage.is_on and text is sql:
        parameters = UNKNOWN if many else params
        if write is not None:
            runs = params if many else [params]
            row_writes = keep_writes(text, connection.vendor, runs)
    has_failed = True
    with tracker.transaction:
        query = tracker.begin_statement(text, statement, parameters)
        try:
            if query is not None and query.is_narrowed:
                run = partial(execute, cursor, sql, params, many, executor)
                result = run_query(cursor, query, run)
            else:
                result = execute(cursor, sql, params, many, executor)
            if write is not None and ";" not in text and not many:
                count = _count_rows(write, cursor.cursor)
            result = finish_write(cursor, result) if write else result
            has_failed = False
        except BaseException as error:
            tracker.transaction.record_failure(error)
            raise
        finally:
            tracker.end_statement(statement, count, row_writes, has_failed=has_failed)
    return result


def _count_rows(write: WrittenTables, cursor: Any) -> int | None:
    """Return how many rows a statement has changed, if its cursor can tell."""
    is_plain = write.verb in {"update", "delete"} and len(write.tables) == 1
    is_counted = is_plain and cursor.description is None and cursor.rowcount >= 0
    return cursor.rowcount if is_counted else None


def _wrap_callproc(callproc: Method) -> Method:
    def follow_procedure(cursor: Any, procname: Any, *args: Any, **kwargs: Any) -> Any:
        tracker = get_tracker(cursor.db)
        name = render_sql(procname, cursor.cursor)
        with tracker.follow(*tracker.parse(f"CALL {name}()", cursor.cursor)):
            return callproc(cursor, procname, *args, **kwargs)

    return follow_procedure


def _follow_method(
    name: str, cursor: Any, method: Method, *args: Any, **kwargs: Any
) -> Any:
    """Call a method of a driver's cursor that runs SQL without `execute`."""
    tracker = get_tracker(cursor.db)
    named = (kwargs[each] for each in ("statement", "sql", "query") if each in kwargs)
    sql = args[0] if args else next(named, "COPY")
    if name == "copy_from":
        sql = f'COPY "{args[1] if args[1:] else kwargs.get("table")}" FROM STDIN'
    elif name == "executescript":  # sqlite3 commits first.
        sql = f"COMMIT; {sql}"
    following = tracker.follow(*tracker.parse(sql, cursor.cursor))
    if name == "copy":  # It returns a context manager.
        return _enter_both(following, method(*args, **kwargs))
    if name == "stream":
        return _iterate_within(following, method(*args, **kwargs))
    with following:
        return method(*args, **kwargs)


@contextmanager
def _enter_both(outer: Any, inner: Any) -> Iterator[Any]:
    with outer, inner as value:
        yield value


def _iterate_within(block: Any, rows: Iterator[Any]) -> Iterator[Any]:
    with block:
        yield from rows


def _wrap_methods() -> None:
    """Wrap those that the backend's cursor classes define, now that it is loaded."""
    for owner in iter_subclasses(CursorWrapper):
        names = (name for name in _SQL_METHODS if callable(vars(owner).get(name)))
        unwrapped = [n for n in names if not hasattr(vars(owner)[n], "__wrapped__")]
        install_hooks(Hook(owner, n, partial(_wrap_method, n)) for n in unwrapped)


def _wrap_method(name: str, method: Method) -> Method:
    def follow_method(cursor: Any, *args: Any, **kwargs: Any) -> Any:
        return _follow_method(name, cursor, partial(method, cursor), *args, **kwargs)

    return follow_method


def _wrap_getattr(get_attribute: Method) -> Method:
    def get_followed(cursor: Any, name: str) -> Any:
        found = get_attribute(cursor, name)
        is_followed = name in _SQL_METHODS
        return partial(_follow_method, name, cursor, found) if is_followed else found

    return get_followed


def _wrap_commit(commit: Method) -> Method:
    def follow_commit(connection: Any) -> None:
        if connection.in_atomic_block:  # Django refuses.
            commit(connection)
            return
        tracker, committed = get_tracker(connection), False
        with tracker.transaction:
            _run_writes(tracker.transaction.prepare_commit())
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
        tracker.report_replica()  # A new connection comes here first.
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
