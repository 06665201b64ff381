"""Take over what an earlier release left in its store, after a reload.

Workers of two layouts share no store, and count as two hosts. The last old worker hands
its partitions over, unless it is killed, or exits before it has met a new one. Its
entries and undelivered invalidations then remain in a store that has no process. This
merges them into the running store, by the same rules as after a network split.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from meshcache.clock import monotonic, time_ns, version_at
from meshcache.hashing import PARTITIONS, key_hash, partition_of
from meshcache.host.discards import count_entries, warn_of_discard
from meshcache.host.files import remove_store
from meshcache.host.recovery import map_recovery
from meshcache.host.upgrade import (
    DAMAGED,
    OpenStore,
    convert,
    list_earlier_stores,
    lock_if_unused,
    supersede,
)
from meshcache.logs import Logger
from meshcache.store.changes import Clock
from meshcache.store.layout import INCOMPLETE, LEAVING_BIT
from meshcache.store.partitions import pack
from meshcache.store.record import Carried
from meshcache.store.recovery.log import Progress
from meshcache.store.recovery.outbox import Word
from meshcache.store.recovery.purge import purge
from meshcache.store.recovery.state import RecoveryState
from meshcache.store.store import LockUnavailable, Store, StoreSteps
from meshcache.wire.recovery import Extent, Invalidation

MERGE_SECONDS: Final = 20.0
"""Entries that are not copied within this time are lost."""
STEP_BYTES: Final = 64_000

_log = Logger("meshcache.store", defer=True)


def absorb_leftovers(store: Store, path: Path, open_store: OpenStore) -> None:
    """Merge and remove the unused stores of earlier releases. Call it regularly.

    Entries are merged only while no third host is involved, whose writes could be
    unknown to both stores.
    """
    for folder in list_earlier_stores(path):
        try:
            with lock_if_unused(folder) as unused:
                if unused:
                    _absorb(store, path, folder, open_store)
        except (*DAMAGED, LockUnavailable) as error:
            _log.warning("could not take over the entries of %s: %r", folder, error)


def _absorb(store: Store, path: Path, folder: Path, open_store: OpenStore) -> None:
    ours = RecoveryState(store, map_recovery(store, path), monotonic())
    is_alone = ours.outbox.cursors.read().keys() <= {supersede(folder)}
    if is_alone and any(floor & INCOMPLETE for floor in store.shared.floors):
        return  # This host has yet to notice that the other has gone.
    entries = count_entries(folder)
    try:
        if (old := convert(folder, open_store)) is None:
            return
        theirs = RecoveryState(old, map_recovery(old, folder), monotonic())
    finally:
        remove_store(folder)  # The mapped memory outlives the files.
    others = theirs.outbox.cursors.read().items()
    is_alone &= all(each.absent or host == store.shared.host for host, each in others)
    if not is_alone:
        warn_of_discard(folder, entries, "other hosts may have changed them since")
    for pause in _Merge(store, ours, old, theirs).run(entries=is_alone):
        time.sleep(pause)


def _read_clock() -> Clock:
    return Clock(monotonic(), time_ns())


class _Merge:
    """Merges the *old* store into *store*."""

    def __init__(
        self, store: Store, ours: RecoveryState, old: Store, theirs: RecoveryState
    ) -> None:
        self._store, self._ours, self._old, self._theirs = store, ours, old, theirs
        floors = enumerate(old.shared.floors)
        self._owned = {partition for partition, word in floors if word < LEAVING_BIT}
        age = monotonic() - ours.outbox.times[Word.CREATED_AT]
        # Earlier tag invalidations and clears cannot have missed this store.
        self._created = version_at(time_ns() - int(age * 1e9))

    def run(self, *, entries: bool) -> StoreSteps[None]:
        """Apply the old store's invalidations, and copy its *entries* if true."""
        store, outbox = self._store, self._ours.outbox
        undelivered = list(self._read_undelivered())
        if self._owned or undelivered:
            yield from purge(store, range(PARTITIONS), self._is_stale, _read_clock)
            store.invalidate_near(range(PARTITIONS))
        keys = [record.name for record in undelivered if record.extent is Extent.KEY]
        if entries and not self._theirs.outbox.must_discard:
            yield from self._copy_entries(set(keys))
        if keys:
            yield from outbox.queue_keys(keys, _read_clock())
        for record in undelivered:
            if record.extent is Extent.PARTITIONS:
                yield from outbox.queue_partitions(record.numbers, _read_clock())
            elif record.extent is not Extent.KEY:
                yield from outbox.log([record], monotonic(), Progress.PENDING)

    def _read_undelivered(self) -> Iterator[Invalidation]:
        outbox = self._theirs.outbox
        start = outbox.words[Word.SCANNED]
        if outbox.words[Word.PENDING_TO]:
            start = min(start, outbox.words[Word.PENDING_FROM])
        for logged in (*outbox.keys.read(), *outbox.broadcasts.read(start)):
            if logged.progress in {Progress.PENDING, Progress.SENDING}:
                yield logged.record

    def _is_stale(self, entry: Carried) -> bool:
        """Return whether the old store may have invalidated one of our entries."""
        key, value, version, _ = entry
        if self._old.shared.covers_load(max(version, self._created), key, value):
            return True
        hashed = key_hash(key)
        if (partition := partition_of(hashed)) not in self._owned:
            return False
        if (theirs := self._old.get(key, hashed, monotonic())) is not None:
            return theirs.version > version
        return self._theirs.lineage.get(partition).may_supersede(hashed, version)

    def _copy_entries(self, skipped: set[bytes]) -> StoreSteps[None]:
        store, lineage = self._store, self._ours.lineage
        cursor, bits, end = 0, pack(self._owned), monotonic() + MERGE_SECONDS
        while (now := monotonic()) < end:
            cursor, entries = self._old.walk(cursor, bits, now, STEP_BYTES)
            for entry in entries:
                key, value, version, _ = entry
                history = lineage.get(partition_of(hashed := key_hash(key)))
                if not (
                    key in skipped
                    or history.may_supersede(hashed, version)
                    or store.shared.covers_load(version, key, value)
                ):
                    yield from store.merge(entry, now, time_ns())
            if not cursor:
                return
