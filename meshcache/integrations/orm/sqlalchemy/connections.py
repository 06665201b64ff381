"""Follows the statements and transactions of SQLAlchemy's connections; see `changes`.

Transactions are followed on the connection, not the session: a session that is bound to
a connection can commit long before the database does.
"""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast
from weakref import WeakKeyDictionary, WeakSet

from sqlalchemy import Connection, util
from sqlalchemy.engine.cursor import (
    BufferedRowCursorFetchStrategy,
    CursorFetchStrategy,
    FullyBufferedCursorFetchStrategy,
)

from meshcache.integrations.orm.changes import (
    Transaction,
    is_ignored,
    list_preparations,
    record_tables,
)
from meshcache.integrations.orm.databases.connections import (
    ConnectionState,
    prepare_boundaries,
)
from meshcache.integrations.orm.databases.drivers import Driver
from meshcache.integrations.orm.databases.loads import Query, list_known_sources
from meshcache.integrations.orm.hooks import Hook, Method
from meshcache.integrations.orm.invalidations import BatchedWrite
from meshcache.integrations.orm.narrowing.patterns import usage
from meshcache.integrations.orm.narrowing.writes import RowWrite, keep_writes
from meshcache.integrations.orm.readers import (
    UNKNOWN_SNAPSHOT,
    Snapshot,
    find_reading_load,
    has_unprepared_records,
    take_snapshot,
)
from meshcache.integrations.orm.sql.edits import MAX_ROWS
from meshcache.integrations.orm.sql.statements import (
    PLAIN_READ,
    Boundary,
    Effect,
    Statement,
    WrittenTables,
    is_in_wal_mode,
    parse_read,
    parse_statement,
    render_sql,
)
from meshcache.integrations.orm.sqlalchemy.binds import find_address
from meshcache.integrations.orm.sqlalchemy.schema import get_schema
from meshcache.operations.commits import track_writer
from meshcache.runtime.loading.chain import get_load

STATE: Final = "_meshcache"
"""The attribute for a connection's `Transaction`, and for a session's state."""
_HAS_STREAMED: Final = "_meshcache_has_streamed"
_ROW_REPORT: Final = "_meshcache_rows"
"""The attribute for the running statement, if its rows are reported."""

_ENDINGS: Final = "commit", "commit_twophase", "rollback", "rollback_twophase"
_CANCEL_GRACE: Final = 2.0
"""Seconds for which a cancelled commit still waits for the database's answer."""

session_checks: Final[list[Callable[[Transaction, Collection[str]], None]]] = []
"""Each records the objects of sessions that a load's query of some tables may get."""

_ending: Final[WeakKeyDictionary[Any, Transaction]] = WeakKeyDictionary()
"""Transactions by the connection object that the dialect is about to end."""
_wrapped_dialects: Final[WeakSet[Any]] = WeakSet()
_tasks: Final[set[asyncio.Task[None]]] = set()
"""The invalidations in progress, since an event loop holds its tasks only weakly."""

_await: Final = getattr(util, "await_", None) or util.await_only  # Renamed in 2.1.


def open_transaction(connection: Connection) -> Transaction:
    """Return the state of the connection's transaction."""
    transaction: Transaction | None = connection.__dict__.get(STATE)
    if transaction is None:
        transaction = connection.__dict__[STATE] = Transaction()
        if connection.in_transaction() and not is_autocommit(connection):
            transaction.assume_writes()
    return transaction


def report_rows(connection: Connection, statement: object) -> None:
    """Name the statement for whose rows the caller adds the calls; None for none."""
    connection.__dict__[_ROW_REPORT] = statement


def _has_rows(connection: Connection, context: Any, write: WrittenTables) -> bool:
    """Return whether all rows of a write are reported.

    Those of a listener's statement are not, nor those that a `WITH` clause changes.
    """
    reported = connection.__dict__.get(_ROW_REPORT)
    is_same = reported is not None and reported is context.invoked_statement
    return is_same and len(write.tables) == 1 and write.verb != "with"


def _get_isolation(connection: Connection) -> Any:
    default = getattr(connection.dialect, "_on_connect_isolation_level", None)
    return connection.get_execution_options().get("isolation_level", default)


def is_autocommit(connection: Connection) -> bool:
    """Return whether the database commits each statement."""
    if str(_get_isolation(connection)).upper() != "AUTOCOMMIT":
        return False
    is_connected = not (connection.closed or connection.invalidated)
    return not (is_connected and _get_state(connection).has_begun)


def _get_state(connection: Connection) -> ConnectionState:
    """Return the state of the driver's connection, which stays with it in the pool."""
    pooled = connection.connection
    info = _get_info(pooled)
    state: ConnectionState | None = info.get(STATE)
    if state is None:
        name = connection.dialect.name
        driver = Driver(pooled.dbapi_connection, pooled.driver_connection, name)
        address = find_address(connection.engine)
        state = info[STATE] = ConnectionState(driver, address)
    return state


def may_be_streaming(connection: Connection) -> bool:
    """Return whether another query could discard the rest of a result, as in MySQL."""
    has_streamed = _HAS_STREAMED in connection.__dict__
    return has_streamed and connection.dialect.name != "postgresql"


def get_driver(connection: Connection) -> Driver:
    """Return the driver's connection."""
    return _get_state(connection).driver


def _get_info(pooled: Any) -> dict[Any, Any]:
    """Return the `info` of a pool's connection. A dialect's first queries have none."""
    with suppress(NotImplementedError):
        return cast("dict[Any, Any]", pooled.info)
    return {}


def is_in_greenlet() -> bool:
    """Return whether this is an async session's or connection's code."""
    greenlet = sys.modules.get("greenlet")
    current = greenlet and greenlet.getcurrent()
    is_marked = hasattr(current, "__sqlalchemy_greenlet_provider__")
    return is_marked or type(current).__name__ == "_AsyncIoGreenlet"


def record_load(
    tables: Collection[str], snapshot: Snapshot | None, *, always_checks: bool = False
) -> None:
    """Do `record_tables` for a session's objects, without blocking an event loop."""
    names = list_known_sources(tables) if find_reading_load() else tables
    write = record_tables(names, snapshot, always_checks=always_checks)
    if write is not None:
        run_write(write)


def run_write(write: BatchedWrite) -> None:
    """Run *write* without blocking an event loop."""
    if is_in_greenlet():
        _await(write.arun())
    else:
        write()


# --- statements ----------------------------------------------------------------------


def _wrap_execute(execute: Method) -> Method:
    def follow_statement(
        connection: Connection, dialect: Any, context: Any, *args: Any
    ) -> Any:
        sql = context.statement
        if not isinstance(sql, str):
            sql = _render(sql, context.cursor)
        statement = parse_statement(sql, dialect.name)
        transaction = open_transaction(connection)
        run = partial(execute, connection, dialect, context, *args)
        if getattr(context, "_is_server_side", False):
            connection.__dict__[_HAS_STREAMED] = True
        if statement is PLAIN_READ and get_load() is None:
            track_writer(transaction)
            if transaction.snapshot is None:
                _prepare_snapshot(connection, transaction)
                transaction.snapshot = take_snapshot()
        else:
            sql, statement = _get_state(connection).resolve(sql, statement)
            is_single, query = _begin_statement(connection, context, sql, statement)
            if query is not None and query.is_narrowed:
                run = partial(_run_query, run, query)
            write = statement.write or statement.calls
            if is_single and write and not is_ignored(write, transaction):
                run = partial(_commit_statement, run, write, connection, context)
            if statement.boundaries:
                return _cross_boundaries(run, statement, connection)
        try:
            return run()
        except BaseException:
            transaction.lose_writes()
            raise

    return follow_statement


def _run_query(run: Callable[[], Any], query: Query) -> Any:
    """Run a query that `is_narrowed`, and record its rows."""
    rows = None
    try:
        result = run()
        if query.needs_rows and type(result.cursor_strategy) is CursorFetchStrategy:
            first = _fetch_first_rows(result)
            rows = first if len(first) <= MAX_ROWS else None
        return result
    finally:
        query.record_rows(rows)


def _fetch_first_rows(result: Any) -> Any:
    """Return up to one more than `MAX_ROWS`, which *result* will still give."""
    try:
        rows = result.cursor.fetchmany(MAX_ROWS + 1)
    except BaseException as error:
        result.cursor_strategy.handle_exception(result, result.cursor, error)
        raise
    result.cursor_strategy = BufferedRowCursorFetchStrategy(
        result.cursor, {}, initial_buffer=deque(rows)
    )
    return rows


def _keep_writes(context: Any) -> list[RowWrite] | None:
    if not usage.is_on or not isinstance(context.statement, str):
        return None
    return keep_writes(context.statement, context.dialect.name, context.parameters)


def _commit_statement(
    run: Callable[[], Any], write: WrittenTables, connection: Connection, context: Any
) -> Any:
    """Run a write that commits by itself, and then invalidate even if it failed."""
    single = Transaction()
    driver = _get_state(connection).driver
    end = partial(finish, single, lambda: None, commits=True)
    with single:
        for each in single.prepare_statement(write, get_schema()):
            run_write(each)
        single.record_write(write, get_schema(), row_writes=_keep_writes(context))
        try:
            result = run()
            if driver.dialect == "sqlite":
                _finish_write(result)
        except BaseException as error:
            single.record_failure(error)
            raise
        finally:
            if not driver.follow_pipeline(end):
                end()
    return result


def _finish_write(result: Any) -> None:
    """Fetch the rows that a write returns, since SQLite commits only at the last."""
    if type(result.cursor_strategy) is CursorFetchStrategy:
        try:
            result.cursor_strategy = FullyBufferedCursorFetchStrategy(result.cursor)
        except BaseException as error:  # noqa: BLE001 - SQLAlchemy raises its own
            result.cursor_strategy.handle_exception(result, result.cursor, error)


def _render(sql: Any, cursor: Any) -> str:
    """Return the text of a composed query. The driver reports one that has none."""
    with suppress(Exception):  # The cursor of an async driver is in an adapter.
        return render_sql(sql, getattr(cursor, "_cursor", cursor))
    return ""


def _begin_statement(
    connection: Connection, context: Any, sql: str, statement: Statement
) -> tuple[bool, Query | None]:
    """Note a statement that is about to run.

    Return whether it commits by itself, and what it is to the running load.
    """
    transaction = open_transaction(connection)
    effect = statement.effect
    write = statement.write or statement.calls
    is_single = is_autocommit(connection) and Boundary.BEGIN not in statement.boundaries
    transaction.record_statement(Effect.READ if is_single else effect)
    if statement.boundaries:
        for each in prepare_boundaries(statement.boundaries, transaction):
            run_write(each)
    if effect is Effect.CONTROL or effect is Effect.ROLLBACK:
        return is_single, None
    query = None
    if get_load() is not None:
        keeps = partial(_keeps_snapshot, connection, transaction)
        state = _get_state(connection)
        query = Query(sql, statement, state, transaction, not is_single, keeps)
        if sql is context.statement and len(context.parameters) == 1:
            query.parameters = context.parameters[0]
        for each in query.record(get_schema()):
            run_write(each)
        for check in session_checks:
            check(transaction, parse_read(sql, connection.dialect.name))
    if transaction.snapshot is None:
        _prepare_snapshot(connection, transaction)
        transaction.note_query(effect, connection.dialect.name)
    if write is not None and not is_single and not is_ignored(write, transaction):
        has_rows = _has_rows(connection, context, write)
        transaction.record_write(
            write, get_schema(), has_rows=has_rows, row_writes=_keep_writes(context)
        )
    return is_single, query


def _cross_boundaries(
    run: Callable[[], Any], statement: Statement, connection: Connection
) -> Any:
    """Run a statement that may begin or end a transaction."""
    has_failed = True
    transaction = open_transaction(connection)
    with transaction:
        try:
            result = run()
            has_failed = False
        except BaseException as error:
            transaction.record_failure(error)
            raise
        finally:
            if not connection.invalidated:  # Its rollback invalidates then.
                _follow_boundaries(connection, statement, has_failed=has_failed)
    return result


def _follow_boundaries(
    connection: Connection, statement: Statement, *, has_failed: bool
) -> None:
    """End the transaction if a statement has. Its sessions keep the same object."""
    transaction = open_transaction(connection)
    end = _get_state(connection).follow_boundaries(statement.boundaries)
    if end is None:
        return
    finish(transaction, lambda: None, commits=end is Boundary.COMMIT and not has_failed)
    transaction.snapshot = None
    if statement.boundaries[-1] is not end and not is_autocommit(connection):
        transaction.snapshot = UNKNOWN_SNAPSHOT  # The text has gone on in another.
        transaction.record_statement(statement.effect)
        if (write := statement.write or statement.calls) is not None:
            transaction.record_write(write, get_schema())


def _prepare_snapshot(connection: Connection, transaction: Transaction) -> None:
    if has_unprepared_records() and _keeps_snapshot(
        connection, transaction, may_ask=False
    ):
        for write in list_preparations():
            run_write(write)


def _keeps_snapshot(
    connection: Connection, transaction: Transaction, *, may_ask: bool = True
) -> bool:
    """Return whether the transaction goes on seeing the rows of its first query."""
    dialect = connection.dialect
    if is_autocommit(connection):
        return False
    if dialect.name == "sqlite":  # A writer has the newest rows.
        pooled = connection.connection
        is_open = getattr(pooled.driver_connection, "in_transaction", True)
        return is_open and not transaction.has_writes and is_in_wal_mode(pooled)
    # The dialect has no default until its own first queries have run.
    default = getattr(dialect, "default_isolation_level", None)
    chosen = _get_isolation(connection)
    if str(chosen).upper() == "AUTOCOMMIT":  # A statement has begun the transaction.
        chosen = None
    return _get_state(connection).keeps_snapshot(chosen, default, may_ask=may_ask)


# --- transactions --------------------------------------------------------------------


def _wrap_begin(begin: Method) -> Method:
    def follow_begin(connection: Connection, *args: Any, **kwargs: Any) -> Any:
        transaction = connection.__dict__[STATE] = Transaction()
        track_writer(transaction)
        return begin(connection, *args, **kwargs)

    return follow_begin


def _wrap_end(end: Method) -> Method:
    def follow_end(connection: Connection, *two_phase: Any, **kwargs: Any) -> Any:
        transaction = connection.__dict__.pop(STATE, None)
        pooled = connection._dbapi_connection  # noqa: SLF001 - this does not reconnect
        is_valid = pooled is not None and pooled.is_valid
        if is_valid and (state := _get_info(pooled).get(STATE)) is not None:
            state.end_transaction()
        if transaction is not None and transaction.has_queue:
            _prepare_end(connection, transaction, is_two_phase=bool(two_phase))
        elif transaction is not None and transaction.may_block_others():
            transaction.apply(committed=False)
        return end(connection, *two_phase, **kwargs)

    return follow_end


def _prepare_end(
    connection: Connection, transaction: Transaction, *, is_two_phase: bool
) -> None:
    """Hook the dialect's commit and rollback, which follow the application's events."""
    dialect = connection.dialect
    if connection.invalidated or connection.closed:  # The dialect will not be called.
        finish(transaction, lambda: None, commits=False)
        return
    _ending[connection if is_two_phase else connection.connection] = transaction
    if dialect not in _wrapped_dialects:
        for name in _ENDINGS:
            _wrap_dialect(dialect, f"do_{name}")
        _wrapped_dialects.add(dialect)


def _wrap_dialect(dialect: Any, name: str) -> None:
    original = getattr(dialect, name)

    def end_transaction(connection: Any, *args: Any, **kwargs: Any) -> None:
        end = partial(original, connection, *args, **kwargs)
        if connection in _ending:
            finish(_ending.pop(connection), end, commits="commit" in name)
        else:
            end()

    setattr(dialect, name, end_transaction)


def finish(transaction: Transaction, end: Callable[[], None], *, commits: bool) -> None:
    """Call *end*, and then invalidate even if it failed, as its outcome is unknown.

    A rollback invalidates too, since the driver may be in autocommit mode.
    """
    is_async = is_in_greenlet()
    if is_async and transaction.has_work():
        _await(_afinish(transaction, end, commits=commits))
        return
    committed = False
    with transaction:
        for write in transaction.prepare_commit() if commits else ():
            run_write(write)
        try:
            end()
            committed = commits
        except BaseException as error:
            transaction.record_failure(error)
            raise
        finally:
            if is_async and transaction.has_work():  # A load has just read its table.
                _await(_afinish(transaction, lambda: None, commits=committed))
            else:
                transaction.apply(committed=committed)


async def _afinish(
    transaction: Transaction, end: Callable[[], None], *, commits: bool
) -> None:
    """Do `finish` in a task that outlives a cancelled caller.

    The database may complete a commit that the driver has abandoned. An invalidation
    at the moment of the cancellation could precede that, and a load in between would
    store the old row. So a cancelled caller waits for the database's answer, which
    keeps SQLAlchemy from closing the connection. It does not wait for the cache.
    """
    loop = asyncio.get_running_loop()
    answered = loop.create_future()

    async def end_and_invalidate() -> None:
        committed = False
        with transaction:
            try:
                for write in transaction.prepare_commit() if commits else ():
                    await write.arun()
                await util.greenlet_spawn(end)
                committed = commits
            except BaseException as error:
                transaction.record_failure(error)
                raise
            finally:
                answered.set_result(None)
                await transaction.aapply(committed=committed)

    task = loop.create_task(end_and_invalidate())
    _tasks.add(task)
    task.add_done_callback(_tasks.discard)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        until = loop.time() + _CANCEL_GRACE
        while not (answered.done() or task.done()) and loop.time() < until:
            with suppress(asyncio.CancelledError):  # anyio cancels at every await.
                await asyncio.wait([answered], timeout=until - loop.time())
        if not answered.done():
            task.cancel()
            await asyncio.wait([answered], timeout=_CANCEL_GRACE)
        raise


HOOKS: Final = (
    Hook(Connection, "_exec_single_context", _wrap_execute),
    Hook(Connection, "_exec_insertmany_context", _wrap_execute),
    Hook(Connection, "_begin_impl", _wrap_begin),
    Hook(Connection, "_begin_twophase_impl", _wrap_begin),
    *(Hook(Connection, f"_{name}_impl", _wrap_end) for name in _ENDINGS),
)
