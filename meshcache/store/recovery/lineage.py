"""The write history of each partition on this host.

After a split, both sides have entries of one partition. An entry that only one of them
has is stale if the other has written its key since, and valid otherwise. A deleted or
evicted key leaves no entry to compare with, so each side keeps a `WriteHistory`.

A partition that was opened because its owner disappeared starts with an empty history
and a *gap*: the old owner's writes are unknown. A gap removes nothing by itself. It
counts only against a host that was out of reach while the old owner was still running,
and only if the old owner does not come back with its own history.

A *receipt* identifies another side's entries that this host has merged. That side drops
them when it gets the confirmation, which a second claim can cross. Merging the reply
would discard the written keys again, with nowhere to restore them from. Until it has
its receipt, a merge that begins by discarding entries is recorded as *unfinished*.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple, final

from meshcache.clock import version_at
from meshcache.hashing import PARTITIONS
from meshcache.store.history import written_bits
from meshcache.store.layout import CLOSED
from meshcache.store.partitions import floor_of, pack, unpack
from meshcache.store.shared import Shared
from meshcache.wire.recovery import MAX_GAPS, HistoryGap

LINEAGE_BYTES: Final = 4 * 8 * PARTITIONS

GAP_MARGIN: Final = version_at(30 * 10**9)
"""How long after the last contact a lost owner may still have accepted writes."""

SATURATED_BITS: Final = 24
"""A filter with more bits set matches over 5 % of the keys that were not written."""

_UNFINISHED: Final = 2
"""It takes the place of the latest receipt. Receipts are odd."""


class WriteHistory(NamedTuple):
    """Which keys of a partition may have been set or deleted, and until when.

    Attributes:
        horizon: up to this version, any key.
        last_write: up to this version, the keys in the filter.
        written: a Bloom filter of keys.
    """

    horizon: int = 0
    last_write: int = 0
    written: int = 0

    def may_supersede(self, hashed: int, version: int) -> bool:
        """Return whether a key may have been written at or after *version*."""
        if version <= self.horizon:
            return True
        return version <= self.last_write and not written_bits(hashed) & ~self.written

    def union(self, other: WriteHistory) -> WriteHistory:
        """Return a history that has the writes of both."""
        if other is NO_WRITES:
            return self
        return WriteHistory(
            max(self.horizon, other.horizon),
            max(self.last_write, other.last_write),
            self.written | other.written,
        )


NO_WRITES: Final = WriteHistory()


def widen_by_gaps(
    histories: dict[int, WriteHistory], gaps: Iterable[HistoryGap]
) -> dict[int, WriteHistory]:
    """Return *histories* with their horizons raised over the gaps that were missed."""
    widened = histories.copy()
    for gap in gaps:
        if not gap.missed:
            continue
        unknown = WriteHistory(gap.version + GAP_MARGIN)
        for partition in unpack(gap.partitions):
            if partition in widened:
                widened[partition] = widened[partition].union(unknown)
    return widened


@final
class Lineage:
    """The histories and gaps of all partitions. Writers hold the segment's lock."""

    __slots__ = ("_gap_stores", "_gap_versions", "_horizons", "_receipts", "_shared")

    def __init__(self, shared: Shared, memory: memoryview) -> None:
        words = memory.cast("Q")
        self._shared = shared
        self._horizons = words[:PARTITIONS]
        self._gap_versions = words[PARTITIONS : 2 * PARTITIONS]
        self._gap_stores = words[2 * PARTITIONS : 3 * PARTITIONS]
        self._receipts = words[3 * PARTITIONS :]

    def get(self, partition: int) -> WriteHistory:
        """Return the history of a partition that this host holds or is handing over."""
        shared = self._shared
        word, horizon = shared.floors[partition], self._horizons[partition]
        # A sibling may have dropped the partition just now. That is not a write.
        floor = 0 if word == CLOSED else floor_of(word)
        written = shared.written[partition]
        if not (floor or horizon or written):
            return NO_WRITES
        return WriteHistory(max(horizon, floor - 1), shared.removed[partition], written)

    def reset(self, partition: int, horizon: int = 0) -> None:
        """Start a new history."""
        self._horizons[partition], self._receipts[partition] = horizon, 0
        self._shared.removed[partition] = self._shared.written[partition] = 0

    def add(self, partition: int, history: WriteHistory) -> None:
        """Add the writes that another side has seen."""
        if history is not NO_WRITES:
            shared, horizons = self._shared, self._horizons
            horizons[partition] = max(horizons[partition], history.horizon)
            last_write = max(shared.removed[partition], history.last_write)
            shared.removed[partition] = last_write
            shared.written[partition] |= history.written

    def add_receipt(self, partition: int, receipt: int) -> None:
        """Record a receipt of 32 bits. A partition keeps its latest two."""
        self.end_merge(partition)
        self._receipts[partition] = self._receipts[partition] % 2**32 << 32 | receipt

    def has_receipt(self, partition: int, receipt: int) -> bool:
        """Return whether this host has merged the entries with this receipt."""
        return receipt in divmod(self._receipts[partition], 2**32)

    def begin_merge(self, partition: int) -> None:
        """Record that entries are discarded, which another side may restore."""
        self.add_receipt(partition, _UNFINISHED)

    def has_unfinished_merge(self, partition: int) -> bool:
        """Return whether no merge has ended since `begin_merge`."""
        return self._receipts[partition] % 2**32 == _UNFINISHED

    def end_merge(self, partition: int) -> None:
        """Record that the discarded entries stay so."""
        if self.has_unfinished_merge(partition):
            self._receipts[partition] >>= 32

    def find_saturated(self, partitions: Iterable[int], before: int) -> list[int]:
        """Return partitions with a full filter, and no gap after version *before*."""
        written, gaps = self._shared.written, self._gap_versions
        return [
            partition
            for partition in partitions
            if written[partition].bit_count() > SATURATED_BITS
            and gaps[partition] < before
        ]

    def add_gap(self, partitions: Iterable[int], version: int, store: int) -> None:
        """Record that an owner was lost. A partition keeps only its latest gap."""
        versions, stores = self._gap_versions, self._gap_stores
        for partition in partitions:
            if versions[partition] < version:
                stores[partition], versions[partition] = store, version

    def find_lost_owner(self, partition: int) -> int:
        """Return the store id of a partition's gap; 0 if it has none."""
        return self._gap_versions[partition] and self._gap_stores[partition]

    def clear_gaps(self, partitions: Iterable[int]) -> None:
        """Forget the gaps of partitions that come with another host's history."""
        versions = self._gap_versions
        for partition in partitions:
            versions[partition] = 0

    def list_gaps(
        self, partitions: Iterable[int], was_missed: Callable[[int, int], bool]
    ) -> tuple[HistoryGap, ...]:
        """Return the latest gaps; *was_missed* takes a gap's version and store."""
        groups: dict[tuple[int, int], list[int]] = {}
        versions, stores = self._gap_versions, self._gap_stores
        for partition in partitions:
            if version := versions[partition]:
                groups.setdefault((version, stores[partition]), []).append(partition)
        return tuple(
            HistoryGap(*gap, was_missed(*gap), pack(groups[gap]))
            for gap in sorted(groups, reverse=True)[:MAX_GAPS]
        )
