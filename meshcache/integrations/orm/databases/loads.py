"""Gives a load all that can change the rows of its query, for both ORMs.

Our own queries run only in loads under `depends_on`, just before one of the
application's. So other programs send none, and neither does a writer.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final, final

from meshcache.codec.envelope import EVERY_TABLE
from meshcache.errors import MeshCacheError
from meshcache.integrations.orm.changes import (
    Transaction,
    may_wait_for_rows,
    record_tables,
)
from meshcache.integrations.orm.choices import choose_reads, name_patterns
from meshcache.integrations.orm.databases.connections import ConnectionState
from meshcache.integrations.orm.databases.dialects import CATALOG_QUERIES
from meshcache.integrations.orm.databases.replicas import (
    Position,
    ReplicaRead,
    ask_position,
)
from meshcache.integrations.orm.databases.servers import catalogs
from meshcache.integrations.orm.dependencies import Schema
from meshcache.integrations.orm.invalidations import BatchedWrite
from meshcache.integrations.orm.narrowing.plans import plan_query
from meshcache.integrations.orm.narrowing.queries import RowRead, Rows
from meshcache.integrations.orm.readers import (
    Snapshot,
    TableReader,
    find_reading_load,
    take_snapshot,
)
from meshcache.integrations.orm.sql.events import ANY_WRITE, name_call
from meshcache.integrations.orm.sql.keywords import is_built_in
from meshcache.integrations.orm.sql.reads import Reads
from meshcache.integrations.orm.sql.statements import Effect, Statement, parse_reads
from meshcache.integrations.orm.sql.tokens import MYSQL
from meshcache.integrations.orm.sql.trees import UNKNOWN
from meshcache.logs import Logger
from meshcache.operations.invalidations import invalidate_hashes
from meshcache.operations.loads.row_locks import report_row_locks
from meshcache.operations.readers import LAGGING_REPLICA
from meshcache.operations.steps import Steps
from meshcache.runtime.loading.chain import ActiveLoad
from meshcache.runtime.runtime import Runtime

MAX_LOAD_SOURCES: Final = 512
"""A load with more depends on every write, so that its tags fit into an entry."""

_NO_CATALOG: Final = "its database's catalog could not be read just then"
_log: Final = Logger("meshcache.integrations")


def list_known_sources(tables: Collection[str]) -> set[str]:
    """Return what can change *tables* in any database, for a read without a query."""
    reads = Reads(frozenset(tables))
    known = [reference() for reference in catalogs.valuerefs()]
    return {*tables}.union(*(each.find_sources(reads).names for each in known if each))


@final
@dataclass(slots=True)
class Query:
    """A statement that a load is about to run.

    Attributes:
        is_in_transaction: whether it is not committed by itself.
        keeps_snapshot: returns whether the transaction goes on seeing the rows of its
            first query.
        parameters: given only by a caller that will call `record_rows`.
    """

    text: str
    statement: Statement
    connection: ConnectionState
    transaction: Transaction
    is_in_transaction: bool
    keeps_snapshot: Callable[[], bool]
    parameters: object = UNKNOWN
    _names: set[str] = field(default_factory=set)
    _row_reads: list[RowRead] = field(default_factory=list)
    _load: ActiveLoad | None = None

    def record(self, schema: Schema) -> Iterator[BatchedWrite]:
        """Yield the writes that must precede it. Run each before you take the next."""
        dialect = self.connection.driver.dialect
        reads = parse_reads(self.text, dialect)
        if may_wait_for_rows(self.statement, dialect):
            report_row_locks()
        found = find_reading_load()
        runtime = None if found is None else found[1].attach()
        if found is not None and runtime is not None and found[1].by_rows:
            yield from self._add_patterns(reads, *found, runtime)
        yield from self._add_names(reads.tables)
        if found is not None and runtime is not None:
            yield from self._add_sources(reads, *found, runtime)
        transaction = self.transaction
        further = self._names - reads.tables
        if transaction.has_queue and not further.isdisjoint(transaction.queue.tables):
            transaction.record_statement(Effect.WRITE)  # A function may have written.
        confirmed = schema.confirm(reads.tables, self.statement)
        transaction.record_read({*confirmed, *further})

    def _find_snapshot(self) -> Snapshot | None:
        snapshot = self.transaction.snapshot
        return snapshot if snapshot is not None and self.keeps_snapshot() else None

    def _add_names(self, names: Collection[str]) -> Iterator[BatchedWrite]:
        if new := {*names} - self._names - {each.table for each in self._row_reads}:
            self._names |= new
            snapshot = self._find_snapshot()
            if (write := record_tables(new, snapshot, always_checks=True)) is not None:
                yield write

    def _add_sources(
        self, reads: Reads, load: ActiveLoad, reader: TableReader, runtime: Runtime
    ) -> Iterator[BatchedWrite]:
        if not reads.is_complete:
            _warn_of_unclear_read(f"a query of {reader.name}")
            yield from self._add_names([ANY_WRITE])
        is_trivial = not reads.tables and all(map(is_built_in, reads.calls))
        if is_trivial and reads.is_complete:
            return
        if self.connection.driver.dialect not in CATALOG_QUERIES:
            return
        yield from self._renew_catalog(load, reader, runtime)
        catalog = self.connection.database.catalog
        sources = catalog.find_sources(reads)
        for name in sources.unclear:
            _warn_of_unclear_read(name)
        names = sources.names
        if len(load.tables | names) > MAX_LOAD_SOURCES:
            names = catalog.list_all_sources()
        yield from self._add_names(names)
        self.connection.warn_of_unclear_calls({*map(name_call, reads.calls)})
        if not load.private and self.connection.is_replica():
            yield from self._check_replica(load, reader, runtime)

    def _prepare_own_query(self) -> None:
        """Note that our query may be the one that begins the snapshot."""
        if self.connection.driver.dialect in MYSQL:  # Only a read of a table does.
            return
        if self.is_in_transaction and self.transaction.snapshot is None:
            self.transaction.snapshot = take_snapshot()

    # --- rows --------------------------------------------------------------------

    def _add_patterns(
        self, reads: Reads, load: ActiveLoad, reader: TableReader, runtime: Runtime
    ) -> Iterator[BatchedWrite]:
        dialect = self.connection.driver.dialect
        is_plain = self.statement.effect is Effect.READ and reads.is_complete
        if not is_plain or self.parameters is UNKNOWN or dialect not in CATALOG_QUERIES:
            return
        if load.private or reads.tables <= load.tables:
            return
        yield from self._renew_catalog(load, reader, runtime)
        database = self.connection.database
        plan = database.layouts and plan_query(self.text, dialect, database.layouts)
        if not plan or plan.tables != reads.tables:
            return
        # A view or a function in the query may read any row of a table.
        others = reads._replace(tables=frozenset(plan.whole))
        whole = plan.whole | database.catalog.find_sources(others).names | load.tables
        self._row_reads = choose_reads(plan, self.parameters, whole, reader)
        if self._row_reads:
            self._load = load
            patterns = name_patterns(self._row_reads)
            steps = reader.record_patterns(load, patterns, self._find_snapshot())
            if steps is not None:
                yield BatchedWrite(runtime, steps)

    @property
    def is_narrowed(self) -> bool:
        """Whether `record_rows` must follow it, even if it fails."""
        return bool(self._row_reads)

    @property
    def needs_rows(self) -> bool:
        """Whether `record_rows` should get the rows of its result."""
        is_wanted = any(each.needs_rows for each in self._row_reads)
        return is_wanted and self.connection.driver.can_ask()

    def record_rows(self, rows: Rows) -> None:
        """Give the load the tags of its rows. It has run, and returned these."""
        if self._load is not None:
            for read in self._row_reads:
                self._load.inherit(read.list_tags(rows))

    # --- the catalog -------------------------------------------------------------

    def _renew_catalog(
        self, load: ActiveLoad, reader: TableReader, runtime: Runtime
    ) -> Iterator[BatchedWrite]:
        driver = self.connection.driver
        database = self.connection.database
        current = self.transaction.snapshot
        is_outdated = database.is_outdated(runtime, current and current.serial)
        lacks_layouts = reader.by_rows and database.layouts is None
        if not (is_outdated or lacks_layouts or database.has_expired()):
            return
        # After a read, SQLite refuses a write instead of waiting for another writer.
        is_early = driver.dialect == "sqlite" and self.statement.write is not None
        if is_early or not driver.can_ask():
            if is_outdated:
                load.keep_private(_NO_CATALOG)
            return
        snapshot = self._find_snapshot()
        version = runtime.store.shared.tag_version
        if snapshot is not None:
            version = snapshot.nodes.get(reader.source, (None, 0))[1]
        self._prepare_own_query()
        serial = snapshot and snapshot.serial
        has_changed = database.read_catalog(driver, runtime, version, serial)
        if has_changed and not is_outdated:
            yield BatchedWrite(runtime, _invalidate_all(reader, runtime))

    # --- replicas ----------------------------------------------------------------

    def _check_replica(
        self, load: ActiveLoad, reader: TableReader, runtime: Runtime
    ) -> Iterator[BatchedWrite]:
        read = ReplicaRead.of(reader, self._names, name_patterns(self._row_reads))
        if not read.is_recorded(reader, runtime):
            yield BatchedWrite(runtime, read.record(reader, load, runtime))
        if read.is_current(self._find_position(), load, runtime):
            return
        connection = self.connection
        if connection.driver.can_ask():
            snapshot = self._find_snapshot()
            self._prepare_own_query()
            position = ask_position(connection.driver)
            connection.position = connection.database.position = position
            if snapshot is None and read.is_current(position, load, runtime):
                return
        load.keep_private(LAGGING_REPLICA)

    def _find_position(self) -> Position:
        """Return a position that the rows of this query have reached.

        Several replicas can share an address, so another connection's position counts
        only for a snapshot, whose own is not known.
        """
        connection = self.connection
        if (snapshot := self._find_snapshot()) is None:
            return connection.position
        known = connection.position, connection.database.position
        earlier = (each for each in known if each.serial < snapshot.serial)
        return next((each for each in earlier if each.serial), Position())


def _invalidate_all(reader: TableReader, runtime: Runtime) -> Steps[None]:
    with suppress(MeshCacheError):  # The engine keeps trying.
        yield from invalidate_hashes(reader.source.sender, runtime, [EVERY_TABLE])


def _warn_of_unclear_read(name: str) -> None:
    _log.warn_once(
        "cannot tell which tables %s reads, so each write invalidates the results that "
        "use it; query it in meshcache.untracked() and list its models in depends_on, "
        "or in MySQL let the role see its text",
        name,
    )
