"""The layout of a host's recovery file: write histories, ledger and outbox."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from mmap import mmap
from typing import Final, TypeAlias, final

from meshcache.codec.envelope import tags_of
from meshcache.hashing import key_hash, list_caches, partition_of, strip_variant
from meshcache.model import store_of
from meshcache.native import view_shared
from meshcache.store.recovery.invalidator import Invalidator
from meshcache.store.recovery.ledger import LEDGER_BYTES, ReplicationState
from meshcache.store.recovery.lineage import LINEAGE_BYTES, Lineage
from meshcache.store.recovery.log import Log, Progress
from meshcache.store.recovery.outbox import OUTBOX_FIXED_BYTES, Outbox, Word
from meshcache.store.store import Store
from meshcache.wire.recovery import Extent

MIN_LOG_BYTES: Final = 128 << 10
MAX_LOG_BYTES: Final = 4 << 20
LOG_SHARE: Final = 64
"""Each of the outbox's two logs takes this fraction of the store's size."""


def recovery_bytes(max_bytes: int) -> int:
    """Return the size of the recovery file for a store of *max_bytes*."""
    log = min(max(max_bytes // LOG_SHARE & ~7, MIN_LOG_BYTES), MAX_LOG_BYTES)
    return LINEAGE_BYTES + LEDGER_BYTES + OUTBOX_FIXED_BYTES + 2 * log


@final
class RecoveryState:
    """One node's view of the recovery file."""

    __slots__ = ("invalidator", "ledger", "lineage", "outbox", "pending")

    def __init__(self, store: Store, memory: mmap, now: float) -> None:
        whole = view_shared(memory)
        self.lineage: Final = Lineage(store.shared, whole[:LINEAGE_BYTES])
        self.ledger: Final = ReplicationState(
            store.shared, whole[LINEAGE_BYTES:][:LEDGER_BYTES]
        )
        self.outbox: Final = Outbox(store, whole[LINEAGE_BYTES + LEDGER_BYTES :], now)
        self.pending: Final = PendingIndex(self.outbox)
        self.invalidator: Final = Invalidator(store, self.outbox)


# A process's index of the outbox: which values from other hosts are known stale.

_Subject: TypeAlias = tuple[Extent, bytes | int]


@dataclass(slots=True)
class _Index:
    """The positions of a log's records by subject, from `start` to `end`."""

    start: int = 0
    end: int = 0
    positions: dict[_Subject, set[int]] = field(default_factory=dict)

    def refresh(self, log: Log, start: int) -> _Index:
        """Return an index from *start* to the head. Threads may repeat each other."""
        start = max(start, log.tail)
        reusable = self.start <= start <= min(self.end, self.start + log.capacity)
        index = self if reusable else _Index(start, start)
        for record, position, end, _, _ in log.read(index.end):
            named = record.extent in {Extent.KEY, Extent.CACHE}
            for subject in (strip_variant(record.name),) if named else record.numbers:
                index.positions.setdefault((record.extent, subject), set()).add(
                    position
                )
            index.end = end
        return index

    def find_pending(self, log: Log, subjects: Iterable[_Subject]) -> Iterable[int]:
        """Yield the positions of the pending records about *subjects*."""
        for subject in subjects:
            for position in tuple(self.positions.get(subject, ())):
                logged = log.get(position)
                if logged is not None and logged.progress is Progress.PENDING:
                    yield position


@final
class PendingIndex:
    """Finds pending records without a lock. Thread-safe."""

    __slots__ = ("_broadcasts", "_keys", "_outbox", "_words")

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._words = outbox.words
        self._keys = _Index()
        self._broadcasts = _Index()

    def __bool__(self) -> bool:
        return self._words[Word.PENDING] != 0

    def find_key(self, key: bytes) -> Iterable[int]:
        """Yield the positions at which a key, or a variant of it, is queued."""
        log = self._outbox.keys
        self._keys = index = self._keys.refresh(log, 0)
        return index.find_pending(log, [(Extent.KEY, strip_variant(key))])

    def covers(self, key: bytes, value: bytes, host_id: bytes) -> bool:
        """Return whether the host *host_id* has yet to invalidate this value."""
        if any(True for _ in self.find_key(key)):
            return True
        cursor = self._outbox.cursors.read().get(store_of(host_id))
        if cursor is None or not cursor.behind or not self._words[Word.PENDING_TO]:
            return False
        log, start = self._outbox.broadcasts, self._words[Word.PENDING_FROM]
        self._broadcasts = index = self._broadcasts.refresh(log, start)
        subjects: list[_Subject] = [
            *((Extent.CACHE, cache) for cache in list_caches(key)),
            (Extent.PARTITIONS, partition_of(key_hash(key))),
            *((Extent.TAGS, tag) for tag in tags_of(value)),
        ]
        start = max(start, cursor.start)
        return any(position >= start for position in index.find_pending(log, subjects))

    def count(self) -> int:
        """Return the number of pending records."""
        records = [*self._outbox.keys.read()]
        if self._words[Word.PENDING_TO]:
            records += self._outbox.broadcasts.read(self._words[Word.PENDING_FROM])
        return sum(logged.progress is Progress.PENDING for logged in records)
