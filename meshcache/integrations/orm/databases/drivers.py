"""Asks the drivers' own connections, which the ORMs neither log nor count."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from typing import Any, Final, NamedTuple

from meshcache.integrations.orm.hooks import Hook, Method, install_hooks
from meshcache.interrupts import is_interrupt

_AFTER_SYNC: Final = "_meshcache_after_sync"
"""The attribute of psycopg's pipeline for what follows each of its commits."""
_IN_ERROR: Final = 3
"""libpq's status of a transaction in which a statement has failed."""


class QueryFailed(Exception):
    """One of our own queries has failed. The application's transaction is intact."""


class Driver(NamedTuple):
    """One connection of a driver.

    Attributes:
        dbapi: has the methods of PEP 249.
        native: the same object, or the connection of an async driver behind it.
        dialect: the database's name, as the ORMs spell it.
    """

    dbapi: Any
    native: Any
    dialect: str

    def ask(self, sql: str) -> list[dict[str, Any]]:
        """Return the rows of a query.

        Raises:
            QueryFailed: the database has refused it.
        """
        try:
            with self._keep_transaction(), closing(self.dbapi.cursor()) as cursor:
                return _fetch_rows(cursor, sql)
        except Exception as error:
            if is_interrupt(error):
                raise
            raise QueryFailed(str(error).partition("\n")[0]) from None

    @contextmanager
    def protect_write(self, table: str) -> Iterator[None]:
        """Keep the reads in the block from failing a write to the quoted *table*.

        Leave out the table if no write may follow, as SQLite then takes no lock.
        """
        # After a read, SQLite refuses a write instead of waiting for another writer.
        if self.dialect == "sqlite" and table:
            with suppress(QueryFailed):  # The write will report that.
                self.ask(f"DELETE FROM {table} WHERE 0")  # noqa: S608 - it is quoted
        with self._keep_transaction():
            yield

    @contextmanager
    def _keep_transaction(self) -> Iterator[None]:
        """Run queries whose failure would otherwise abort PostgreSQL's transaction."""
        is_open = self.is_in_transaction() or not getattr(
            self.dbapi, "autocommit", True
        )
        if self.dialect != "postgresql" or not is_open:
            yield
            return
        with closing(self.dbapi.cursor()) as cursor:
            cursor.execute("SAVEPOINT meshcache")
            try:
                yield
            except Exception:
                cursor.execute("ROLLBACK TO SAVEPOINT meshcache")
                cursor.execute("RELEASE SAVEPOINT meshcache")
                raise
            cursor.execute("RELEASE SAVEPOINT meshcache")

    def can_ask(self) -> bool:
        """Return False if a query would fail whatever it is, or disturb a pipeline."""
        return self._get_pipeline() is None and self._get_libpq_status() != _IN_ERROR

    def _get_libpq_status(self) -> int | None:
        with suppress(Exception):  # A closed connection may raise.
            return int(self.native.info.transaction_status)
        return None

    def _get_pipeline(self) -> Any:
        return getattr(self.native, "_pipeline", None)

    def is_in_transaction(self) -> bool | None:
        """Return whether a write would wait for a commit; None if it cannot tell."""
        native = self.native
        with suppress(Exception):
            if self.dialect == "sqlite":
                return bool(native.in_transaction)
            if hasattr(native, "is_in_transaction"):  # asyncpg
                return bool(native.is_in_transaction())
            if self.dialect == "postgresql":
                return bool(native.info.transaction_status)
            return not native.get_autocommit() or bool(native.server_status & 1)
        return None

    def is_standby(self) -> bool | None:
        """Return what PostgreSQL has said on connecting, which it does from 14 on."""
        native = self.native
        with suppress(Exception):
            if hasattr(native, "get_settings"):  # asyncpg
                status = native.get_settings().in_hot_standby
            else:
                status = native.info.parameter_status("in_hot_standby")
            return None if status is None else status == "on"
        return None

    def follow_pipeline(self, after_sync: Callable[[], None]) -> bool:
        """Return whether psycopg is in a pipeline, whose commit calls *after_sync*."""
        pipeline = self._get_pipeline()
        if not (hasattr(pipeline, "__exit__") and hasattr(pipeline, "_exit")):
            return False
        owner = type(pipeline)
        if not hasattr(owner, _AFTER_SYNC):  # `with` has already looked up `__exit__`.
            setattr(owner, _AFTER_SYNC, ())
            install_hooks(Hook(owner, name, _wrap_sync) for name in ("sync", "_exit"))
        vars(pipeline).setdefault(_AFTER_SYNC, {})[after_sync] = None
        return True


def _wrap_sync(sync: Method) -> Method:
    def follow_sync(pipeline: Any, *args: Any) -> Any:
        try:
            return sync(pipeline, *args)
        finally:
            for after_sync in vars(pipeline).pop(_AFTER_SYNC, ()):
                after_sync()

    return follow_sync


def _fetch_rows(cursor: Any, sql: str) -> list[dict[str, Any]]:
    cursor.execute(sql)
    names = [column[0] for column in cursor.description or ()]
    return [
        {**row} if isinstance(row, Mapping) else dict(zip(names, row, strict=True))
        for row in cursor.fetchall()
    ]
