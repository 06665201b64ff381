"""Storing an entry in a segment, and freeing memory for it.

New entries are appended to the *small* ring, where short-lived and often overwritten
ones die cheaply. The live entry at its tail moves on to the *main* ring, unless that is
full of better entries.

Memory is freed at the main ring's tail. A dead record there is dropped. A live entry is
*relocated* to the head if the ring holds enough dead bytes to be worth compacting, or
if its score (policy.py) is below the threshold of the last survey (scans.py). Otherwise
it is evicted. Each write has a budget for relocations, which bounds its time under the
lock. Entries that are worth more than the rest (worth.py) are relocated whatever the
budget. Their total size is limited instead.

A long run of live entries at the tail would outlast any budget. So while the ring has
memory to spare, writes compact it *ahead* of need, in proportion to their sizes, and
the tail has passed such a run before the free memory is used up.

A *bulky* entry takes over a sixteenth of the main ring, so a few of them fill it. One
stays if there is enough dead memory for the write, which includes the entry that the
write replaces. That one is dropped at the tail, and its readers wait for the new value.

`native/eviction.h` is the compiled version.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from enum import IntEnum
from typing import Final, final

from meshcache.codec.envelope import tags_of
from meshcache.store.accounts import INTERNAL, PINNED, Worth
from meshcache.store.counters import Counted
from meshcache.store.entries import Entries
from meshcache.store.layout import MAIN, UNIT, WAYS, Ring, Words, index_end
from meshcache.store.policy import GHOST_AGE, RANK_SHIFT
from meshcache.store.record import (
    ACCOUNT_SHIFT,
    PAD,
    RELOCATED,
    RETIRED,
    Entry,
    account_of,
    encode,
    extent,
    hash_of,
)
from meshcache.store.rings import FULL, RESERVE, TOO_LARGE, RingLog
from meshcache.store.scans import recount, survey
from meshcache.store.sizing import merge_sets, plan_growth, split_sets

_LARGE_PART: Final = 4
"""An entry over a quarter of the small ring is written to the main ring directly."""
_GARBAGE_PART: Final = 16
"""The main ring is compacted while over a sixteenth of it is dead."""
_PINNED_PART: Final = 16
_PINNED_BYTES_MAX: Final = 1 << 20
"""Limits for held locks: a part of the main ring, and bytes in a segment."""
_RECOUNTED_PER_MS: Final = 1000
"""A recount that has found no room for a write is followed by a pause of 1 ms for so
many entries. Otherwise each refused write would cost one."""

_MOVE_COST: Final = 4096
"""The cost of a relocation, in addition to its size in bytes."""
BUDGET_MIN: Final = 512 * _MOVE_COST
_BUDGET_MAX: Final = 2048 * _MOVE_COST
_BUDGET_PER_BYTE: Final = 128
"""The relocation budget of one write, which grows with its size."""

_FREE_PART: Final = 10
_SPARE_PART: Final = 8
_AHEAD_GARBAGE_PART: Final = 32
"""Writes keep a tenth of the main ring free, as long as an eighth of it is free or
dead, and a thirty-second is dead."""
_AHEAD_PACE: Final = 16
"""For that, a write moves the tail by this many times its own size. It exceeds
`_FREE_PART`, so that the free memory lasts for a whole lap of the tail."""

_SURVEY_WRITES: Final = 256
_SURVEY_PART: Final = 64
"""A survey is out of date after this many writes, or this part of the main ring."""
_SURVEY_TICKS: Final = 4
"""Entries may have aged this much since a survey. In doubt the newer entry stays."""

_VACATE_PACE: Final = 8
"""While the index waits for memory, a write moves the small ring's tail by this many
times the ring's size divided by the index's sets."""

_U64: Final = 2**64 - 1
_EVICTIONS: Final = Words.COUNTERS + Counted.UNEXPIRED


class Origin(IntEnum):
    """Where an entry comes from. `BACKLOG` is a large part of another host's log."""

    WRITER = 0
    PEER = 1
    BACKLOG = 2
    SNAPSHOT = 3


@final
class Allocator:
    """Stores entries in one segment, for the holder of its lock.

    Attributes:
        worked: the cost of the relocations since the caller last reset this.
    """

    __slots__ = (
        "_budget",
        "_entries",
        "_main",
        "_replaced",
        "_small",
        "_words",
        "worked",
    )

    def __init__(self, entries: Entries) -> None:
        self._entries = entries
        self._words = entries.words
        self._small, self._main = entries.small, entries.main
        self._budget = self.worked = 0
        self._replaced = -1  # The slot of the key that is being written.

    def put(
        self,
        key: bytes,
        hashed: int,
        entry: Entry,
        now: float,
        origin: Origin = Origin.WRITER,
    ) -> int:
        """Store *entry* in place of the key's old one.

        Returns:
            0 if it was stored, else `TOO_LARGE`, or `RESERVE` plus a ring.
        """
        code = self._put(key, hashed, entry, now, origin)
        if self._words[Words.RELOCATING]:  # See `_evict`.
            self._words[Words.RELOCATING] = 0
        return code

    def _put(
        self, key: bytes, hashed: int, entry: Entry, now: float, origin: Origin
    ) -> int:
        entries, evictions = self._entries, self._words[_EVICTIONS]
        merged, bulk = origin != Origin.WRITER, origin >= Origin.BACKLOG
        self._replaced = -1
        if not entries.is_sane():
            entries.reset()
        if (waiting := self._grow_index(now)) >= RESERVE:
            return waiting
        row = entries.accounts.open(key) if entry.expires > now else INTERNAL
        record = encode(key, entry, row)
        size = len(record) + UNIT - 1 & -UNIT
        slot, offset = entries.find(key, hashed)
        self._replaced = slot
        meta = row << ACCOUNT_SHIFT
        if (
            row == PINNED and not self._fits_pinned(offset, size, now, merged=merged)
        ) or (self.is_large(size) and not self._fits_beside_reserved(meta, size, now)):
            return TOO_LARGE
        ring = self._main if waiting else self._choose_ring(size, bulk=bulk)
        sets = self._words[Words.USED_SETS]
        if code := self._free_space(ring, meta, size, now, origin):
            return code
        if sets != self._words[Words.USED_SETS]:
            slot, offset = -1, 0  # The segment was reset.
        if not offset and origin != Origin.SNAPSHOT:
            entries.policy.advance_clock(size)
        use = self._choose_use(hashed, slot, offset)
        if slot < 0 and (slot := self._claim_slot(hashed, now)) < 0:
            return TOO_LARGE
        entries.count_if_expired(entries.offsets[slot], now)
        placed = ring.append(record, size)
        if ring is self._main and not bulk:
            self._words[Words.MAIN_LOGGED] = ring.words[Ring.HEAD]
        entries.accounts.note_write(row, now)
        entries.link(slot, hashed, placed, use, tagged=bool(tags_of(entry.value)))
        self._note_stored(meta, size, now, evictions, is_new=not offset)
        return 0

    def _note_stored(
        self, meta: int, size: int, now: float, evictions: int, *, is_new: bool
    ) -> None:
        """Finish a write, before which the segment had so many *evictions*."""
        entries = self._entries
        if entries.accounts.has_reservation(meta):
            entries.adjust(Words.RESERVED_ENTRIES, is_new)
            entries.adjust(Words.SURVEY_CREDIT, size)  # Its cache may be excessive now.
        if evictions != self._words[_EVICTIONS]:
            merge_sets(entries, size, now)

    def is_large(self, size: int) -> bool:
        """Return whether so many bytes must bypass the small ring."""
        return size * _LARGE_PART > self._small.words[Ring.SIZE] - self._small.lap_start

    def _choose_ring(self, size: int, *, bulk: bool) -> RingLog:
        """Return the ring for a new record.

        A snapshot or backlog (*bulk*) bypasses the small ring. That saves a copy, and
        keeps it from overwriting the log that this host's own backups follow.
        """
        small, main = self._small, self._main
        if self.is_large(size):
            return main
        if not bulk or (main.is_full(size) and not small.is_full(size)):
            return small
        return main

    def set_rank(self, key: bytes, hashed: int, rank: int) -> None:
        """Set the rank of *key*. With the highest it outlasts every older entry."""
        slot, offset = self._entries.find(key, hashed)
        if offset:
            self._entries.uses[slot] = self._entries.policy.make_use(rank)

    def adopt_use(self, key: bytes, hashed: int, sent: int, *, is_new: bool) -> None:
        """Give *key* the use that another host sent, if it is new or ranks lower."""
        entries = self._entries
        slot, offset = entries.find(key, hashed)
        use = entries.policy.decode_use(sent)
        if offset and (is_new or use >> RANK_SHIFT > entries.uses[slot] >> RANK_SHIFT):
            entries.uses[slot] = use

    def _fits_pinned(self, offset: int, size: int, now: float, *, merged: bool) -> bool:
        """Return whether a pinned entry may replace the one at *offset* (0 for none).

        Locks that are held already, here or on another host, get a higher limit. New
        ones may exceed theirs by a quarter, so that recounts are rare.
        """
        entries = self._entries
        limit = min(self._main.words[Ring.SIZE] // _PINNED_PART, _PINNED_BYTES_MAX)
        if entries.is_live_at(offset, now):
            size, merged = max(size - extent(entries.metas[offset]), 0), True
        most = 4 * limit if merged else limit + limit // 4
        if size and entries.accounts.pinned_bytes + size > most:
            self._recount(now, lambda: entries.accounts.pinned_bytes <= limit)
        return not size or entries.accounts.pinned_bytes + size <= most

    def _fits_beside_reserved(self, meta: int, size: int, now: float) -> bool:
        """Return whether a large entry leaves room for those that it may not displace.

        The tail would evict all others before it found that out.
        """
        sum_kept = self._entries.accounts.sum_kept_from
        room = self._main.words[Ring.SIZE] - self._main.slack - size
        if 0 <= room < sum_kept(meta):
            self._recount(now, lambda: sum_kept(meta) <= room)
        return sum_kept(meta) <= room

    def _recount(self, now: float, has_helped: Callable[[], bool]) -> None:
        """Recount before a write is refused, unless that has just been in vain."""
        now_ms = int(min(max(now, 0), 2**40) * 1000)
        pause = self._entries.count_entries() // _RECOUNTED_PER_MS + 1
        if not 0 < self._words[Words.REFUSING_UNTIL] - now_ms <= pause:
            recount(self._entries, now)
            self._words[Words.REFUSING_UNTIL] = 0 if has_helped() else now_ms + pause

    def _judge(self, slot: int) -> int:
        entries = self._entries
        return entries.accounts.judge(entries.metas[entries.offsets[slot]])

    # --- slots -------------------------------------------------------------------

    def _choose_use(self, hashed: int, slot: int, offset: int) -> int:
        """Return the use of a key that is stored, given what `find` returned."""
        policy = self._entries.policy
        if slot < 0:
            return policy.admit(hashed)
        use = self._entries.uses[slot]
        if offset:
            return policy.make_use(max(use >> RANK_SHIFT, 1))
        self._entries.count(Counted.GHOSTS, policy.age_of(use) <= GHOST_AGE)
        return policy.admit(hashed, use)

    def _claim_slot(self, hashed: int, now: float) -> int:
        """Return a slot for a new key: unused, else the oldest ghost's, else freed."""
        entries = self._entries
        first = entries.index.find_set(hashed, entries.index.count_sets()) * WAYS
        slot = entries.find_free_slot(first)
        return self._vacate_slot(first, now) if slot < 0 else slot

    def _vacate_slot(self, first: int, now: float) -> int:
        """Empty and return a full set's least valuable slot; -1 if all are locks.

        That may be a reserved entry's, whatever the new key is worth. Otherwise that
        key could never be stored, and its counter would never count.
        """
        entries, victim, lowest = self._entries, -1, (Worth.LOCK, 0)
        self._refresh_survey(now)
        for slot in range(first, first + WAYS):
            if not entries.is_live_at(entries.offsets[slot], now):
                entries.count(Counted.DEAD)
                entries.count_if_expired(entries.offsets[slot], now)
                entries.unlink(slot)
                return slot
            worth = self._judge(slot)
            value = worth, -entries.policy.score(entries.uses[slot])
            if worth < Worth.LOCK and value < lowest:
                victim, lowest = slot, value
        if victim >= 0:
            entries.count(Counted.CONFLICTS)
            self._evict(victim)
        return victim

    def _evict(self, slot: int) -> None:
        entries, meta = self._entries, self._entries.metas[self._entries.offsets[slot]]
        if slot == self._replaced:  # Its new value follows, so readers must not miss.
            key = entries.key_at(entries.offsets[slot])
            self._words[Words.RELOCATING] = hash_of(key) | 1
        else:
            entries.count(Counted.UNEXPIRED)
            entries.count(Counted.RESERVED, entries.accounts.has_reservation(meta))
            entries.accounts.count_eviction(meta)
            entries.policy.note_eviction(entries.uses[slot])
        entries.unlink(slot, 0)

    # --- rings -------------------------------------------------------------------

    def compact(self, position: int, records: int, now: float) -> None:
        """Move the main ring's tail towards *position*, without evicting anything."""
        main = self._main
        for _ in range(records if main.is_sane() else 0):
            if not main.words[Ring.TAIL] < position <= main.words[Ring.HEAD]:
                return
            slot, size = self._inspect_tail(main, now)
            if slot >= 0:
                self._relocate(main, main, slot, size)

    def _free_space(
        self, ring: RingLog, meta: int, size: int, now: float, origin: Origin
    ) -> int:
        """Free memory until *size* bytes fit; return 0, or why they do not."""
        if origin == Origin.SNAPSHOT:
            self._entries.policy.set_strict(strict=True)
        least = self._main.words[Ring.SIZE] // _SURVEY_PART // _SURVEY_WRITES
        self._entries.adjust(Words.SURVEY_CREDIT, max(size, least))
        self._budget = min(BUDGET_MIN + _BUDGET_PER_BYTE * size, _BUDGET_MAX)
        if code := self._compact_ahead(size, now):
            return code
        if ring is self._small:
            return self._free_small_ring(size, now)
        return self._free_main_ring(meta, size, now)

    def _compact_ahead(self, wanted: int, now: float) -> int:
        """Do one write's share of compaction; return 0 or a `RESERVE` code."""
        main = self._main
        head, tail = main.words[Ring.HEAD], main.words[Ring.TAIL]
        end = min(head, tail + _AHEAD_PACE * wanted)
        while main.words[Ring.TAIL] < end and self._should_compact_ahead(wanted, now):
            slot, size = self._inspect_tail(main, now)
            if slot >= 0 and slot == self._replaced and self._is_bulky(size):
                break
            if slot >= 0 and (code := self._keep_tail(slot, size)):
                return code
        return 0

    def _should_compact_ahead(self, wanted: int, now: float) -> bool:
        head, tail, whole, _ = self._main.words.tolist()
        free = whole - (head - tail)
        if free >= min(whole // _FREE_PART + wanted, whole):
            return False
        enough = max(whole // _AHEAD_GARBAGE_PART, whole // _SPARE_PART - free)
        if self._words[Words.GARBAGE] <= enough:  # Otherwise no survey is needed.
            self._refresh_survey(now)
        return self._words[Words.GARBAGE] + self._words[Words.HIDDEN] > enough

    def _free_small_ring(self, wanted: int, now: float) -> int:
        small = self._small
        while (code := small.check_space(wanted)) == FULL:
            slot, size = self._inspect_tail(small, now)
            if slot >= 0 and (code := self._promote(slot, size, now)):
                return code
        return code

    def _promote(self, slot: int, size: int, now: float) -> int:
        """Move or evict the small ring's oldest entry; return 0 or a `RESERVE` code."""
        admitted = self._is_admitted(slot, size, now)
        meta = self._entries.metas[self._entries.offsets[slot]]
        code = self._free_main_ring(meta, size, now) if admitted else TOO_LARGE
        if code >= RESERVE:
            return code
        if not self._entries.offsets[slot]:
            return 0  # The segment was reset.
        if code:
            self._evict(slot)
            self._drop_tail(self._small, size)
        else:
            self._relocate(self._small, self._main, slot, size)
        return 0

    def _grow_index(self, now: float) -> int:
        """Take a step towards a larger index, if one is needed.

        Returns:
            `FULL` while the small ring has entries in the memory that the index needs,
            and must get no new ones; a `RESERVE` code; or 0.
        """
        entries, small = self._entries, self._small
        if not (target := plan_growth(entries)):
            return 0
        end, self._budget = index_end(target), BUDGET_MIN
        due = small.words[Ring.SIZE] * _VACATE_PACE // (target // 2)
        while end > small.lap_start:
            small.pad_if_empty(end)
            if small.is_vacant(end):
                self._words[Words.INDEX_END] = end
                break
            if due <= 0 or self._budget <= 0:
                return FULL
            slot, size = self._inspect_tail(small, now)
            due, self._budget = due - size, self._budget - _MOVE_COST - size
            # Entries that are merely in the tail's way stay in this ring.
            if slot >= 0 and small.is_wrapped() and not small.test_fit(size, 0):
                self._relocate(small, small, slot, size)
            elif slot >= 0 and (code := self._promote(slot, size, now)):
                return code
        split_sets(entries, target)
        return 0

    def _is_admitted(self, slot: int, size: int, now: float) -> bool:
        """Return whether an entry may move from the small ring to the main one."""
        if self._main.test_fit(size, self._main.slack) != FULL:
            return True
        self._refresh_survey(now)
        use, threshold = self._entries.uses[slot], self._words[Words.THRESHOLD]
        if not threshold or self._is_compacting():
            return True
        if self._judge(slot) > Worth.REST:
            return True
        return self._entries.policy.score(use, _SURVEY_TICKS) <= threshold

    def _free_main_ring(self, meta: int, wanted: int, now: float) -> int:
        """Free *wanted* bytes for an entry that has *meta*; return 0, or why not."""
        entries, main = self._entries, self._main
        start, whole = main.words[Ring.TAIL], main.words[Ring.SIZE]
        while (code := main.check_space(wanted)) == FULL:
            passed = main.words[Ring.TAIL] - start
            if passed > 4 * whole:
                return TOO_LARGE  # All that is left is worth more.
            slot, size = self._inspect_tail(main, now)
            if slot < 0:
                continue
            self._refresh_survey(now)
            affordable = self._budget > 0 and passed < whole
            score = entries.policy.score(entries.uses[slot])
            valuable = score < self._words[Words.THRESHOLD] or self._is_compacting()
            if self._is_bulky(size):
                valuable = valuable or self._sum_spare() >= wanted
                valuable = valuable and slot != self._replaced
            is_kept = self._outranks(slot, meta, passed // whole)
            if not (affordable and valuable) and not is_kept:
                if slot == self._replaced and main.words[Ring.ROOM] < whole:
                    return RESERVE + MAIN  # A repeated write needs the old value.
                self._evict(slot)
                self._drop_tail(main, size)
            elif code := self._keep_tail(slot, size):
                return code
        return code

    def _is_bulky(self, size: int) -> bool:
        return size > self._main.words[Ring.SIZE] // _GARBAGE_PART

    def _sum_spare(self) -> int:
        """Return the bytes of the main ring that are free, dead or being replaced."""
        entries, (head, tail, whole, _) = self._entries, self._main.words.tolist()
        offset = entries.offsets[self._replaced] if self._replaced >= 0 else 0
        replaced = extent(entries.metas[offset]) if offset else 0
        return whole - (head - tail) + self._words[Words.GARBAGE] + replaced & _U64

    def _outranks(self, slot: int, meta: int, laps: int) -> bool:
        """Return whether an entry stays after the tail has made so many *laps* in vain.

        Shares end after two laps. A reservation ends after three, but only for a lock
        or for an entry of the same cache.
        """
        entries, worth = self._entries, self._judge(slot)
        if worth == Worth.RESERVED and account_of(meta) != PINNED:
            cache = entries.accounts.get_cache(entries.metas[entries.offsets[slot]])
            if cache != entries.accounts.get_cache(meta):
                return True
        return worth == Worth.LOCK or worth >= max(laps, 1)

    def _keep_tail(self, slot: int, size: int) -> int:
        """Relocate the main ring's oldest entry; return 0 or a `RESERVE` code."""
        main = self._main
        if main.test_fit(size, -size) > FULL:
            return RESERVE + MAIN
        if self._budget <= 0:  # Show waiting writers that this one is not paused.
            self._words[Words.TURNS] = self._words[Words.TURNS] + 1 & _U64
        self._budget -= _MOVE_COST + size
        self._relocate(main, main, slot, size)
        return 0

    def _refresh_survey(self, now: float) -> None:
        due = self._main.words[Ring.SIZE] // _SURVEY_PART
        if self._words[Words.SURVEY_CREDIT] >= due:
            survey(self._entries, now)

    def _is_compacting(self) -> bool:
        dead = self._words[Words.GARBAGE] + self._words[Words.HIDDEN]
        return dead > self._main.words[Ring.SIZE] // _GARBAGE_PART

    def _inspect_tail(self, ring: RingLog, now: float) -> tuple[int, int]:
        """Return the slot and size of the live entry at a ring's tail.

        Any other record is dropped, and the slot is -1.
        """
        entries = self._entries
        head, tail, whole, _ = ring.words.tolist()
        offset = ring.first + tail % whole // UNIT
        meta = entries.metas[offset]
        size = extent(meta)
        if not UNIT <= size <= min(whole - tail % whole, head - tail) or size % UNIT:
            entries.reset()
            return -1, 0
        key = b"" if meta & PAD else entries.key_at(offset)
        if not key:
            ring.words[Ring.TAIL] += size
            return -1, 0
        hashed = hash_of(key)
        if (slot := entries.slot_of(hashed, offset)) >= 0:
            if entries.is_live(offset, key, hashed, now):
                return slot, size
            if ring is self._main and not meta & RETIRED:
                entries.adjust(Words.HIDDEN, -size)
            entries.count(Counted.DEAD)
            entries.count_if_expired(offset, now)
            entries.unlink(slot)
        self._drop_tail(ring, size)
        return -1, 0

    def _drop_tail(self, ring: RingLog, size: int) -> None:
        if ring is self._main:
            self._entries.adjust(Words.GARBAGE, -size)
        ring.words[Ring.TAIL] += size

    def _relocate(self, ring: RingLog, target: RingLog, slot: int, size: int) -> None:
        """Move the entry at the tail of *ring* to the head of *target*."""
        entries, tail = self._entries, ring.words[Ring.TAIL] + size
        offset = entries.offsets[slot]
        meta = entries.metas[offset] | RELOCATED
        body = entries.metas[offset + 1 : offset + size // UNIT].tobytes()
        if overlaps := target.test_fit(size, 0):
            # The copy will overwrite the original, so hide the entry meanwhile. A walk
            # may miss it then, so backups must find it in the log.
            meta ^= RELOCATED
            self._words[Words.RELOCATING] = hash_of(entries.key_at(offset)) | 1
            entries.offsets[slot] = 0
            ring.words[Ring.TAIL] = tail
        record = meta.to_bytes(UNIT, sys.byteorder) + body
        entries.offsets[slot] = target.append(record, size)
        if overlaps:
            self._words[Words.RELOCATING] = 0
        ring.words[Ring.TAIL] = tail
        entries.count(Counted.REINSERTED if ring is target else Counted.PROMOTED)
        self.worked += _MOVE_COST + size
