"""Incremental scans of a segment's index for dead entries.

Each call requires the segment's lock, and all but `recount` do a bounded amount of
work. `native/scans.h` is the compiled version.
"""

from __future__ import annotations

import re
from itertools import compress, count
from typing import Final

from meshcache.codec.envelope import tags_of
from meshcache.hashing import PARTITION_SHIFT
from meshcache.store.accounts import PINNED, UNASSIGNED, Worth
from meshcache.store.entries import Entries
from meshcache.store.layout import CLOSED, UNIT, WAYS, Ring, Words
from meshcache.store.record import (
    ACCOUNT_SHIFT,
    PAD,
    RETIRED,
    account_of,
    extent,
    hash_of,
)
from meshcache.store.tags import TagWord
from meshcache.store.worth import divide_memory

SURVEY_ENTRIES: Final = 64
_SURVEY_SETS: Final = 2048
"""A survey stops after this many entries or sets."""
_SURVEY_STRIDE: Final = 2_654_435_761
"""A prime above any number of sets, so successive surveys visit every set."""
_EVICTABLE_PART: Final = 12
"""The threshold lets the worst twelfth of the main ring's live bytes be evicted. A
smaller part would choose better, and relocate more entries for each eviction."""

SCAN_ENTRIES: Final = 256
_SCAN_SLOTS: Final = 65_536
"""A step of a scrub or sweep stops after this many entries or slots."""

_RECOUNT_PART: Final = 8
"""Reservations are recounted at most once while the heads advance by this part of the
main ring, which makes the cost of a recount small beside that of the writes."""

_U64: Final = 2**64 - 1
_NONZERO: Final = re.compile(rb"[^\0]")
_EMPTY_SET: Final = bytes(4 * WAYS)


def survey(entries: Entries, now: float) -> int:
    """Sample the index, retire the dead entries found, and return their number.

    The sample also sets the eviction threshold and the estimate of dead bytes, and
    each cache's share is brought up to date.
    """
    words, main = entries.words, entries.main
    if divide_memory(entries, now) and _is_recount_due(entries):
        recount(entries, now)
    samples: list[tuple[int, int]] = []
    retired = dead = kept = 0
    for slot in _pick_slots(entries):
        offset = entries.offsets[slot]
        meta = entries.metas[offset]
        size = 0 if offset < main.first else extent(meta)
        if meta & RETIRED:
            continue
        if not entries.is_live_at(offset, now):
            entries.count_if_expired(offset, now)
            entries.retire(offset)
            retired, dead = retired + 1, dead + size
        elif (worth := entries.accounts.judge(meta)) > Worth.REST:
            kept += size if worth < Worth.LOCK else 0
        elif size:
            samples.append((entries.policy.score(entries.uses[slot]), size))
    live = sum(size for _, size in samples)
    used = max(main.words[Ring.HEAD] - main.words[Ring.TAIL], 0)
    if words[Words.GARBAGE] > used:
        words[Words.GARBAGE] = 0
    unknown = used - words[Words.GARBAGE]
    # Only the index's sample covers the records that release 0.8 has written.
    hidden = dead and unknown // (dead + live + kept) * dead
    words[Words.HIDDEN] = max(hidden, _sample_dead_bytes(entries, now))
    threshold = total = 0
    for score, size in sorted(samples, reverse=True):
        if total * _EVICTABLE_PART >= live:
            break
        threshold, total = score, total + size
    words[Words.THRESHOLD] = threshold
    words[Words.SURVEY_CREDIT] = 0
    return retired


def _sum_heads(entries: Entries) -> int:
    return entries.small.words[Ring.HEAD] + entries.main.words[Ring.HEAD]


def _is_recount_due(entries: Entries) -> bool:
    """Return whether the heads have passed `RECOUNT_AT`, or were reset."""
    ahead = entries.words[Words.RECOUNT_AT] - _sum_heads(entries)
    return not 0 < ahead <= entries.main.words[Ring.SIZE] // _RECOUNT_PART


def recount(entries: Entries, now: float) -> None:
    """Retire all dead locks and reserved entries, so that their accounts are exact.

    If `Accounts.open` has asked for it, this also moves entries to their proper rows.
    """
    words, accounts, metas = entries.words, entries.accounts, entries.metas
    is_sorting = not words[Words.RECOUNT_AT]
    interval = entries.main.words[Ring.SIZE] // _RECOUNT_PART
    words[Words.RECOUNT_AT] = _sum_heads(entries) + interval & _U64
    used = entries.index.count_sets() * WAYS
    for first in range(0, used, _SCAN_SLOTS):
        # Show waiting writers that this one is not paused.
        words[Words.TURNS] = words[Words.TURNS] + 1 & _U64
        for offset in filter(
            None, entries.offsets[first : min(first + _SCAN_SLOTS, used)]
        ):
            meta = metas[offset] if offset < entries.end else RETIRED
            row = account_of(meta)
            is_kept = row == PINNED or accounts.has_reservation(meta)
            if meta & RETIRED or not (is_kept or is_sorting):
                continue
            if not entries.is_live_at(offset, now):
                entries.count_if_expired(offset, now)
                entries.retire(offset)
            elif (
                is_sorting and (proper := accounts.open(entries.key_at(offset))) != row
            ):
                accounts.count_entry(meta, -1)
                metas[offset] = meta ^ (row ^ proper) << ACCOUNT_SHIFT
                accounts.count_entry(metas[offset], 1)
    divide_memory(entries, now, is_recounted=True)


def _sample_dead_bytes(entries: Entries, now: float) -> int:
    """Estimate the main ring's dead bytes that are not counted as garbage yet.

    A sample of the index usually misses a few large entries among many small ones.
    This one meets each entry in proportion to its size. It retires none, because the
    next sample has the same points.
    """
    main, dead = entries.main, 0
    spacing, room = main.sample_spacing, main.words[Ring.ROOM]
    for point, offset in enumerate(main.samples.tolist()):
        meta = entries.metas[offset] if main.first <= offset < entries.end else PAD
        start = (offset - main.first) * UNIT
        # An overwritten record can seem to end beyond *room*, where a read can SIGBUS.
        is_at_point = start <= point * spacing < start + extent(meta) <= room
        if is_at_point and not meta & (RETIRED | PAD):
            hashed = hash_of(key := entries.key_at(offset))
            if key and entries.slot_of(hashed, offset) >= 0:
                dead += not entries.is_live(offset, key, hashed, now)
    return dead * spacing


def _pick_slots(entries: Entries) -> list[int]:
    """Return the occupied slots of the next sets."""
    sets, number = entries.index.count_sets(), entries.words[Words.SURVEY_SET]
    slots: list[int] = []
    for _ in range(min(sets, _SURVEY_SETS)):
        number = (number + _SURVEY_STRIDE) % sets
        offsets = entries.offsets[number * WAYS : (number + 1) * WAYS]
        if offsets.tobytes() != _EMPTY_SET:
            occupied = compress(count(number * WAYS), offsets)
            slots += [at for at in occupied if entries.offsets[at] < entries.end]
            if len(slots) >= SURVEY_ENTRIES:
                break
    entries.words[Words.SURVEY_SET] = number
    return slots


def scrub(entries: Entries) -> None:
    """Check the next tagged entries against the recent tag invalidations."""
    words, used = entries.words, entries.index.count_sets() * WAYS
    tagged = entries.index.tagged[: used // 8]
    epoch = entries.shared.tags.state[TagWord.EPOCH]
    if words[Words.SCRUB_EPOCH] != epoch:
        words[Words.SCRUB_SLOT] = 0
        words[Words.SCRUB_EPOCH] = epoch
    first = min(words[Words.SCRUB_SLOT] // 8, len(tagged))
    end, checked = min(first + _SCAN_SLOTS // 8, len(tagged)), 0
    for match in _NONZERO.finditer(tagged, first, end):
        byte = match.start()
        checked += tagged[byte].bit_count()
        for bit in range(8):
            if tagged[byte] >> bit & 1 and not scrub_slot(entries, 8 * byte + bit):
                tagged[byte] ^= 1 << bit
        if checked >= SCAN_ENTRIES:
            end = byte + 1
            break
    words[Words.SCRUB_SLOT] = 8 * end if 8 * end < used else entries.layout.slots


def scrub_slot(entries: Entries, slot: int) -> bool:
    """Retire an entry if a tag invalidated it; return whether to keep watching it."""
    offset, metas = entries.offsets[slot], entries.metas
    key = entries.key_at(offset)
    if not key or metas[offset] & RETIRED:
        return False
    if account_of(metas[offset]) == UNASSIGNED:
        metas[offset] |= entries.accounts.open(key) << ACCOUNT_SHIFT
        entries.accounts.count_entry(metas[offset], 1)
        if offset >= entries.main.first:
            entries.adjust(Words.GARBAGE, -extent(metas[offset]))
    version, tags = (
        entries.stamp_at(offset)[0],
        tags_of(entries.envelope_at(offset, key)),
    )
    if not entries.shared.tags.covers(version, tags, TagWord.UNSCRUBBED):
        return bool(tags)
    entries.retire(offset)
    return False


def sweep(entries: Entries, first: int) -> int:
    """Run `sweep_slot` on some slots from *first* on, and return the next slot."""
    used = entries.index.count_sets() * WAYS
    end = min(first + _SCAN_SLOTS, used)
    for checked, slot in enumerate(compress(count(first), entries.offsets[first:end])):
        if checked == SCAN_ENTRIES:
            return slot
        sweep_slot(entries, slot)
    return end if end < used else entries.layout.slots


def sweep_slot(entries: Entries, slot: int) -> bool:
    """Remove an entry if its partition has left this host; return whether it has.

    An entry of a cache that was cleared is retired; see clears.py.
    """
    key = entries.key_at(offset := entries.offsets[slot])
    if key and entries.shared.floors[hash_of(key) >> PARTITION_SHIFT] == CLOSED:
        entries.unlink(slot)
        return True
    if key and entries.shared.is_cleared(entries.stamp_at(offset)[0], key):
        entries.retire(offset)
    return False
