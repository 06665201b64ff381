"""Keeps a load from being stored if its replica may lack a write to its tables.

A commit leaves a mark on the tags of its tables, and the mark's version is a time. A
replica says up to which time it has the commits. If no table of the load has a later
mark, the replica has its rows. Otherwise the result only goes to its own caller, so
nobody gets a row from the cache that is older than the primary's.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from math import inf
from typing import Final, NamedTuple

from meshcache.clock import time_ns, version_at
from meshcache.codec.envelope import EVERY_TABLE
from meshcache.errors import MeshCacheError
from meshcache.integrations.orm.databases.dialects import (
    MYSQL_POSITION,
    POSTGRESQL_POSITION,
)
from meshcache.integrations.orm.databases.drivers import Driver, QueryFailed
from meshcache.integrations.orm.readers import TableReader
from meshcache.integrations.orm.tables import ANY_FUNCTION, Reading, Use
from meshcache.operations.invalidations import invalidate_hashes
from meshcache.operations.readers import LAGGING_REPLICA
from meshcache.operations.steps import Steps
from meshcache.runtime.loading.chain import ActiveLoad, draw_serial
from meshcache.runtime.runtime import Runtime

MAX_SKEW: Final = 1.0
"""Seconds by which the clocks of the hosts and the database servers may differ."""
MAX_TRANSIT: Final = 5.0
"""Seconds for a commit to reach a replica that has applied all that it has received."""
MAX_SILENT_LAG: Final = 60.0
"""The lag of a replica that does not say, and PostgreSQL's `wal_receiver_timeout`."""
_MARK_DELAY: Final = 2.0
"""Seconds after a commit in which a mark is taken for that commit's."""


class Position(NamedTuple):
    """How far a replica had got, in the versions of marks.

    Attributes:
        commits: it has each commit whose mark is older.
        all_writes: it has all writes before this, if it has not lost its primary.
        serial: orders it among the snapshots.
    """

    commits: int = 0
    all_writes: int = 0
    serial: int = 0


def ask_position(driver: Driver) -> Position:
    """Return the replica's position now."""
    now = time_ns()
    try:
        ask = _ask_postgresql if driver.dialect == "postgresql" else _ask_mysql
        lags = ask(driver)
    except QueryFailed:
        lags = MAX_SILENT_LAG, MAX_SILENT_LAG
    versions = (version_at(int(max(now - lag * 1e9, 0))) for lag in lags)
    return Position(next(versions), next(versions), draw_serial())


def _ask_postgresql(driver: Driver) -> tuple[float, float]:
    (row,) = driver.ask(POSTGRESQL_POSITION)
    if not row["is_replica"]:  # It has been promoted.
        return -MAX_SKEW, -MAX_SKEW
    age = inf if row["age"] is None else max(float(row["age"]), 0)
    lag = age + MAX_SKEW
    if not row["is_idle"]:
        return lag, lag
    # A mark that is much later than the last commit here belongs to a statement that
    # has changed nothing, or to a commit that the network holds up.
    idle_lag = min(max(age - _MARK_DELAY, MAX_TRANSIT), MAX_SILENT_LAG)
    return min(lag, idle_lag), min(lag, MAX_TRANSIT)


def _ask_mysql(driver: Driver) -> tuple[float, float]:
    seconds = [
        row.get("Seconds_Behind_Source", row.get("Seconds_Behind_Master"))
        for row in driver.ask(MYSQL_POSITION)
    ]
    lags = (inf if each is None else float(each) + MAX_TRANSIT for each in seconds)
    lag = max(lags, default=MAX_SILENT_LAG)
    return lag, lag


class ReplicaRead(NamedTuple):
    """The tables that a load reads from a replica.

    Attributes:
        witnesses: have the tags that each write to those tables marks.
        starts: have the tags that were marked when the witnesses entered the record,
            since the writes before that have left no marks.
    """

    witnesses: list[Reading]
    starts: list[Reading]

    @classmethod
    def of(
        cls, reader: TableReader, tables: Collection[str], patterns: Collection[Reading]
    ) -> ReplicaRead:
        """Return the read of *tables*, and of the *patterns* of others."""
        witnesses = [*map(reader.find_witness, tables)]
        starts = [
            Reading(f"{each.table} (replica, {each.use})", "", Use.SNAPSHOT)
            for each in witnesses
        ]
        # A writer that has not found a pattern may mark the witness after our check.
        for each in patterns:
            witnesses.append(Reading(each.table, ANY_FUNCTION, Use.SNAPSHOT))
            name = f"{each.table} (replica, {each.tag:x})"
            starts.append(Reading(name, "", Use.SNAPSHOT))
        return cls(witnesses, starts)

    def is_recorded(self, reader: TableReader, runtime: Runtime) -> bool:
        """Return whether it is known at once that the writers mark the witnesses."""
        readings = [*self.witnesses, *self.starts]
        return reader.source.has_added(runtime, readings, reader.source.get_near_copy())

    def record(
        self, reader: TableReader, load: ActiveLoad, runtime: Runtime
    ) -> Steps[None]:
        """Have the writers mark the witnesses, or else keep *load* private."""
        source = reader.source
        with suppress(MeshCacheError):
            record = yield from source.look_up(runtime)
            known = record.tags if record else frozenset()
            if new := {each.tag for each in self.starts} - known:
                yield from invalidate_hashes(source.sender, runtime, new)
            if (yield from source.add(runtime, [*self.witnesses, *self.starts])):
                return
        load.keep_private(LAGGING_REPLICA)

    def is_current(
        self, position: Position, load: ActiveLoad, runtime: Runtime
    ) -> bool:
        """Return whether a replica at *position* has all writes to the tables."""
        marks = runtime.store.shared.tags
        written = {each.tag for each in self.witnesses} | load.tag_hashes
        begun = [EVERY_TABLE, *(each.tag for each in self.starts)]
        return not (
            marks.covers(position.commits, written - {EVERY_TABLE})
            or marks.covers(position.all_writes, begun)
        )
