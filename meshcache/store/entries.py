"""The index of one segment: finding, reading and removing entries.

**A read** takes no lock. It copies the entry and validates the copy by its checksum and
key. Then it checks the expiry, the partition's floor, and the marks of the entry's
cache and tags. A read that a writer disturbed is repeated.

**An entry that is moved over its own bytes** is out of the index meanwhile. The word
`RELOCATING` then holds its key's hash with the lowest bit set, so that a read counts as
disturbed and not as a miss. If that writer is killed, the next one clears the word.

**A writer that is killed**, at any instruction, leaves the old entry, the new one or
none. An entry's bytes are written before the ring's head passes them and before a slot
points to them. A slot is emptied or redirected before the tail passes its record.

**A key** keeps its slot (index.py) while it is stored, unless the index changes its
size. When the key is removed, the slot is its ghost until another key needs it.
"""

from __future__ import annotations

from mmap import mmap
from typing import Final, final

from meshcache.codec.envelope import MAX_HEAD, MAX_WIDE_HEAD, is_wide, tags_of
from meshcache.hashing import PARTITION_SHIFT, VARIANT, key_hash, strip_variant
from meshcache.native import view_shared
from meshcache.store.accounts import Accounts
from meshcache.store.counters import Counted
from meshcache.store.index import Index
from meshcache.store.layout import (
    LEAVING_BIT,
    MAIN,
    PAGE,
    SMALL,
    UNIT,
    WAYS,
    Layout,
    SharedHeader,
    Words,
    index_end,
)
from meshcache.store.partitions import floor_of
from meshcache.store.policy import GHOST_AGE, RANK_SHIFT, Policy
from meshcache.store.record import (
    FIXED,
    FIXED_BYTES,
    PAD,
    RETIRED,
    STAMP,
    STAMP_AT,
    Entry,
    checksum,
    extent,
    hash_of,
)
from meshcache.store.rings import RingLog
from meshcache.store.shared import Shared
from meshcache.store.tags import TagWord

_READ_TRIES: Final = range(4)
_LONG_AGO: Final = float("-inf")
_U64: Final = 2**64 - 1


@final
class Entries:
    """The index and the rings of one segment, in formatted memory.

    `get` is thread-safe. Changes require the segment's lock.

    Attributes:
        end: the offset from which no entry fits into the memory.
        torn: reads that missed because writers disturbed every try.
    """

    def __init__(self, shared: Shared, memory: mmap) -> None:
        whole = view_shared(memory)
        words = whole[:PAGE].cast("Q")
        layout = Layout.of(words)
        self.layout: Final = layout
        self.words: Final = words
        self.torn = 0
        self.memory: Final = memory
        self.shared: Final = shared
        self._units_at = layout.units_at
        self._total = layout.total
        self.index: Final = Index(memory)
        self.offsets: Final = self.index.offsets
        self.prints: Final = self.index.prints
        self.uses: Final = self.index.uses
        self.metas: Final = whole[layout.units_at : layout.total].cast("Q")
        self.end: Final = len(self.metas) - FIXED_BYTES // UNIT
        self.small: Final = RingLog(memory, SMALL)
        self.main: Final = RingLog(memory, MAIN)
        self.accounts: Final = Accounts(whole, reserving=shared.reservations[::3])
        self.policy: Final = Policy(words)

    # --- reading -----------------------------------------------------------------

    def get(
        self, key: bytes, hashed: int, now: float, *, leaving: bool = False
    ) -> Entry | None:
        """Return the live entry of *key*, or None, and record the read."""
        floors, partition = self.shared.floors, hashed >> PARTITION_SHIFT
        if floors[partition] >= LEAVING_BIT and not leaving:
            return None
        tag_state = self.shared.tags.state
        for _ in _READ_TRIES:
            forgotten, sets = tag_state[TagWord.FORGOTTEN], self.words[Words.USED_SETS]
            slot, offset = self.find(key, hashed)
            is_ghost = not offset and slot >= 0
            if (is_ghost and self._was_relocating(key, hashed)) or (
                sets != self.words[Words.USED_SETS] and self._has_moved(hashed, sets)
            ):
                continue
            if not offset:
                if floors[partition] < LEAVING_BIT:
                    self.policy.note_miss(hashed)
                return None
            entry = self.copy(offset, key)
            if entry is None:
                continue
            value, version, expires = entry
            floor = floor_of(floors[partition]) if leaving else floors[partition]
            if expires <= now or not self.is_valid(version, key, floor, value):
                return None
            if forgotten == tag_state[TagWord.FORGOTTEN]:
                use = self.policy.promote(self.uses[slot])
                # Otherwise the slot's memory may belong to the ring by now.
                if sets == self.words[Words.USED_SETS]:
                    self.uses[slot] = use
                return entry
        self.torn += 1
        return None

    def _has_moved(self, hashed: int, word: int) -> bool:
        """Return whether a key's set has changed since `USED_SETS` was *word*."""
        index = self.index
        before = index.find_set(hashed, index.decode_sets(word))
        return before != index.find_set(hashed, index.count_sets())

    def _was_relocating(self, key: bytes, hashed: int) -> bool:
        """Return whether a key that was just a ghost is being relocated, or is back."""
        is_named = self.words[Words.RELOCATING] == hashed | 1
        return is_named or bool(self.find(key, hashed)[1])

    def get_left(self, key: bytes, hashed: int, now: float) -> Entry | None:
        """Return the same as `get`, also if another host serves the partition."""
        return self.get(key, hashed, now, leaving=True)

    def copy(self, offset: int, key: bytes) -> Entry | None:
        """Return the entry of *key* at *offset*, or None if it was overwritten.

        A retired entry is returned as expired.
        """
        start, meta = self._units_at + UNIT * offset, self.metas[offset]
        value_at = start + FIXED_BYTES + len(key)
        end = value_at + (meta >> 32)
        if end > self._total or meta & PAD:
            return None
        head, value = self.memory[start:value_at], self.memory[value_at:end]
        _, summed, version, expires = FIXED.unpack_from(head)
        if summed != checksum(meta, head[STAMP_AT:], value) or not head.endswith(key):
            return None
        return Entry(value, version, _LONG_AGO if meta & RETIRED else expires)

    def is_valid(self, version: int, key: bytes, floor: int, value: bytes) -> bool:
        """Return whether no floor, clear or tag has invalidated a stored entry."""
        shared = self.shared
        if version < floor:
            return False
        if version >= shared.words[SharedHeader.NEWEST_MARK]:
            return True
        return not (
            shared.is_cleared(version, key)
            or shared.tags.covers(version, tags_of(value), TagWord.UNSCRUBBED)
        )

    def floor(self, hashed: int) -> int:
        """Return the floor of a key's partition, without its state bits."""
        return floor_of(self.shared.floors[hashed >> PARTITION_SHIFT])

    def live_version(self, key: bytes, hashed: int, now: float) -> int:
        """Return the version of the live entry of *key*; 0 if there is none."""
        _, offset = self.find(key, hashed)
        if not offset or not self.is_live(offset, key, hashed, now):
            return 0
        return self.stamp_at(offset)[0]

    def peek(self, key: bytes, hashed: int, now: float) -> bytes | None:
        """Return the first byte of the live value of *key*; None if there is none."""
        _, offset = self.find(key, hashed)
        if not offset or not self.is_live(offset, key, hashed, now):
            return None
        at = self._units_at + UNIT * offset + FIXED_BYTES + len(key)
        return self.memory[at : at + 1]

    def version_of(self, key: bytes, hashed: int) -> int:
        """Return the stored version of *key*, dead or live; 0 if there is none."""
        _, offset = self.find(key, hashed)
        return self.stamp_at(offset)[0] if offset else 0

    # --- records -----------------------------------------------------------------

    def key_at(self, offset: int) -> bytes:
        """Return the key of the record at *offset*; empty if it cannot be an entry."""
        if not 0 < offset < self.end:
            return b""
        start = self._units_at + UNIT * offset + FIXED_BYTES
        end = start + (self.metas[offset] >> 16 & 0xFFFF)
        return self.memory[start:end] if end <= self._total else b""

    def stamp_at(self, offset: int) -> tuple[int, float]:
        """Return the version and expiry of the entry at *offset*."""
        at = self._units_at + UNIT * offset + STAMP_AT
        version, expires = STAMP.unpack_from(self.memory, at)
        return version, expires

    def envelope_at(self, offset: int, key: bytes) -> bytes:
        """Return enough of the value at *offset* to find its tags."""
        start = self._units_at + UNIT * offset + FIXED_BYTES + len(key)
        size = self.metas[offset] >> 32
        head = self.memory[start : start + min(MAX_HEAD, size)]
        if is_wide(head):
            return self.memory[start : start + min(MAX_WIDE_HEAD, size)]
        return head

    def is_live(self, offset: int, key: bytes, hashed: int, now: float) -> bool:
        """Return whether a reader would accept the entry at *offset*."""
        version, expires = self.stamp_at(offset)
        if not expires > now or self.metas[offset] & RETIRED:
            return False
        envelope = self.envelope_at(offset, key)
        return self.is_valid(version, key, self.floor(hashed), envelope)

    def is_live_at(self, offset: int, now: float) -> bool:
        """Return the same as `is_live`, for an offset that was not checked yet."""
        key = self.key_at(offset)
        return bool(key) and self.is_live(offset, key, hash_of(key), now)

    # --- the index ---------------------------------------------------------------

    def find(self, key: bytes, hashed: int) -> tuple[int, int]:
        """Return the key's slot (-1 for none) and offset (0 for none, or a ghost)."""
        ghost = -1
        for slot in self.index.match(hashed):
            for _ in _READ_TRIES:
                offset = self.offsets[slot]
                if not offset:
                    ghost = slot
                elif self.key_at(offset) == key:
                    return slot, offset
                if offset == self.offsets[slot]:  # Else it was just relocated.
                    break
        return ghost, 0

    def count_read(self, hashed: int) -> None:
        """Record a read of the key with this hash, without a lock."""
        for slot in self.index.match(hashed):
            offset, use = self.offsets[slot], self.policy.promote(self.uses[slot])
            if offset and slot < self.index.count_sets() * WAYS:
                self.uses[slot] = use

    def slot_of(self, hashed: int, offset: int) -> int:
        """Return the slot in the hash's set that points to *offset*, or -1."""
        for slot in self.index.match(hashed):
            if self.offsets[slot] == offset:
                return slot
        return -1

    def find_free_slot(self, first: int) -> int:
        """Return an unused slot of the set at *first*, else its oldest ghost, or -1."""
        best, oldest, age_of = -1, -1, self.policy.age_of
        for slot in range(first, first + WAYS):
            if self.offsets[slot]:
                continue
            if not self.prints[slot]:
                return slot
            if (age := age_of(self.uses[slot])) > oldest:
                best, oldest = slot, age
        return best

    def link(
        self, slot: int, hashed: int, offset: int, use: int, *, tagged: bool
    ) -> None:
        """Point *slot* to the new record at *offset*, in place of its old entry."""
        old = self.offsets[slot]
        if tagged:
            self.index.tagged[slot >> 3] |= 1 << (slot & 7)
        self.uses[slot] = use
        self.prints[slot] = hashed & 0xFFFF or 1
        self.offsets[slot] = offset
        if old:
            self.discount(old)
        else:
            self.count(Counted.ENTRIES)
        self.accounts.count_entry(self.metas[offset], 1)

    def is_sane(self) -> bool:
        """Return whether the words of the rings and the index are consistent."""
        sets = self.words[Words.USED_SETS]
        fits = index_end(sets) <= self.words[Words.INDEX_END]
        is_valid = fits and sets == self.index.count_sets()
        return is_valid and self.small.is_sane() and self.main.is_sane()

    # --- removing ----------------------------------------------------------------

    def remove(self, key: bytes, hashed: int) -> None:
        """Remove *key*."""
        slot, offset = self.find(key, hashed)
        if offset:
            self.unlink(slot)

    def remove_variants(self, key: bytes, hashed: int) -> None:
        """Remove the entries that other code stored for *key*; see `hashing`."""
        if key[:1] != VARIANT:
            return
        for slot in self.index.match(hashed):
            other = self.key_at(self.offsets[slot])
            has_variant = other[:1] == VARIANT and len(other) == len(key)
            if (
                has_variant
                and other != key
                and strip_variant(other) == strip_variant(key)
            ):
                self.unlink(slot)

    def unlink(self, slot: int, age: int = GHOST_AGE + 1) -> None:
        """Remove the entry in *slot*, and leave a ghost of that *age*."""
        offset = self.offsets[slot]
        self.raise_removed(offset)
        self.offsets[slot] = 0
        self.uses[slot] = self.policy.make_use(self.uses[slot] >> RANK_SHIFT, age)
        self.count(Counted.ENTRIES, -1)
        self.discount(offset)

    def raise_removed(self, offset: int) -> None:
        """Keep older versions of an entry from coming back from another host."""
        key = self.key_at(offset)
        if not key or key.startswith(b"\0"):
            return
        version, partition = self.stamp_at(offset)[0], key_hash(key) >> PARTITION_SHIFT
        removed = self.shared.removed
        if removed[partition] < version < LEAVING_BIT:
            removed[partition] = version

    def count_if_expired(self, offset: int, now: float) -> None:
        """Count an expiry if the entry that is about to go has passed its time."""
        meta = self.metas[offset] if 0 < offset < self.end else RETIRED
        if not meta & RETIRED and self.stamp_at(offset)[1] <= now:
            self.accounts.count_expiry(meta)

    def retire(self, offset: int) -> None:
        """Flag an entry as dead for good. It keeps its slot and its version."""
        self.discount(offset)
        self.metas[offset] |= RETIRED

    def discount(self, offset: int) -> None:
        """Count a record as garbage instead of an entry, unless it is retired."""
        meta = self.metas[offset] if offset < self.end else RETIRED
        if not meta & RETIRED:
            self.accounts.count_entry(meta, -1)
            if offset >= self.main.first:
                self.adjust(Words.GARBAGE, extent(meta))

    def adjust(self, word: int, amount: int) -> None:
        """Add *amount* to a header word, stopping at zero."""
        total = self.words[word] + amount
        self.words[word] = total & _U64 if total > 0 else 0

    def count(self, counter: int, by: int = 1) -> None:
        """Add to one of the segment's counters."""
        self.adjust(Words.COUNTERS + counter, by)

    def count_entries(self) -> int:
        """Return the number of entries, dead or live."""
        return self.words[Words.COUNTERS + Counted.ENTRIES]

    def reset(self) -> None:
        """Empty the segment, because it is corrupt."""
        words, start, end = self.words, self.layout.tagged_at, self.layout.tables_end
        self.count(Counted.RESETS)
        self.memory[start:end] = bytes(end - start)
        words[Words.INDEX_END] = index_end(self.layout.sets)
        words[Words.USED_SETS] = self.layout.sets
        words[Words.COUNTERS + Counted.ENTRIES] = 0
        words[Words.GARBAGE] = words[Words.HIDDEN] = 0
        self.small.reset()
        self.main.reset()
