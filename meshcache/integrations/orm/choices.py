"""Decides which tables of a query count by rows, and bounds the record's patterns."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from meshcache.integrations.orm.narrowing.plans import Plan
from meshcache.integrations.orm.narrowing.queries import RowRead
from meshcache.integrations.orm.readers import TableReader
from meshcache.integrations.orm.tables import MAX_RECORD_BYTES, Reading, Record, Use

MAX_TABLE_PATTERNS: Final = 128
"""Each write goes through those of its table. Further queries count as a whole."""
MAX_PATTERN_CHARS: Final = MAX_RECORD_BYTES // 4
"""The same for all patterns, since a full record invalidates all results."""


def choose_reads(
    plan: Plan, parameters: object, whole: Collection[str], reader: TableReader
) -> list[RowRead]:
    """Return the reads of the tables that need not count as a *whole*."""
    if not plan.slots.fit(parameters):
        return []
    tables = {each for each in plan.tables if not (each in whole or reader.lists(each))}
    reads = [RowRead(a, parameters) for a in plan.accesses if a.table in tables]
    written = reader.source.written
    for read in reads:
        if not read.is_useful or (written and not _has_room(written.record, read)):
            tables.discard(read.table)
    return [each for each in reads if each.table in tables]


def _has_room(record: Record, read: RowRead) -> bool:
    is_full = len(record.patterns.get(read.table, ())) >= MAX_TABLE_PATTERNS
    if is_full or record.pattern_chars >= MAX_PATTERN_CHARS:
        return name_patterns([read]) <= record.readings
    return True


def name_patterns(reads: Iterable[RowRead]) -> set[Reading]:
    """Return the lines of the record for the patterns of *reads*."""
    return {Reading(each.table, each.pattern.name, Use.ROWS) for each in reads}
