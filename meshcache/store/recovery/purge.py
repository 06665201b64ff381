"""Remove entries that may be stale, ahead of their owner or in its absence.

A purge of whole partitions does not count as a write.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Container, Iterable
from functools import partial
from itertools import compress, count, groupby
from mmap import mmap
from typing import Final

from meshcache.clock import LocalDelay
from meshcache.hashing import VARIANT, key_hash, partition_of
from meshcache.store.changes import Clock
from meshcache.store.entries import Entries
from meshcache.store.layout import WAYS
from meshcache.store.partitions import State, pack
from meshcache.store.record import Carried
from meshcache.store.recovery.lineage import GAP_MARGIN, Lineage
from meshcache.store.recovery.log import Progress
from meshcache.store.recovery.outbox import Outbox
from meshcache.store.segment import Code
from meshcache.store.store import Store, StoreSteps
from meshcache.wire.fields import expiry_of
from meshcache.wire.messages import Change
from meshcache.wire.requests import AWAY, BUSY, HIT, LATE

STEP_BYTES: Final = 64_000
"""Bytes of entries that are checked between two pauses."""

STEP_SLOTS: Final = 1024
STEP_PAUSE: Final = 0.0001

BACKDATING: Final = 600.0
"""Seconds ago at which a purged entry has expired. A reader whose clock reading is
older than the expiry would take the empty entry for a value."""


def purge(
    store: Store,
    partitions: Collection[int],
    is_suspect: Callable[[Carried], bool],
    read_clock: Callable[[], Clock],
    on_purged: Callable[[dict[bytes, int]], object] = lambda _versions: None,
) -> StoreSteps[set[int]]:
    """Expire the suspect entries of *partitions*; return the partitions changed.

    An entry is replaced by an expired one of the same version. So a newer write is left
    alone, and a host that still has that version can hand it back. *on_purged* gets
    the versions of those in partitions that this host serves, a batch at a time.
    """
    bits, cursor, changed = pack(partitions), 0, set[int]()
    while partitions:
        clock = read_clock()
        cursor, entries = store.walk(cursor, bits, clock.now, STEP_BYTES)
        unserved, served = list[bytes](), dict[bytes, int]()
        for key, _, version, _ in filter(is_suspect, entries):
            changed.add(partition := partition_of(key_hash(key)))
            if store.shared.is_served(partition):
                yield from expire(store, key, version, clock)
                served[key] = version
            if not store.shared.is_served(partition):
                unserved.append(key)
        if unserved:
            yield from _retire(store, unserved)
        if served:
            on_purged(served)
        if not cursor:
            break
        yield LocalDelay(STEP_PAUSE)
    store.request_push()
    return changed


def expire(store: Store, key: bytes, version: int, clock: Clock) -> StoreSteps[None]:
    """Store an expired entry, which keeps out the versions before *version*."""
    # The store only merges entries that are alive at the time it is given.
    past = max(clock.now - BACKDATING, min(clock.now, 1.0))
    code = yield from store.merge((key, b"", version, past), past - 1, clock.wall_ns)
    if code == Code.TOO_LARGE:
        store.invalidate_partitions((partition_of(key_hash(key)),), clock.wall_ns)


def _retire(store: Store, keys: list[bytes]) -> StoreSteps[None]:
    """Flag entries of partitions that another host serves as dead."""

    def retire(number: int, group: list[bytes]) -> None:
        entries = _view_entries(store, number)
        for key in group:
            hashed = key_hash(key)
            _, offset = entries.find(key, hashed)
            if offset and not store.accepts_writes(hashed):
                entries.retire(offset)

    for number, group in groupby(keys, lambda key: key_hash(key) >> store.shift):
        yield from store.with_segment_lock(number, partial(retire, number, [*group]))


def _view_entries(store: Store, number: int) -> Entries:
    memory = store.headers[number].obj
    assert isinstance(memory, mmap)
    return Entries(store.shared, memory)


def remove_loads(
    store: Store, lineage: Lineage, partitions: Container[int], since: int
) -> StoreSteps[None]:
    """Remove the entries after version *since* that no write of this host has stored.

    Unlike a purge, this takes expired ones too and leaves no version behind, which
    would keep another host's older entry out.
    """
    removed = store.shared.removed

    def remove(number: int, steps: list[int]) -> None:
        entries, first = _view_entries(store, number), steps.pop()
        used = entries.index.count_sets() * WAYS
        if (end := min(first + STEP_SLOTS, used)) < used:
            steps.append(end)
        for slot in compress(count(first), entries.offsets[first:end]):
            key = entries.key_at(offset := entries.offsets[slot])
            if not key or (version := entries.stamp_at(offset)[0]) <= since:
                continue
            partition = partition_of(hashed := key_hash(key))
            is_written = lineage.get(partition).may_supersede(hashed, version)
            if partition in partitions and not is_written:
                last_write = removed[partition]
                entries.unlink(slot)
                removed[partition] = last_write

    for number in range(len(store.segments)):
        steps = [0]
        while steps:
            yield from store.with_segment_lock(number, partial(remove, number, steps))
            yield LocalDelay(STEP_PAUSE)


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


def update_backup(store: Store, change: Change, clock: Clock) -> StoreSteps[bool]:
    """Apply a write to its key's backup, if that is here, ahead of the owner's stream.

    Its `when` is its version, or 0 for a removal whose version is unknown. A partition
    that this host has released counts as its new owner's backup.

    Returns:
        False if the value may be older than a removal that is forgotten.
    """
    key, value, ttl_ms, _, version = change
    hashed = key_hash(key)
    state = store.shared.get_state(partition_of(hashed))
    if version >= Code.VERSION and (state is State.BACKUP or state is State.LEAVING):
        expires = expiry_of(ttl_ms, clock.now) if ttl_ms else 0.0
        code = yield from store.merge((key, value, version, expires), *clock)
        store.check_log(hashed >> store.shift)
        if code == Code.TOO_LARGE:  # The older value must go all the same.
            yield from _retire(store, [key])
        return code != Code.LATE
    if state is State.BACKUP:
        yield from remove_replica(store, key, clock)
    return True


def accept_changes(
    store: Store, owner: int, changes: Iterable[Change], clock: Clock, *, is_late: bool
) -> StoreSteps[int]:
    """Back up the changes that the host *owner* has executed, and return a status.

    Returns:
        `HIT` if that is done; `AWAY` if the next owner may lack one of them;
        `LATE` if a value came too late; `BUSY` if this host serves a key without it.
    """
    row, status = store.backups.find_row(owner), HIT
    for change in changes:
        key, hashed, version = change.key, key_hash(change.key), change.when
        is_refused = is_late and bool(change.ttl_ms)
        if not is_refused:
            is_refused = not (yield from update_backup(store, change, clock))
        state = store.shared.get_state(partition_of(hashed))
        # The owner may have been replaced since the write, and have returned. A later
        # version is then no proof that the write has counted.
        may_be_replaced = is_late and row and version < row.lost_version + GAP_MARGIN
        if (
            may_be_replaced
            and version
            and (state is State.AWAY or store.read_version(key, hashed) > version)
        ):
            return AWAY
        if state is State.AWAY or not version:
            continue
        if row is not None and row.is_dead:
            # A partition that has been handed on since may have left without it.
            is_kept = state is not State.LEAVING
            if not is_kept or store.read_version(key, hashed) != version:
                return AWAY
        elif is_refused or store.accepts_writes(hashed):
            stored = store.read_version(key, hashed)
            if stored < version and (stored or change.ttl_ms):
                status = LATE if is_refused else BUSY
    return status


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
            store.request_push(hashed)


def remove_queued(
    store: Store, outbox: Outbox, partitions: Container[int], clock: Clock
) -> StoreSteps[None]:
    """Remove the keys of *partitions* whose deletes are in the outbox."""
    records = outbox.keys.read() if outbox.has_pending else ()
    queued = (e.record.name for e in records if e.progress is Progress.PENDING)
    keys = [key for key in queued if partition_of(key_hash(key)) in partitions]
    return remove_keys(store, keys, clock)
