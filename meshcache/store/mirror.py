"""Copy a segment to one of another size, while processes write to it.

The copy is made in *rounds* over the source's index, of which only the last holds the
source's lock. A table, `placed`, has the offset of each slot's copy. A round compares
each entry's header with that of its copy, removes the copy if they differ, and copies
the entries that have none. So the last round leaves an exact copy, whatever has changed
an entry in between, and it is short, because it has little left to copy.

The target never evicts or moves an entry, so those offsets stay valid. What does not
fit is left out, which is why the first rounds take the best entries (worth.py).

`native/mirror.h` is the compiled version.
"""

from __future__ import annotations

from array import array
from itertools import compress, count
from operator import or_
from typing import Final, NamedTuple

from meshcache.codec.envelope import tags_of
from meshcache.store.accounts import PINNED, Worth
from meshcache.store.counters import Counted
from meshcache.store.entries import Entries
from meshcache.store.layout import UNIT, WAYS, Ring, Words
from meshcache.store.record import (
    FIXED,
    FIXED_BYTES,
    RETIRED,
    account_of,
    encode,
    hash_of,
)
from meshcache.store.rings import FULL, RESERVE, TOO_LARGE

SLOTS_PER_STEP: Final = 1 << 15
_U64: Final = 2**64 - 1

_SPARE_PART: Final = 64
"""The copy keeps a few 64ths of the new main ring free, so that later and more valuable
entries still fit."""


class Round(NamedTuple):
    """One pass over the source's index.

    Attributes:
        wanted: a byte for each slot, which is 0 to skip it; empty to visit all.
        since: the source's newest version when the first round began.
        now: monotonic seconds.
        is_last: whether the caller holds the source's lock.
    """

    wanted: bytes
    since: int
    now: float
    is_last: bool


def mirror(
    source: Entries, target: Entries, placed: array[int], terms: Round, first: int
) -> tuple[int, int, int]:
    """Run one step of a round, from the slot *first* on.

    The last round is one step. Writers wait for it, and between two steps the compiled
    version would have to queue for the GIL.

    Returns:
        the next slot; a code; and in the last round, how many live entries did not fit.
        The code is 0, `RESERVE` plus the ring of the target that must grow first, or in
        the last round `TOO_LARGE` if a held lock does not fit.
    """
    lost = 0
    while True:
        if terms.is_last:  # Show waiting writers that this process is not paused.
            source.words[Words.TURNS] = source.words[Words.TURNS] + 1 & _U64
        first, code, more = _mirror_slots(source, target, placed, terms, first)
        lost += more
        if code or first == len(placed) or not terms.is_last:
            return first, code, lost


def _mirror_slots(
    source: Entries, target: Entries, placed: array[int], terms: Round, first: int
) -> tuple[int, int, int]:
    end, lost = min(first + SLOTS_PER_STEP, len(placed)), 0
    used = source.index.count_sets() * WAYS
    visits = terms.wanted[first:end] or map(
        or_, source.offsets[first:end], placed[first:end]
    )
    for slot in compress(count(first), visits):
        offset = source.offsets[slot] if slot < used else 0
        offset = offset if offset < source.end else 0
        if placed[slot]:
            if offset and _read_header(source, offset) == _read_header(
                target, placed[slot]
            ):
                continue
            _remove_copy(target, placed[slot])
            placed[slot] = 0
        if not offset:
            continue
        stored = target.count_entries()
        if source.is_live_at(offset, terms.now):
            code, placed[slot] = _copy(source, target, terms, offset, source.uses[slot])
            is_lock = account_of(source.metas[offset]) == PINNED
            if code >= RESERVE or (code and is_lock and terms.is_last):
                return slot, max(code, TOO_LARGE), lost
            if terms.is_last and stored == target.count_entries():
                lost += 1
        if terms.is_last and not placed[slot]:
            source.raise_removed(offset)
    return end, 0, lost


def _read_header(entries: Entries, offset: int) -> tuple[int, int, int, float]:
    """Return what identifies a record, without the flags that moving it changes."""
    meta, summed, version, expires = FIXED.unpack_from(
        entries.memory, entries.layout.units_at + UNIT * offset
    )
    return meta >> 16 << 16 | meta & RETIRED, summed, version, expires


def _remove_copy(target: Entries, offset: int) -> None:
    """Remove an entry without `unlink`, which needs the source's lock."""
    if (slot := target.slot_of(hash_of(target.key_at(offset)), offset)) >= 0:
        target.index.slots[slot] = 0
        target.count(Counted.ENTRIES, -1)
        target.discount(offset)
    # Another slot may have it as its copy, if a writer moved it during a round. With
    # this version and checksum, it equals no entry.
    target.metas[offset + 1] = target.metas[offset + 2] = 0


def _copy(
    source: Entries, target: Entries, terms: Round, offset: int, use: int
) -> tuple[int, int]:
    """Copy an entry; return 0 or why that was not done, and the copy's offset."""
    key = source.key_at(offset)
    entry = source.copy(offset, key) if key else None
    if entry is None or not entry.expires > terms.now:
        return 0, 0  # A writer has just replaced it.
    hashed, row = hash_of(key), target.accounts.open(key)
    size = FIXED_BYTES + len(key) + len(entry.value) + UNIT - 1 & -UNIT
    worth = source.accounts.judge(source.metas[offset])
    ring, code = target.small, target.small.test_fit(size, 0)
    if code == FULL:
        ring = target.main
        parts = _count_spare_parts(worth, is_recent=entry.version > terms.since)
        spare = ring.words[Ring.SIZE] // _SPARE_PART * parts
        code = ring.test_fit(size, max(ring.slack, spare))
    if code:
        return code, 0
    if old := target.find(key, hashed)[1]:  # The source has it in another slot now.
        _remove_copy(target, old)
    first = target.index.find_set(hashed, target.index.count_sets()) * WAYS
    slot = target.find_free_slot(first)
    if slot < 0 and worth >= Worth.RESERVED and terms.is_last:
        slot = _displace(target, first, worth)
    if slot < 0:
        return TOO_LARGE, 0
    copied = ring.append(encode(key, entry, row), size)
    target.accounts.note_write(row, terms.now)
    target.link(slot, hashed, copied, use, tagged=bool(tags_of(entry.value)))
    return 0, copied


def _count_spare_parts(worth: int, *, is_recent: bool) -> int:
    """Return how many 64ths an entry leaves free. A recent one came during the copy."""
    if worth == Worth.LOCK:
        return 0
    parts = 3 if worth == Worth.RESERVED else 4
    return parts - 2 if is_recent else parts


def _displace(target: Entries, first: int, worth: int) -> int:
    """Empty a full set's last slot of less than that *worth*; return it, or -1."""
    for slot in reversed(range(first, first + WAYS)):
        if target.accounts.judge(target.metas[target.offsets[slot]]) < worth:
            target.unlink(slot)
            return slot
    return -1
