"""What the statements on one connection of a driver have set up, for both ORMs."""

from __future__ import annotations

import re
from collections.abc import Collection, Hashable
from typing import Final, TypeVar, final

from meshcache.integrations.orm.changes import Transaction
from meshcache.integrations.orm.databases.dialects import ISOLATION_QUERIES
from meshcache.integrations.orm.databases.drivers import Driver, QueryFailed
from meshcache.integrations.orm.databases.replicas import Position
from meshcache.integrations.orm.databases.servers import Database, find_database
from meshcache.integrations.orm.invalidations import BatchedWrite
from meshcache.integrations.orm.readers import (
    UNKNOWN_SNAPSHOT,
    find_reading_load,
    take_snapshot,
)
from meshcache.integrations.orm.sql.statements import (
    Boundary,
    Effect,
    Statement,
    keeps_snapshot,
    parse_statement,
)
from meshcache.integrations.orm.tables import records
from meshcache.logs import Logger

T = TypeVar("T")

MAX_NAMES: Final = 256
"""The prepared statements, and the temporary tables, that a connection remembers."""

_PREPARE: Final = re.compile(
    r"""\s*prepare\s+["`]?(?P<name>\w+)["`]?\s*"""
    r"(?:(?:\(.*?\))?\s*as\b(?P<sql>.*)|from\s*'(?P<text>[^'\\]*)'[\s;]*$|from\b)",
    re.IGNORECASE | re.DOTALL,
)
_EXECUTE: Final = re.compile(r"""\s*execute\s+["`]?(\w+)[^;]*[\s;]*$""", re.IGNORECASE)
_ENDS: Final = Boundary.COMMIT, Boundary.ROLLBACK

_log: Final = Logger("meshcache.integrations")


def _remember(known: dict[str, T], name: str, value: T) -> None:
    if len(known) >= MAX_NAMES:
        del known[next(iter(known))]
    known[name] = value


@final
class ConnectionState:
    """One connection of a driver. Confined to its user.

    Args:
        driver: the connection.
        address: equal for the connections to one database as one role; None if no
            other connection can reach it.

    Attributes:
        position: the last one that it has found, if it leads to a replica.
    """

    __slots__ = (
        "_has_begun",
        "_has_set_snapshot",
        "_isolation",
        "_prepared",
        "_temporary",
        "database",
        "driver",
        "position",
    )

    def __init__(self, driver: Driver, address: Hashable) -> None:
        self.driver: Final = driver
        self.database: Final = Database() if address is None else find_database(address)
        self.position = Position()
        self._has_begun = False
        self._has_set_snapshot = False
        self._isolation = ""
        self._prepared: dict[str, str] = {}
        self._temporary: dict[str, None] = {}

    def is_replica(self) -> bool:
        """Return whether its server gets its rows from another."""
        is_standby = self.driver.is_standby()
        return self.database.catalog.is_replica if is_standby is None else is_standby

    # --- statements --------------------------------------------------------------

    def resolve(self, text: str, statement: Statement) -> tuple[str, Statement]:
        """Note a statement that is about to run; return what it stands for here."""
        self._has_set_snapshot |= statement.sets_snapshot
        for table in statement.temporary:
            _remember(self._temporary, table, None)
        if statement.effect is Effect.UNKNOWN and (prepare := _PREPARE.match(text)):
            sql = prepare["sql"] or prepare["text"] or ""
            _remember(self._prepared, prepare["name"].lower(), sql)
        if (write := statement.write) is None:
            return text, self._resolve_calls(statement)
        if write.verb == "drop" and self._are_temporary(write.tables):
            return text, statement._replace(effect=Effect.UNKNOWN, write=None)
        if not write.is_complete:
            execute = _EXECUTE.match(text)
            if execute and (sql := self._prepared.get(execute[1].lower(), "")):
                prepared = parse_statement(sql, self.driver.dialect)
                return sql, self._resolve_calls(prepared)
            if records and write.verb != "truncate":
                _warn_of_unclear_write(f"one of your {write.verb.upper()} statements")
        return text, statement

    def _are_temporary(self, names: frozenset[str]) -> bool:
        tables = names - {"table", "if", "exists", "cascade"}
        return bool(tables) and tables <= self._temporary.keys()

    def _resolve_calls(self, statement: Statement) -> Statement:
        """Return it as a write, if a load's catalog says that its functions write."""
        calls = statement.calls
        if calls is None:
            return statement
        for source in [*records.values()]:
            record = source.get_near_copy()
            if record is not None and not calls.events.isdisjoint(record.by_table):
                self.warn_of_unclear_calls(calls.events)
                return statement._replace(effect=Effect.WRITE, write=calls, calls=None)
        return statement

    def warn_of_unclear_calls(self, calls: Collection[str]) -> None:
        """Name each of *calls* that may write any table."""
        for call in self.database.catalog.unclear_writes.intersection(calls):
            _warn_of_unclear_write(call)

    # --- transactions that the ORM does not know of --------------------------------

    @property
    def has_begun(self) -> bool:
        """Whether a statement has begun a transaction, which is still open."""
        if self._has_begun:
            self._has_begun = self.driver.is_in_transaction() is not False
        return self._has_begun

    def follow_boundaries(self, boundaries: tuple[Boundary, ...]) -> Boundary | None:
        """Note a statement that has run; return how it has ended a transaction."""
        was_open = self._has_begun
        ends = [each for each in boundaries if each in _ENDS]
        for boundary in boundaries:
            if boundary is Boundary.BEGIN or boundary in _ENDS:
                self._has_begun = boundary is Boundary.BEGIN
        if (is_open := self.driver.is_in_transaction()) is not None:
            self._has_begun = is_open
        if ends:
            return Boundary.ROLLBACK if Boundary.ROLLBACK in ends else Boundary.COMMIT
        return Boundary.COMMIT if was_open and not self._has_begun else None

    def end_transaction(self) -> None:
        """Note a commit or a rollback by the ORM, unless the driver can tell."""
        if self._has_begun:
            self._has_begun = self.driver.is_in_transaction() is not None

    # --- isolation ---------------------------------------------------------------

    def keeps_snapshot(self, chosen: object, assumed: object, *, may_ask: bool) -> bool:
        """Return whether a transaction goes on seeing the rows of its first query.

        Args:
            chosen: the level that the ORM sets; None if it leaves that to the server.
            assumed: the level that counts until a load has asked the server.
            may_ask: False before the first query, as ours would begin the snapshot.
        """
        if self._has_set_snapshot or chosen is not None:
            return self._has_set_snapshot or keeps_snapshot(chosen)
        if may_ask and not self._isolation and self._may_ask_isolation():
            try:
                rows = self.driver.ask(ISOLATION_QUERIES[self.driver.dialect])
            except QueryFailed:
                return True
            self._isolation = str([[*row.values()] for row in rows])
        return keeps_snapshot(self._isolation or assumed)

    def _may_ask_isolation(self) -> bool:
        found = find_reading_load()
        is_wanted = found is not None and found[1].attach() is not None
        is_known = self.driver.dialect in ISOLATION_QUERIES
        return is_wanted and is_known and self.driver.can_ask()


def prepare_boundaries(
    boundaries: tuple[Boundary, ...], transaction: Transaction
) -> list[BatchedWrite]:
    """Note a statement that is about to run; return the writes that must precede it."""
    if Boundary.IMPORT in boundaries:
        transaction.snapshot = UNKNOWN_SNAPSHOT
    elif Boundary.SNAPSHOT in boundaries:
        transaction.snapshot = take_snapshot()
    return transaction.prepare_commit() if Boundary.COMMIT in boundaries else []


def _warn_of_unclear_write(name: str) -> None:
    _log.warn_once(
        "cannot tell which tables %s writes, so it invalidates all results of "
        "depends_on; name the tables in its SQL, or declare a function that only reads "
        "as STABLE or READS SQL DATA",
        name,
    )
