"""Give the loads of functions with `depends_on` the tags of the tables that they read.

A query counts for the innermost such load around it. So a plain memoized function gets
no tags, whoever calls it. `tables` has the tags, and how writers learn of them.

A transaction or a session can give a load rows that are older than the load. That
`Snapshot` is current if the table was in the record when it was taken, and has had no
invalidation since. Otherwise the result is not stored.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import Final, NamedTuple, final

from meshcache.codec.envelope import EVERY_TABLE
from meshcache.forks import call_after_fork
from meshcache.integrations.orm.keys import watch_keys
from meshcache.integrations.orm.narrowing.patterns import (
    EVERY_PATTERN,
    find_row_family,
    usage,
)
from meshcache.integrations.orm.tables import (
    ANY_FUNCTION,
    Reading,
    TableRecord,
    Use,
    Written,
    make_tag,
    open_record,
    records,
)
from meshcache.lifecycle import default
from meshcache.lifecycle.servers.workers import is_preloading
from meshcache.operations.readers import OLD_ROWS, node_preparations, readers
from meshcache.operations.region import Region
from meshcache.operations.steps import Steps
from meshcache.runtime.loading.chain import ActiveLoad, draw_serial, iter_loads
from meshcache.runtime.runtime import Runtime

MAX_LISTED: Final = 4096
"""The readings that a process records before their functions are called."""


class Snapshot(NamedTuple):
    """The moment from which a transaction or a session keeps the rows that it reads.

    Attributes:
        serial: is greater than that of each load that had begun.
        nodes: the record, and the version of the newest invalidation, at that moment.
    """

    serial: int
    nodes: Mapping[TableRecord, tuple[Written, int]]


UNKNOWN_SNAPSHOT: Final = Snapshot(0, {})


def take_snapshot() -> Snapshot:
    """Return a snapshot that begins now."""
    nodes = {}
    for source in records.copy().values():
        if (written := source.written) is not None and not written.runtime.closed:
            nodes[source] = written, written.runtime.store.shared.tag_version
    return Snapshot(draw_serial(), nodes)


_unprepared: Final[set[TableReader]] = set()
"""The functions whose listed tables this process has not tried to record."""


def has_unprepared_records() -> bool:
    """Return whether `prepare_records` should precede a snapshot."""
    return bool(_unprepared)


def prepare_records() -> Iterator[tuple[Runtime, Steps[bool]]]:
    """Yield the steps that write each record once, even if they must start its node.

    A snapshot can be judged only by a record that this process had written by then. A
    server's master leaves that to its workers.
    """
    if is_preloading():
        return
    for source in {each.source for each in _unprepared.copy()}:
        readings = _take_unprepared(source)
        if (runtime := source.attach()) is not None:
            yield runtime, source.add(runtime, readings)


def _take_unprepared(source: TableRecord) -> list[Reading]:
    """Return what the new functions of a node list, so that one write serves all."""
    taken = [each for each in _unprepared.copy() if each.source is source]
    _unprepared.difference_update(taken)
    listed = chain.from_iterable(each.describe_listed() for each in taken)
    return [*islice(listed, MAX_LISTED)]


def forget_preparations() -> None:
    """Have `prepare_records` write the records again, as a new process does."""
    sources = [*records.values()]
    _unprepared.clear()
    _unprepared.update(
        each
        for each in [*readers.values()]
        if isinstance(each, TableReader) and each.source in sources
    )


call_after_fork(forget_preparations)


@final
class TableReader:
    """A function with `depends_on`; see `Reader`. Thread-safe.

    Attributes:
        source: the record of its node.
        listings: each returns the tables that one `depends_on` lists, and their use.
        links: each returns the many-to-many tables of those, with their listed ends.
        models: each returns the names of the models that one lists, for `explain`.
        is_followed: False if the ORM's queries and writes cannot be seen.
    """

    def __init__(self, region: Region) -> None:
        self._region = region
        self.name: Final = region.name
        self.source: Final = open_record(region.node_source, region)
        self.listings: list[Callable[[], Mapping[str, Use]]] = []
        self.links: list[Callable[[], Iterable[tuple[str, str]]]] = []
        self.models: list[Callable[[], Iterable[str]]] = []
        self.is_followed = True
        self._by_rows = False
        node_preparations[region.node_source] = self.source.complete_once
        _unprepared.add(self)
        watch_keys(self.source)

    @property
    def by_rows(self) -> bool:
        """Whether its queries count for rows and columns; see `narrowing.patterns`."""
        return self._by_rows

    @by_rows.setter
    def by_rows(self, value: bool) -> None:
        self._by_rows = value
        usage.is_on |= value

    def lists(self, table: str) -> bool:
        """Return whether it lists *table*, or an end of that many-to-many table."""
        if any(table in listing() for listing in self.listings):
            return True
        return any(table == link for each in self.links for link, _ in each())

    def list_models(self) -> list[str]:
        """See `Reader`."""
        return sorted({name for listing in self.models for name in listing()})

    def _describe(self, table: str) -> Reading:
        uses = {listing().get(table) for listing in self.listings} - {None}
        use = Use.ROWS if uses == {Use.ROWS} else Use.TABLE
        # Only for these does a writer ask which function has read the table.
        is_link = any(table == link for each in self.links for link, _ in each())
        is_named = use is Use.ROWS or is_link
        return Reading(table, self.name if is_named else ANY_FUNCTION, use)

    def find_witness(self, table: str) -> Reading:
        """Return a reading whose tag each write to *table* invalidates."""
        reading = self._describe(table)
        return (
            reading._replace(use=Use.SNAPSHOT) if reading.use is Use.ROWS else reading
        )

    def describe_listed(self) -> list[Reading]:
        """Return the readings of the tables that it lists."""
        tables = {table for listing in self.listings for table in listing()}
        return [*map(self._describe, tables)]

    def attach(self) -> Runtime | None:
        """Return the runtime of its node."""
        return self.source.attach()

    def prepare(self, runtime: Runtime) -> Steps[bool]:
        """Add the listed tables to the record, and return whether that has succeeded.

        This comes before the lease, because completing a record ends all loads.
        """
        readings = self.describe_listed()
        if _unprepared:
            readings += _take_unprepared(self.source)
        return self.source.add(runtime, readings)

    def record_set(self, runtime: Runtime) -> Steps[Collection[int] | None]:
        """See `Reader`. The value may have been made from the links of its rows too."""
        links = {link for listing in self.links for link, _ in listing()}
        readings = [*self.describe_listed(), *map(self._describe, links)]
        if not readings:
            return ()
        if not (yield from self.source.add(runtime, readings)):
            return None
        return {EVERY_TABLE, *(tag for each in readings for tag in _list_tags(each))}

    def begin(self, load: ActiveLoad) -> Steps[None] | None:
        """Do `record` for the listed tables, which the load's queries may not show."""
        load.reader = self
        load.tag_hashes.add(EVERY_TABLE)
        if not self.is_followed:
            load.keep_private(_UNFOLLOWED)
        return self._require(load, (), self.describe_listed(), ())

    def end(self, load: ActiveLoad) -> Steps[None] | None:
        """Do `record` for the many-to-many tables of rows that *load* has not queried.

        It may have got those rows with their links, from its caller or a thread pool.
        """
        pairs = (pair for listing in self.links for pair in listing())
        links = {link for link, end in pairs if end not in load.tables}
        return self.record(load, links, None) if links else None

    def record(
        self, load: ActiveLoad, tables: Collection[str], snapshot: Snapshot | None
    ) -> Steps[None] | None:
        """Note that *load* is about to read *tables*; return what it must wait for."""
        source = self.source
        readings = [self._describe(each) for each in tables if each not in load.tables]
        load.tables.update(tables)
        witnesses = []
        if snapshot is not None:
            witnesses = [
                _find_witness(self._describe(t), load, snapshot) for t in tables
            ]
            if not _is_current(source, witnesses, load, snapshot):
                load.keep_private(OLD_ROWS)
        return self._require(load, tables, readings, witnesses)

    def is_current(
        self, load: ActiveLoad, tables: Collection[str], snapshot: Snapshot
    ) -> bool:
        """Return whether `record` would accept rows of *tables* from *snapshot*."""
        witnesses = [_find_witness(self._describe(t), load, snapshot) for t in tables]
        return _is_current(self.source, witnesses, load, snapshot)

    def record_patterns(
        self, load: ActiveLoad, patterns: Collection[Reading], snapshot: Snapshot | None
    ) -> Steps[None] | None:
        """Do `record` for the patterns of a query. The caller adds their own tags."""
        tables = {each.table for each in patterns}
        readings = [*patterns, *(Reading(t, EVERY_PATTERN, Use.ROWS) for t in tables)]
        for table in tables:
            load.tag_hashes.add(make_tag(table, Use.ROWS))
            load.tag_hashes.add(find_row_family(table).whole)
        if snapshot is not None:
            if snapshot.serial < load.serial:
                readings += [Reading(t, ANY_FUNCTION, Use.SNAPSHOT) for t in tables]
            if not _is_current(self.source, readings, load, snapshot):
                load.keep_private(OLD_ROWS)
        return self._require(load, (), [], readings)

    def _require(
        self,
        load: ActiveLoad,
        tables: Collection[str],
        readings: list[Reading],
        witnesses: Iterable[Reading],
    ) -> Steps[None] | None:
        """Give *load* the tags of *readings*, and have the record list all of them."""
        source = self.source
        for reading in readings:
            load.tag_hashes.update(_list_tags(reading))
        readings = [*readings, *witnesses]
        runtime = source.region.runtime
        if not readings or source.has_added(runtime, readings, source.get_near_copy()):
            return None
        return self._add(load, tables, readings)

    def _add(
        self, load: ActiveLoad, tables: Collection[str], readings: list[Reading]
    ) -> Steps[None]:
        # Until they are added, another task of the load must not take them for done.
        load.tables.difference_update(tables)
        runtime = self.attach()
        if runtime is not None and (yield from self.source.add(runtime, readings)):
            load.tables.update(tables)
        else:
            load.keep_private(_UNRECORDED)


def _is_current(
    source: TableRecord, witnesses: list[Reading], load: ActiveLoad, snapshot: Snapshot
) -> bool:
    if source not in snapshot.nodes:
        return False
    (runtime, record), version = snapshot.nodes[source]
    tags = {each.tag for each in witnesses}
    if runtime is not source.attach() or not tags <= record.tags:
        return False
    if source.written is None or source.written.record.life != record.life:
        return False
    # The lease of a load that is older than the snapshot sees the invalidations.
    is_younger = snapshot.serial > load.serial
    marks = runtime.store.shared.tags
    return is_younger or not marks.covers(version, (EVERY_TABLE, *tags))


def check_snapshot(
    load: ActiveLoad, tables: Collection[str], snapshot: Snapshot
) -> tuple[Runtime, Steps[None]] | None:
    """Return the steps that keep a load without `depends_on` private if need be.

    They also add its tables to the record, so that later snapshots can be judged.
    """
    if snapshot.serial > load.serial:
        return None
    is_running = default.find_running() is not None
    source = open_record(None, is_needed=False) if is_running else None
    runtime = None if source is None else source.attach()
    if source is None or runtime is None:
        load.keep_private(OLD_ROWS)
        return None
    witnesses = [Reading(table, "", Use.SNAPSHOT) for table in tables]

    def add_and_check() -> Steps[None]:
        is_added = yield from source.add(runtime, witnesses)
        if not (is_added and _is_current(source, witnesses, load, snapshot)):
            load.keep_private(OLD_ROWS)

    return runtime, add_and_check()


_UNFOLLOWED: Final = "meshcache cannot follow this version of its ORM"
_UNRECORDED: Final = "its tables could not be recorded; run `meshcache doctor`"


def _list_tags(reading: Reading) -> Iterable[int]:
    """Return the tags for a result. A writer that lacks the record sends the second."""
    tags = [reading.tag]
    if reading.use is Use.ROWS:
        tags.append(make_tag(reading.table, Use.ROWS))
    return tags


def _find_witness(reading: Reading, load: ActiveLoad, snapshot: Snapshot) -> Reading:
    """Return the reading by whose tag *load* learns of a write since *snapshot*."""
    if reading.use is Use.ROWS and snapshot.serial < load.serial:
        return reading._replace(use=Use.SNAPSHOT)
    return reading


def open_reader(region: Region) -> TableReader:
    """Have the loads of the function with this region record their tables."""
    reader = readers.get(region.identity) or readers.setdefault(
        region.identity, TableReader(region)
    )
    assert isinstance(reader, TableReader)
    return reader


def find_reading_load() -> tuple[ActiveLoad, TableReader] | None:
    """Return the load for which a query of the caller counts, and its function."""
    for load in iter_loads():
        if isinstance(load.reader, TableReader):
            return load, load.reader
        if not load.is_tracked:
            break
    return None
