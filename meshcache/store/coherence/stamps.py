"""The words against which a host validates its copies, and near entries made of them.

A reader notes a bucket's stamp *before* it sends a request, and the copy is valid while
the stamp is unchanged. So an invalidation that overtakes the reply still wins.

A stamp is an unused number, above the id of the log record that changed it. A record
arrives twice, from its writer and with the next renewal, and the second time must not
end a copy that was fetched in between. Changing a stamp needs no lock.
A clear replaces only the id; see seals.py.
"""

from __future__ import annotations

import sys
from array import array
from collections.abc import Iterable
from itertools import count
from typing import Final, final

from meshcache.store.coherence.tables import (
    BUCKET_SHIFT,
    BUCKETS,
    PARTITION_BUCKETS,
    CoherenceTables,
    draw_number,
)

_U32: Final = 0xFFFF_FFFF


@final
class CopyStamps:
    """The stamps of one host. Thread-safe."""

    __slots__ = ("_numbers", "_tables")

    def __init__(self, tables: CoherenceTables) -> None:
        self._tables = tables
        self._numbers = count(draw_number())

    def _draw(self) -> int:
        return (next(self._numbers) & _U32) << 32

    def invalidate(self, hashed: int, record: int = 0) -> None:
        """End the copies in a key's bucket, unless this *record* has done so."""
        if self._tables.is_active:
            self._change(hashed >> BUCKET_SHIFT, record)

    def apply(self, records: bytes) -> None:
        """Invalidate buckets, given as in `Renewal.records`."""
        words = memoryview(records).cast("I") if self._tables.is_active else ()
        for bucket, record in zip(words[::2], words[1::2], strict=True):
            self._change(bucket % BUCKETS, record)

    def _change(self, bucket: int, record: int) -> None:
        stamps = self._tables.stamps
        if not record or stamps[bucket] & _U32 != record:
            stamps[bucket] = self._draw() | record

    def reset(self, partitions: Iterable[int]) -> None:
        """End the copies in whole partitions."""
        if not self._tables.is_active:
            return
        stamps, size = self._tables.stamps, PARTITION_BUCKETS
        words = array("Q", [self._draw()]) * size
        for partition in partitions:
            stamps[partition * size : (partition + 1) * size] = words

    def note_clear(self, number: int) -> None:
        """Give every stamp a clear *number*. A write's upper half stays as it is."""
        if self._tables.is_active:
            halves = self._tables.stamps.cast("B").cast("I")
            halves[sys.byteorder == "big" :: 2] = array("I", [number]) * BUCKETS

    def reset_all(self) -> None:
        """End all copies."""
        if self._tables.is_active:
            self._tables.stamps[:] = array("Q", [self._draw()]) * BUCKETS
