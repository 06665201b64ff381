"""An owner's record of the hosts that have copies of its entries.

A bucket's *interest* is one word: a bit for each reader (hosts beyond 48 share bits),
and a 16-bit filter of the keys that they read, so that most writes of other keys in
the bucket concern nobody. Readers are registered, and moved into the log, under the
segment's lock. A logged reader stays *owed* until it acknowledges that record or its
lease ends. Every write names the owed hosts, as an earlier writer may not have reached
them yet.

A renewal publishes the lease's end and then reads the log, while a write appends to the
log and then reads the lease's end. So the reader gets the record, or the writer sees
that it must tell the reader.

Changes that the log cannot describe, such as a partition that moves, start a new
*epoch*. That ends all copies at each reader's next renewal. For one lease, every write
is then owed to every host, which also covers the readers of a previous owner.
"""

from __future__ import annotations

from array import array
from typing import Final, NamedTuple, final

from meshcache.store.coherence.tables import (
    BUCKET_SHIFT,
    BUCKETS,
    COPY_LEASE_SECONDS,
    LOG_RECORDS,
    ROW_WORDS,
    CoherenceTables,
    Header,
    Row,
    draw_number,
)
from meshcache.store.interface import Lock

BAR_SECONDS: Final = 30.0

HOST_BITS: Final = 48
_HOSTS: Final = (1 << HOST_BITS) - 1
_U32: Final = 0xFFFF_FFFF
_U64: Final = 2**64 - 1

_LEASE_MS: Final = int(COPY_LEASE_SECONDS * 1000) + 20
"""A lease as its owner counts it. The reader's clock may run 2 % slower."""
_GRANT_AHEAD_MS: Final = 80
"""Added to a lease's recorded end, so that most renewals need not change it."""


class Holders(NamedTuple):
    """The hosts that may have a copy of a key from before its last write.

    Attributes:
        stores: their ids.
        record: identifies the log's record; 0 if there is none.
        seconds: after this time none of them uses that copy, even if it is not told.
    """

    stores: tuple[int, ...]
    record: int
    seconds: float


class StaleCopies(NamedTuple):
    """A written key's hash, its owner's store id, and the holders of its copies."""

    hashed: int
    owner: int
    holders: Holders


class Renewal(NamedTuple):
    """The reply to a reader that renews its lease.

    Attributes:
        cursor: what the reader sends with its next request.
        records: the buckets that it must invalidate, each followed by its record's id;
            None if it must discard all of its copies.
    """

    cursor: bytes
    records: bytes | None


def _host_bit(row: int) -> int:
    return 1 << row // ROW_WORDS % HOST_BITS


def _key_bit(hashed: int) -> int:
    return 1 << HOST_BITS + (hashed & 15)


@final
class Readers:
    """The readers of the host *me*. Thread-safe unless a method requires a lock."""

    __slots__ = ("_header", "_me", "_rows", "_tables")

    def __init__(self, tables: CoherenceTables, me: int) -> None:
        self._tables = tables
        self._header = tables.header
        self._rows = tables.rows
        self._me = me

    def register(self, row: int, hashed: int) -> None:
        """Record that a host has a copy of a key. Requires the segment's lock."""
        self._tables.interest[hashed >> BUCKET_SHIFT] |= _host_bit(row) | _key_bit(
            hashed
        )

    def list_registered(self, hashed: int) -> list[int]:
        """Return the hosts that may have copied a key since its last write."""
        tables, rows = self._tables, self._rows
        interest = tables.interest[hashed >> BUCKET_SHIFT] if tables.is_active else 0
        return [
            rows[row + Row.STORE]
            for row in tables.list_rows()
            if interest & _key_bit(hashed) and interest & _host_bit(row)
        ]

    def record_write(self, hashed: int, now: float) -> None:
        """Log the readers of a key before it changes. Requires the segment's lock."""
        tables, bucket = self._tables, hashed >> BUCKET_SHIFT
        if not self._header[Header.ROWS] or not tables.interest[bucket] & _key_bit(
            hashed
        ):
            return
        interest = tables.interest[bucket]
        _, earlier, owed = self._find_owed(bucket, int(now * 1000))
        for row in owed:
            interest |= _host_bit(row) | earlier & ~_HOSTS
        segment = self._find_segment(bucket)
        head = self._header[Header.HEADS + segment]
        at = 2 * (segment * LOG_RECORDS + head % LOG_RECORDS)
        # In this order, a writer that is killed leaves the readers registered.
        tables.logs[at], tables.logs[at + 1] = bucket, interest
        self._header[Header.HEADS + segment] = head + 1
        tables.last[bucket] = head + 1 & _U32
        tables.interest[bucket] = 0

    def _find_segment(self, bucket: int) -> int:
        return bucket * self._tables.segments // BUCKETS

    def _find_owed(self, bucket: int, now_ms: int) -> tuple[int, int, list[int]]:
        """Return a bucket's `last`, that record's interest, and its owed rows."""
        tables, rows, segment = self._tables, self._rows, self._find_segment(bucket)
        last = tables.last[bucket]
        if not last:
            return 0, 0, []
        at = 2 * (segment * LOG_RECORDS + (last - 1) % LOG_RECORDS)
        interest = tables.logs[at + 1]
        head = self._header[Header.HEADS + segment]
        later = head - last & _U32
        if later >= LOG_RECORDS - 1:
            interest = _U64  # The record was overwritten.
        owed = [
            row
            for row in tables.list_rows()
            if interest & _host_bit(row)
            and rows[row + Row.GRANTED_UNTIL] > now_ms
            and rows[row + Row.ACKNOWLEDGED + segment] + later < head
        ]
        return last, interest, owed

    def find_holders(self, hashed: int, now: float) -> Holders | None:
        """Return the hosts that the writer of a key must tell after its write."""
        if not self._header[Header.ROWS]:
            return None
        rows, now_ms = self._rows, int(now * 1000)
        record, until = 0, self.settle(now)
        if until > now_ms:
            owed = [
                row
                for row in self._tables.list_rows()
                if rows[row + Row.IS_LISTED] or rows[row + Row.GRANTED_UNTIL] > now_ms
            ]
        else:
            last, interest, owed = self._find_owed(hashed >> BUCKET_SHIFT, now_ms)
            record, owed = (
                self._name_record(last),
                owed if interest & _key_bit(hashed) else [],
            )
        if not owed:
            return None
        until = max(until, *(rows[row + Row.GRANTED_UNTIL] for row in owed))
        stores = tuple(rows[row + Row.STORE] for row in owed)
        wait_ms = min(until - now_ms, _LEASE_MS + _GRANT_AHEAD_MS)
        return Holders(stores, record, wait_ms / 1000)

    def _name_record(self, position: int) -> int:
        return (position ^ self._me) & _U32

    def start_epoch(self) -> None:
        """End all copies of this host's entries. This needs no lock."""
        self._header[Header.EPOCH] = draw_number()

    def settle(self, now: float) -> int:
        """Return the millisecond at which the leases of earlier epochs have ended."""
        header, epoch = self._header, self._header[Header.EPOCH]
        if header[Header.UNSURE_EPOCH] != epoch:
            header[Header.UNSURE_UNTIL] = max(int(now * 1000), 0) + _LEASE_MS
            header[Header.UNSURE_EPOCH] = epoch
        return header[Header.UNSURE_UNTIL]

    def bar(self, store: int, now: float) -> None:
        """Refuse leases to a host for a while, because writers cannot reach it."""
        if (row := self._tables.find_row(store)) is not None:
            self._rows[row + Row.BARRED_UNTIL] = max(int((now + BAR_SECONDS) * 1000), 0)

    def count(self, now: float) -> int:
        """Return the number of hosts that have a lease."""
        ends = (self._rows[row + Row.GRANTED_UNTIL] for row in self._tables.list_rows())
        return sum(end > now * 1000 for end in ends)

    def renew(self, row: int, cursor: bytes, now: float, lock: Lock) -> Renewal | None:
        """Renew a host's lease, before any of its keys is read; None if it gets none.

        *lock* is that of the shared part. It keeps a paused process from shortening a
        lease that a sibling has extended.
        """
        rows, header, now_ms = self._rows, self._header, int(now * 1000)
        if not rows[row + Row.IS_LISTED] or rows[row + Row.BARRED_UNTIL] > now_ms:
            return None
        if rows[row + Row.GRANTED_UNTIL] < now_ms + _LEASE_MS:
            if not lock.try_lock():
                return None
            try:
                until = now_ms + _LEASE_MS + _GRANT_AHEAD_MS
                rows[row + Row.GRANTED_UNTIL] = max(
                    rows[row + Row.GRANTED_UNTIL], until
                )
            finally:
                lock.free()
        heads = header[Header.HEADS : Header.HEADS + self._tables.segments].tolist()
        current = array("Q", [header[Header.EPOCH] ^ rows[row + Row.SERIAL], *heads])
        encoded, records = current.tobytes(), None
        if len(cursor) == len(encoded) and cursor[:8] == encoded[:8]:
            records = self._read_log(row, array("Q", cursor[8:]), heads)
        return Renewal(encoded, records)

    def _read_log(self, row: int, seen: array[int], heads: list[int]) -> bytes | None:
        """Return a host's records after *seen*; None if some were overwritten."""
        logs, bit, records = self._tables.logs, _host_bit(row), array("I")
        for segment, (start, head) in enumerate(zip(seen, heads, strict=True)):
            if not 0 <= head - start < LOG_RECORDS:
                return None
            self._rows[row + Row.ACKNOWLEDGED + segment] = start
            for position in range(start, head):
                at = 2 * (segment * LOG_RECORDS + position % LOG_RECORDS)
                if logs[at + 1] & bit:
                    records.extend(
                        (logs[at] % BUCKETS, self._name_record(position + 1))
                    )
            if self._header[Header.HEADS + segment] - start >= LOG_RECORDS:
                return None
        return records.tobytes()
