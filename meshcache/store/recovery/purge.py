"""Discard entries that may be stale, without counting that as a write."""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial
from itertools import groupby
from mmap import mmap
from typing import Final

from meshcache.hashing import key_hash, partition_of
from meshcache.store.changes import Clock
from meshcache.store.entries import Entries
from meshcache.store.partitions import pack
from meshcache.store.record import Carried
from meshcache.store.segment import Code
from meshcache.store.store import Store, StoreSteps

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
        yield STEP_PAUSE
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
