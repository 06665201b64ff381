"""The layout of a host's recovery file: write histories, ledger and outbox."""

from __future__ import annotations

from mmap import mmap
from typing import Final, final

from meshcache.native import view_shared
from meshcache.store.recovery.invalidator import Invalidator
from meshcache.store.recovery.ledger import LEDGER_BYTES, ReplicationState
from meshcache.store.recovery.lineage import LINEAGE_BYTES, Lineage
from meshcache.store.recovery.outbox import OUTBOX_FIXED_BYTES, Outbox
from meshcache.store.recovery.pending import PendingIndex
from meshcache.store.store import Store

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
