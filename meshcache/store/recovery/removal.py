"""Remove keys on this host before their owner has deleted them.

The outbox hides only the values of other hosts. So a key that it has queued must be
gone by the time that this host serves its partition.
"""

from __future__ import annotations

from collections.abc import Container, Iterable

from meshcache.hashing import VARIANT, key_hash, partition_of
from meshcache.store.changes import Clock
from meshcache.store.partitions import State
from meshcache.store.recovery.log import Progress
from meshcache.store.recovery.outbox import Outbox
from meshcache.store.segment import Code
from meshcache.store.store import Store, StoreSteps
from meshcache.wire.fields import expiry_of
from meshcache.wire.messages import Item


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
