"""Remove entries that may be stale, ahead of their owner or in its absence.

A purge of whole partitions does not count as a write.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable
from functools import partial
from itertools import groupby
from mmap import mmap
from typing import Final

from meshcache.clock import LocalDelay
from meshcache.hashing import VARIANT, key_hash, partition_of
from meshcache.store.changes import Clock
from meshcache.store.entries import Entries
from meshcache.store.partitions import State, pack
from meshcache.store.record import Carried
from meshcache.store.recovery.log import Progress
from meshcache.store.recovery.outbox import Outbox
from meshcache.store.segment import Code
from meshcache.store.store import Store, StoreSteps
from meshcache.wire.fields import expiry_of
from meshcache.wire.messages import Item

STEP_BYTES: Final = 64_000
"""Bytes of entries that are checked between two pauses."""

STEP_PAUSE: Final = 0.0001

BACKDATING: Final = 600.0
"""Seconds ago at which a purged entry has expired. A reader whose clock reading is
older than the expiry would take the empty entry for a value."""


def purge(
    store: Store,
    partitions: Collection[int],
    is_suspect: Callable[[Carried], bool],
    read_clock: Callable[[], Clock],
) -> StoreSteps[set[int]]:
    """Expire the suspect entries of *partitions*; return the partitions changed.

    An entry is replaced by an expired one of the same version. So a newer write is left
    alone, and a host that still has that version can hand it back.
    """
    bits, cursor, changed = pack(partitions), 0, set[int]()
    while partitions:
        now, wall_ns = read_clock()
        cursor, entries = store.walk(cursor, bits, now, STEP_BYTES)
        unserved: list[bytes] = []
        past = max(now - BACKDATING, min(now, 1.0))
        for key, _, version, _ in filter(is_suspect, entries):
            # The store only merges entries that are alive at the time that it is given.
            code = yield from store.merge((key, b"", version, past), past - 1, wall_ns)
            partition = partition_of(key_hash(key))
            changed.add(partition)
            if code == Code.TOO_LARGE:
                store.invalidate_partitions((partition,), wall_ns)
            elif code == Code.AWAY:
                unserved.append(key)
        if unserved:
            yield from _retire(store, unserved)
        if not cursor:
            break
        yield LocalDelay(STEP_PAUSE)
    store.notify_watchers()
    return changed


def _retire(store: Store, keys: list[bytes]) -> StoreSteps[None]:
    """Flag entries of leaving partitions as dead, as nothing can be written there."""

    def retire(number: int, group: list[bytes]) -> None:
        memory = store.headers[number].obj
        assert isinstance(memory, mmap)
        entries = Entries(store.shared, memory)
        for key in group:
            hashed = key_hash(key)
            _, offset = entries.find(key, hashed)
            if offset and not store.accepts_writes(hashed):
                entries.retire(offset)

    for number, group in groupby(keys, lambda key: key_hash(key) >> store.shift):
        yield from store.with_segment_lock(number, partial(retire, number, [*group]))


# --- Remove keys on this host before their owner has deleted them -------------------
#
# The outbox hides only the values of other hosts. So a key that it has queued must be
# gone by the time that this host serves its partition.


def remove_replica(store: Store, key: bytes, clock: Clock) -> StoreSteps[None]:
    """Replace a key's replica by a tombstone that any later write overrides."""
    replica = store.get_any_state(key, clock.now)
    if replica is not None or key.startswith(VARIANT):  # Other variants go too.
        version = 1 if replica is None else replica.version + 1
        yield from store.merge((key, b"", version, 0.0), *clock)


def update_backup(store: Store, change: Item, clock: Clock) -> StoreSteps[None]:
    """Apply a write to its key's backup, if that is here, ahead of the owner's stream.

    Its `when` is its version, or 0 for a removal whose version is unknown.
    """
    key, value, ttl_ms, _, version = change
    if store.shared.get_state(partition_of(key_hash(key))) is not State.BACKUP:
        return
    if version >= Code.VERSION:
        expires = expiry_of(ttl_ms, clock.now) if ttl_ms else 0.0
        yield from store.merge((key, value, version, expires), *clock)
    else:
        yield from remove_replica(store, key, clock)


def remove_keys(store: Store, keys: Iterable[bytes], clock: Clock) -> StoreSteps[None]:
    """Remove those *keys* that this host serves, or has a replica of."""
    for key in keys:
        hashed = key_hash(key)
        if store.shared.get_state(partition_of(hashed)) in {
            State.BACKUP,
            State.PRECOPY,
        }:
            yield from remove_replica(store, key, clock)
        if store.accepts_writes(hashed):
            yield from store.write(key, hashed, None, 0.0, *clock)


def remove_queued(
    store: Store, outbox: Outbox, partitions: Container[int], clock: Clock
) -> StoreSteps[None]:
    """Remove the keys of *partitions* whose deletes are in the outbox."""
    records = outbox.keys.read() if outbox.has_pending else ()
    queued = (e.record.name for e in records if e.progress is Progress.PENDING)
    keys = [key for key in queued if partition_of(key_hash(key)) in partitions]
    return remove_keys(store, keys, clock)
