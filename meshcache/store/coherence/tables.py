"""The layout of a host's coherence file, and its table of other hosts.

    header     see `Header`
    hosts      a row for each other host; see `Row`
    interest   for each bucket, the hosts that have copies and a filter of their keys
    last       for each bucket, the position after its latest record in the log
    stamps     for each bucket, a word that changes when its copies are invalidated
    backups    see store/backups.py
    logs       for each segment, a ring of buckets with the interest that they had
    copies     see copies.py

The file is sparse. Only the header is reserved until a second host appears.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from mmap import ACCESS_COPY, mmap
from os import urandom
from typing import Final, final

from meshcache.hashing import PARTITION_SHIFT
from meshcache.native import view_shared
from meshcache.store.backups import BACKUP_TABLE_BYTES, BackupTable
from meshcache.store.layout import PAGE, SEGMENTS_MAX

COPY_LEASE_SECONDS: Final = 1.0
"""How long a reader may use its copies after it has sent a request to their owner."""

BUCKET_SHIFT: Final = 47
BUCKETS: Final = 1 << 64 - BUCKET_SHIFT
PARTITION_BUCKETS: Final = 1 << PARTITION_SHIFT - BUCKET_SHIFT
LOG_RECORDS: Final = 4096
MAX_ROWS: Final = 256
"""Other hosts that can have copies. Further ones always ask the owner."""
ROW_WORDS: Final = 80


class Header:
    """Word numbers in the header. Times are monotonic milliseconds."""

    ROWS: Final = 0  # Rows in use. Nothing after the header may be touched while 0.
    EPOCH: Final = 1  # Changes when the log and the interest cannot be trusted.
    UNSURE_EPOCH: Final = 2  # The epoch for which the next word was set.
    UNSURE_UNTIL: Final = 3  # Until then, any host may have a copy of any key.
    IS_MEMBER: Final = 4  # Whether this host is in its own list of hosts.
    COPIES_HEAD: Final = 5
    COPIES_ROOM: Final = 6
    COPIES_WRAPPED: Final = 7  # Whether copies have been overwritten yet.
    HEADS: Final = 32  # For each segment, the position of its next record.


class Row:
    """Word numbers in the row of another host."""

    STORE: Final = 0
    SERIAL: Final = 1  # Changes when the row is given to another host.
    IS_LISTED: Final = 2
    GRANTED_UNTIL: Final = 3  # The latest time at which its lease can end.
    BARRED_UNTIL: Final = 4  # It gets no lease before this time.
    RENEWING: Final = 5  # The end of this host's lease that a reader is renewing.
    ACKNOWLEDGED: Final = 8  # For each segment, how much of the log it has applied.
    LEASE: Final = 40  # This host's lease from that one; see copies.py.


_ROWS_AT: Final = PAGE
_INTEREST_AT: Final = _ROWS_AT + 8 * ROW_WORDS * MAX_ROWS
_LAST_AT: Final = _INTEREST_AT + 8 * BUCKETS
_STAMPS_AT: Final = _LAST_AT + 4 * BUCKETS
_BACKUPS_AT: Final = _STAMPS_AT + 8 * BUCKETS
_LOGS_AT: Final = _BACKUPS_AT + BACKUP_TABLE_BYTES
_LOG_BYTES: Final = 16 * LOG_RECORDS
COPIES_AT: Final = _LOGS_AT + _LOG_BYTES * SEGMENTS_MAX


def draw_number() -> int:
    """Return a nonzero word that no process repeats, even if `random` was seeded."""
    return int.from_bytes(urandom(8)) | 1


@final
class CoherenceTables:
    """Views of the coherence file, which starts zeroed.

    Args:
        memory: the file.
        segments: the number of segments in the store.
        reserve: allocates a range of the file, or returns False.
    """

    def __init__(
        self,
        memory: mmap,
        segments: int,
        reserve: Callable[[int, int], bool] = lambda _start, _end: True,
    ) -> None:
        whole = view_shared(memory)
        self.memory: Final = memory
        self.segments: Final = segments
        self.header: Final = whole[:PAGE].cast("Q")
        self.rows: Final = whole[_ROWS_AT:_INTEREST_AT].cast("Q")
        self.interest: Final = whole[_INTEREST_AT:_LAST_AT].cast("Q")
        self.last: Final = whole[_LAST_AT:_STAMPS_AT].cast("I")
        self.stamps: Final = whole[_STAMPS_AT:_BACKUPS_AT].cast("Q")
        self._backups = BackupTable(whole[_BACKUPS_AT:_LOGS_AT])
        self._no_backups: BackupTable | None = None
        self.logs: Final = whole[_LOGS_AT:COPIES_AT].cast("Q")
        self._reserve = reserve
        self._known_rows: dict[int, int] = {}

    @property
    def is_active(self) -> bool:
        """Whether this host has met another, and has memory for the tables."""
        return self.header[Header.ROWS] != 0

    @property
    def backups(self) -> BackupTable:
        """The table of backups; a private one without hosts unless `is_active`."""
        if self.header[Header.ROWS]:
            return self._backups
        if self._no_backups is None:
            memory = mmap(-1, BACKUP_TABLE_BYTES, access=ACCESS_COPY)
            self._no_backups = BackupTable(view_shared(memory))
        return self._no_backups

    @property
    def is_member(self) -> bool:
        """Whether this host is one of those that confirm every tag invalidation."""
        return self.header[Header.IS_MEMBER] != 0

    def list_rows(self) -> range:
        """Return the first word of each row that is in use."""
        return range(0, min(self.header[Header.ROWS], MAX_ROWS) * ROW_WORDS, ROW_WORDS)

    def find_row(self, store: int) -> int | None:
        """Return the first word of a host's row, if it has one."""
        row = self._known_rows.get(store)
        if row is None or self.rows[row + Row.STORE] != store:
            self._known_rows = {
                self.rows[at + Row.STORE]: at for at in self.list_rows()
            }
            row = self._known_rows.get(store)
        return row

    def track_hosts(self, me: int, listed: Collection[int], now: float) -> None:
        """Give each listed host a row. Requires the lock of the shared part."""
        others, rows = sorted(set(listed) - {me}), self.rows
        if not self.is_active:
            end = _LOGS_AT + _LOG_BYTES * self.segments
            if not others or not self._reserve(PAGE, end):
                return
            # Other hosts remember the ids of this host's records from before a restart.
            for segment in range(self.segments):
                self.header[Header.HEADS + segment] = draw_number() % 2**31
        self._backups.track_hosts(others)
        for row in self.list_rows():
            rows[row + Row.IS_LISTED] = rows[row + Row.STORE] in listed
        for store in others:
            if self.find_row(store) is None:
                self._add_row(store, now)
        self.header[Header.IS_MEMBER] = me in listed

    def _add_row(self, store: int, now: float) -> None:
        rows, used = self.rows, self.list_rows()
        free = (
            row
            for row in used
            if not rows[row + Row.IS_LISTED]
            and rows[row + Row.GRANTED_UNTIL] < now * 1000
        )
        row = next(free, len(used) * ROW_WORDS)
        if row < MAX_ROWS * ROW_WORDS:
            rows[row : row + ROW_WORDS] = memoryview(bytes(8 * ROW_WORDS)).cast("Q")
            rows[row + Row.SERIAL], rows[row + Row.IS_LISTED] = draw_number(), 1
            rows[row + Row.STORE] = store
            self.header[Header.ROWS] = max(len(used), row // ROW_WORDS + 1)
