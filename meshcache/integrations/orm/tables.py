"""Invalidate the results that were read from a database table, when that is written.

Such a result has a tag of the table (`readers`). To invalidate a tag takes a message to
every host, and most writes are to tables that no load reads. So one entry of the cache,
the *record*, lists the tables that loads have read. Processes keep near copies.

    1. A load adds its table to the record, and then runs its query.
    2. A writer commits, and then invalidates the recorded tags of its tables.

So if step 2 does not find a table, the query ran after the commit.

The record can be lost or evicted, and its successor lacks the tables of earlier
results. So a new record is *incomplete*. Whoever finds it so invalidates `EVERY_TABLE`,
which all these results have, and only then marks it as complete.

After a split of the network, only one side's record stays, and the other side's writers
have gone by theirs. So a record lists its changes, among them the death of each host,
which each side has seen of the other. A process that misses a change which it has seen
makes the record incomplete.
"""

from __future__ import annotations

import json
import os
import secrets
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from functools import lru_cache
from typing import Final, NamedTuple, final

from xxhash import xxh32_hexdigest

from meshcache.codec.envelope import EVERY_TABLE, tag_hash
from meshcache.config.config import disabled
from meshcache.errors import ConfigError, MeshCacheError, PeerUnavailable
from meshcache.host.missed import TABLES_MARK
from meshcache.integrations.orm.narrowing.patterns import (
    PATTERN_MARK,
    Pattern,
    decode_pattern,
    find_row_family,
    usage,
)
from meshcache.integrations.orm.narrowing.writes import RowWrite, list_row_tags
from meshcache.lifecycle import default
from meshcache.lifecycle.lifecycle import Lifecycle, NodeState
from meshcache.lifecycle.stores import record_missed_writes
from meshcache.logs import Logger
from meshcache.model import MISSING, State
from meshcache.operations.invalidations import abandon_hashes, invalidate_hashes
from meshcache.operations.reads import look_up, near_value
from meshcache.operations.records import SharedRecord, doubted, keepers
from meshcache.operations.region import NodeSource, Region, open_internal_region
from meshcache.operations.steps import Steps, limit_waits
from meshcache.runtime.loading.held import ANY_TABLE
from meshcache.runtime.runtime import Runtime
from meshcache.runtime.sources import remember_tables

MAX_RECORD_BYTES: Final = 512 * 1024
"""A larger record is replaced, which also removes the functions of earlier releases."""
MAX_SWEEPS: Final = 3
"""Attempts to complete a record that others keep replacing."""
MAX_GLANCE: Final = 0.02
"""Seconds for which a commit waits for a record that was empty so far."""

_KEY: Final = "tables"
_log: Final = Logger("meshcache.integrations")


@lru_cache(maxsize=8192)
def make_tag(table: str, purpose: str) -> int:
    """Return one of the tags of *table*."""
    return tag_hash("\0tables", f"{table}\0{purpose}")


ALTERED: Final = " (altered)"
"""After a table's name, it is the event of a change of its columns."""
ANY_FUNCTION: Final = "*"
"""Stands for all functions with `depends_on` whose names no writer needs."""


class Use(StrEnum):
    """How a function uses a table, and so which tag a write must invalidate."""

    TABLE = "table"
    """Any write ends its results. All such functions share one tag."""
    ROWS = "rows"
    """It has `arguments` for the table, and a tag of its own. A writer that has
    imported the function spares that tag, and invalidates the calls for its rows.
    The patterns of `rows=True` count as such functions; see `narrowing.patterns`."""
    SNAPSHOT = "snapshot"
    """It has read from a snapshot, and has no tag that each write invalidates. No
    result has this one: its mark tells a load that its snapshot is old."""


class Reading(NamedTuple):
    """One line of the record. *function* is a region, or empty without `depends_on`."""

    table: str
    function: str
    use: Use

    @property
    def tag(self) -> int:
        """The tag that a write to the table invalidates."""
        return make_tag(self.table, self.function if self.use is Use.ROWS else self.use)


@final
class Record:
    """The content of the record. Immutable.

    Attributes:
        life: tells it from the records that were lost.
        changes: a random name for each change whose results it accounts for.
        by_table: its readings, apart from the patterns.
        patterns: those of each table; None for one of a later release.
        pattern_chars: the size of their names.
        functions: those that have any reading.
    """

    def __init__(
        self,
        life: str,
        readings: Iterable[Reading] = (),
        changes: Iterable[str] = (),
        *,
        is_complete: bool = False,
    ) -> None:
        self.life: Final = life
        self.changes: Final = frozenset(changes)
        self.is_complete: Final = is_complete
        self.readings: Final = frozenset(readings)
        self.tags: Final = frozenset(each.tag for each in self.readings)
        self.functions: Final = frozenset(each.function for each in self.readings)
        self.by_table: Final[dict[str, list[Reading]]] = {}
        self.patterns: Final[dict[str, list[Pattern | None]]] = {}
        self.pattern_chars = 0
        for each in self.readings:
            if each.function.startswith(PATTERN_MARK):
                pattern = decode_pattern(each.function)
                self.patterns.setdefault(each.table, []).append(pattern)
                self.pattern_chars += len(each.function)
                usage.is_on = True
            else:
                self.by_table.setdefault(each.table, []).append(each)
        remember_tables(
            {each.tag: each.table for each in self.readings}
            | {make_tag(table, Use.ROWS): table for table in self.by_table}
            | {find_row_family(table).shared: table for table in self.patterns}
            | {EVERY_TABLE: ANY_TABLE},
            {x.tag: x.function for x in self.readings if x.use is Use.ROWS},
        )

    def has_any(self, tables: Collection[str]) -> bool:
        """Return whether a load has read one of *tables*."""
        if ANY_TABLE in tables:
            return bool(self.readings)
        return not self.by_table.keys().isdisjoint(tables)

    def encode(self) -> bytes:
        """Return it as JSON, with the tables of each function and use."""
        functions = defaultdict[str, dict[str, list[str]]](dict)
        for table, function, use in sorted(self.readings):
            functions[function].setdefault(use, []).append(table)
        content = self.life, self.is_complete, functions, sorted(self.changes)
        return json.dumps(content, separators=(",", ":")).encode()


@lru_cache(maxsize=4)
def decode_record(data: bytes) -> Record:
    """Undo `Record.encode`. Other data counts as an incomplete record."""
    try:
        life, is_complete, functions, changes = json.loads(data)
        readings = [
            Reading(table, function, Use(use))
            for function, uses in functions.items()
            for use, tables in uses.items()
            for table in tables
        ]
        return Record(life, readings, changes, is_complete=is_complete)
    except (ValueError, TypeError, AttributeError):
        return Record("")


class Written(NamedTuple):
    """The record as this process last wrote it, so that no host has an older copy."""

    runtime: Runtime
    record: Record


@final
class TableRecord:
    """The `Keeper` of the record in the cluster of one node. Thread-safe.

    Attributes:
        region: has the record. It never waits for a silent host.
        sender: invalidates the tags. It is the region of the first function with
            `depends_on`, since that says how to deal with a silent host.
        is_needed: whether the project is known to use `depends_on`.
    """

    def __init__(self, node_source: NodeSource) -> None:
        self.region: Final = open_internal_region(node_source, is_near=True)
        self.sender = open_internal_region(node_source, waits=True)
        self.is_needed = False
        self._completed_for = b""
        self.written: Written | None = None
        self._trusted: Record | None = None
        self._was_empty: bool | None = None
        self._record = SharedRecord(_KEY, node_source)
        self._seen: tuple[Runtime | None, frozenset[str]] = None, frozenset()
        self._is_late = False
        self._skips = self._checked_skips = 0
        keepers.add(self)

    def attach(self) -> Runtime | None:
        """Return the node's runtime. A commit must not fail for want of one."""
        try:
            return self.region.attached()
        except ConfigError as error:
            _log.warn_once("changes of tables are not invalidated: %s", str(error))
            return None

    def mark_if_disabled(self) -> bool:
        """Return whether caching is off, and if so tell the host's store of a write."""
        with suppress(ConfigError):
            if (node := self.region.node).state is NodeState.DISABLED:
                record_missed_writes(node.config, [TABLES_MARK])
                return True
        return False

    def has_stopped_node(self) -> bool:
        """Return whether a write must report that its node has stopped."""
        with suppress(ConfigError):
            return self.is_needed and self.region.node.state is not NodeState.NEW
        return False

    def get_near_copy(self) -> Record | None:
        """Return the record, if this process has a valid copy and it is complete."""
        if (data := near_value(self.region, _KEY)) is MISSING:
            return None
        record = decode_record(data)
        return record if self._trusts(record) else None

    def _list_seen_changes(self) -> frozenset[str]:
        runtime, changes = self._seen
        return frozenset() if runtime is None or runtime.closed else changes

    def _trusts(self, record: Record) -> bool:
        """Return whether it is complete, and has all that this process has seen."""
        if record is self._trusted:
            return True
        if not (record.is_complete and record.changes >= self._list_seen_changes()):
            return False
        self._trusted = record
        self._remember(self.region.runtime, record)
        return True

    def _remember(self, runtime: Runtime | None, record: Record) -> None:
        self._seen = runtime, record.changes
        self._was_empty = not record.readings

    def has_added(
        self,
        runtime: Runtime | None,
        readings: Collection[Reading],
        record: Record | None,
    ) -> bool:
        """Return whether every writer is sure to find *readings* in *record*.

        It is not enough that they are there. Another process may be writing them, and
        writers may go by their old copies until that has returned.

        After a fork or a restart they are added again, as snapshots need *runtime*.
        """
        written = self.written
        return (
            record is not None
            and written is not None
            and written.runtime is runtime
            and written.record.life == record.life
            and written.record.readings.issuperset(readings)
            and record.readings.issuperset(readings)
        )

    def add(self, runtime: Runtime, readings: Collection[Reading]) -> Steps[bool]:
        """Do step 1, and return whether it has succeeded."""
        with suppress(MeshCacheError):
            if self.has_added(runtime, readings, (yield from self.look_up(runtime))):
                return True
            return (yield from self._extend(runtime, readings)) is not None
        return False

    def complete_once(self, runtime: Runtime) -> Steps[None]:
        """Complete the record before the node's first load, as that outdates loads."""
        if self._completed_for != runtime.me.node_id:
            self._completed_for = runtime.me.node_id
            yield from self.add(runtime, ())

    def read(self, runtime: Runtime) -> Steps[Record | None]:
        """Return the complete record; None if its host does not answer."""
        record = yield from self.look_up(runtime)
        return record or (yield from self._extend(runtime, ()))

    @property
    def is_unused(self) -> bool:
        """Whether this process has no `depends_on`, and has found the record empty."""
        return self._was_empty is True and not self.is_needed

    @property
    def is_in_use(self) -> bool:
        """Whether something has shown this process that loads read tables."""
        return self.is_needed or self._was_empty is False

    def glance(self, runtime: Runtime) -> Steps[Record | None]:
        """Return a record that `is_unused`, unless that takes a wait.

        The monitor then reads it, and makes up for the commits that went without it.
        """
        record = self.get_near_copy()
        if record is None and not self._is_late:
            record = yield from limit_waits(self.look_up(runtime), MAX_GLANCE)
        if record is None:
            self._is_late = True
            self._skips += 1
            doubted.add(self)
        return record

    @property
    def is_in_doubt(self) -> bool:
        """See `Keeper`."""
        return self._skips != self._checked_skips

    def uses(self, runtime: Runtime) -> bool:
        """See `Keeper`."""
        region = self.region
        if region.runtime is None and self.is_needed:
            node = default.find_running() if region.node_source is None else region.node
            if node is not None and node.state is NodeState.RUNNING:
                self.attach()
        return region.runtime is runtime and (self.is_in_use or self.is_in_doubt)

    def restore(self, runtime: Runtime) -> Steps[None]:
        """See `Keeper`. A process that has never seen the record only learns it."""
        skips = self._skips
        is_new = not self._list_seen_changes() and not self.is_in_doubt
        record = yield from (self.look_up if is_new else self.read)(runtime)
        if record is None:
            return
        if record.readings and skips != self._checked_skips:
            abandon_hashes(runtime, [EVERY_TABLE])
        self._checked_skips, self._is_late = skips, False
        if not record.changes >= (deaths := _name_deaths(runtime)):
            yield from self._extend(runtime, (), deaths)

    def look_up(self, runtime: Runtime) -> Steps[Record | None]:
        """Return the record if it is complete, without changing it."""
        if (record := self.get_near_copy()) is not None:
            return record
        key, hashed = self.region.locate_key(runtime, _KEY)
        cached = yield from look_up(
            self.region, runtime, _KEY, key, hashed, waits=False
        )
        record = None if cached is None else decode_record(cached.value)
        return record if record is not None and self._trusts(record) else None

    def _extend(
        self,
        runtime: Runtime,
        readings: Collection[Reading],
        deaths: Iterable[str] = (),
    ) -> Steps[Record | None]:
        """Add *readings*, and complete the record; return None if that has failed."""
        new, swept = Record(""), None
        limit = min(MAX_RECORD_BYTES, runtime.config.max_value_bytes)

        def revise(data: bytes) -> Steps[bytes]:
            nonlocal new
            yield from ()
            old, seen = decode_record(data), self._list_seen_changes()
            is_complete = old.changes >= seen and (old.is_complete or old.life == swept)
            changes = {*old.changes, *seen, *deaths}
            if not old.readings.issuperset(readings):
                changes.add(secrets.token_hex(4))
            merged = old.readings.union(readings)
            new = Record(old.life, merged, changes, is_complete=is_complete)
            if len(new.encode()) > limit:
                self.written = None
                self._seen = None, frozenset()  # They would fill the new record too.
                new = _begin_record(readings, ())
            elif not old.life:
                new = _begin_record(readings, seen)
            return new.encode()

        for _ in range(MAX_SWEEPS + 1):
            if not (yield from self._record.update(runtime, revise)):
                break
            if new.is_complete:
                self.written = Written(runtime, new)
                self._trusted = None
                self._remember(runtime, new)
                return new
            sender = self.sender if self.is_needed else self.region
            with suppress(PeerUnavailable):  # The engine keeps trying.
                yield from invalidate_hashes(sender, runtime, [EVERY_TABLE])
            swept = new.life
        return None


def _name_deaths(runtime: Runtime) -> set[str]:
    """Return a name for the death of each host, on which one side of a split agrees."""
    members = runtime.members()
    live = {each.host_id for each in members if each.state <= State.SUSPECT}
    last = {m.host_id: m for m in sorted(members) if m.state is State.DEAD}
    return {
        xxh32_hexdigest(
            b"%b %d %d" % (member.node_id, member.epoch, member.incarnation)
        )
        for host_id, member in last.items()
        if host_id not in live
    }


def _begin_record(readings: Iterable[Reading], changes: Iterable[str]) -> Record:
    life = secrets.token_hex(8)
    return Record(life, readings, (life, *changes))


records: Final[dict[NodeSource, TableRecord]] = {}
"""Those that the writers of this process consult, by the source of their node."""


searched_projects: Final[set[str]] = set()
"""The ORMs that would have opened a record if their project used `depends_on`."""


def open_record(
    node_source: NodeSource, sender: Region | None = None, *, is_needed: bool = True
) -> TableRecord:
    """Have this process consult a node's record, even if it must start that node."""
    record = records.get(node_source) or records.setdefault(
        node_source, TableRecord(node_source)
    )
    if sender is not None and record.sender.identity is None:
        record.sender = sender
    record.is_needed |= is_needed
    return record


def list_records() -> list[TableRecord]:
    """Return the records that a writer must consult.

    A process that knows of no `depends_on` counts if its default node is running, or if
    its cluster may be. So does a disabled one, as its host's store may be used again.
    """
    found = [*records.values()]
    if None not in records and (node := _find_default_node()) is not None:
        found.append(_open_unasked(node))
    return found


def _find_default_node() -> Lifecycle | None:
    node = default.find_running()
    if node is None and disabled(os.environ):
        with suppress(ConfigError):
            node = default.node()
    elif node is None and not searched_projects:
        with suppress(ConfigError):
            node = default.find_with_cluster()
    return node


@lru_cache(maxsize=1)
def _open_unasked(node: Lifecycle) -> TableRecord:
    return TableRecord(node)


def may_be_read(tables: Collection[str]) -> bool:
    """Return False if it is known at once that no load has read one of *tables*."""
    for each in list_records():
        record = each.get_near_copy()
        if record is None or record.has_any(tables):
            return True
    return False


@final
class TableWrite:
    """Step 2 for one commit and one node.

    Args:
        source: the node's record.
        runtime: the node.
        tables: each has the functions whose calls the writer invalidates by itself.
        row_writes: for the tables of which it has kept every write.

    Attributes:
        tags: to invalidate. Until `consult` has found the record, they are all those
            that a result of these tables can have.
        record: what `consult` has found.
    """

    def __init__(
        self,
        source: TableRecord,
        runtime: Runtime | None,
        tables: Mapping[str, Collection[str]],
        row_writes: Mapping[str, Sequence[RowWrite]] | None = None,
    ) -> None:
        self._source = source
        self._runtime = runtime
        self._tables = tables
        self._row_writes = row_writes or {}
        self.tags = {make_tag(table, use) for table in tables for use in Use}
        self.record: Record | None = None

    def consult(self) -> Steps[None]:
        """Narrow `tags` to those in the record. This must precede all invalidations."""
        source, runtime = self._source, self._runtime
        if runtime is None:
            if source.mark_if_disabled() or not source.has_stopped_node():
                self.tags = set()
            return
        is_unused = source.is_unused
        read = source.glance if is_unused else source.read
        self.record = record = yield from read(runtime)
        if record is None:
            if not source.is_needed:  # The project may have no reason to wait.
                if not is_unused:
                    abandon_hashes(runtime, [*self.tags])
                self.tags = set()
            return
        for table in self._tables:
            if table in record.by_table or (table == ANY_TABLE and record.readings):
                runtime.dependencies.count_invalidation(table)
        yield from self._select_tags(runtime, record)

    def _select_tags(self, runtime: Runtime, record: Record) -> Steps[None]:
        source = self._source
        due = [
            reading
            for table, spared in self._tables.items()
            for reading in record.by_table.get(table, ())
            if reading.use is not Use.ROWS or reading.function not in spared
        ]
        self.tags = {each.tag for each in due if each.use is not Use.SNAPSHOT}
        if ANY_TABLE in self._tables and record.readings:
            self.tags.add(EVERY_TABLE)
        if record.patterns:
            self._narrow_to_rows(record)
        # A load looks for these marks on its own host, so all hosts must have them
        # before any call is invalidated.
        if first := [each for each in due if each.use is Use.SNAPSHOT]:
            # Without `depends_on`, no commit waits for a silent host.
            waits = any(each.function for each in first)
            sender = source.sender if waits else source.region
            yield from invalidate_hashes(sender, runtime, {each.tag for each in first})

    def _narrow_to_rows(self, record: Record) -> None:
        for table in self._tables:
            if patterns := record.patterns.get(table):
                self.tags.discard(make_tag(table, Use.ROWS))
                self.tags |= list_row_tags(table, patterns, self._row_writes.get(table))
            elif (
                table.endswith(ALTERED)
                and table.removesuffix(ALTERED) in record.patterns
            ):
                self.tags.add(
                    EVERY_TABLE
                )  # Every process then reads its columns again.
