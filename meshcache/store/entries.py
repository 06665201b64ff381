"""The index of one segment: finding, reading and removing entries.

**A read** takes no lock. It copies the entry and validates the copy by its checksum and
key. Then it checks the expiry, the partition's floor, and the marks of the entry's
cache and tags. A read that a writer disturbed is repeated.

**A writer that is killed**, at any instruction, leaves the old entry, the new one or
none. An entry's bytes are written before the ring's head passes them and before a slot
points to them. A slot is emptied or redirected before the tail passes its record.

**A slot** is a fingerprint, an offset into the rings and a *use* byte (policy.py). A
key keeps its slot while it is stored. Afterwards the slot has offset 0 and is the key's
*ghost*, until another key needs it.
"""

from __future__ import annotations

from mmap import mmap
from struct import Struct
from typing import Final, final

from meshcache.codec.envelope import MAX_HEAD, tags_of
from meshcache.hashing import PARTITION_SHIFT, VARIANT, key_hash, strip_variant
from meshcache.store.accounts import Accounts
from meshcache.store.counters import Counted
from meshcache.store.layout import (
    LEAVING_BIT,
    MAIN,
    OFFSETS_AT,
    PAGE,
    SMALL,
    UNIT,
    WAYS,
    Layout,
    Words,
)
from meshcache.store.layout import Shared as Part
from meshcache.store.partitions import floor_of
from meshcache.store.policy import AFTER_READ, AGE_MAX, GHOST_AGE, Policy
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
from meshcache.store.tags import State

__all__ = ["Entries"]

_PRINT: Final = Struct("=H").pack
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
        whole = memoryview(memory)
        words = whole[:PAGE].cast("Q")
        layout = Layout.of(words)
        self.layout: Final = layout
        self.words: Final = words
        self.torn = 0
        self.memory: Final = memory
        self.shared: Final = shared
        self._prints_at, self._units_at = layout.prints_at, layout.units_at
        self._total = layout.total
        self.offsets: Final = whole[OFFSETS_AT : layout.prints_at].cast("I")
        self.prints: Final = whole[layout.prints_at : layout.uses_at].cast("H")
        self.uses: Final = whole[layout.uses_at : layout.tagged_at]
        self.tagged: Final = whole[layout.tagged_at :][: layout.slots // 8]
        self.metas: Final = whole[layout.units_at : layout.total].cast("Q")
        self.end: Final = len(self.metas) - FIXED_BYTES // UNIT
        self.small: Final = RingLog(memory, SMALL)
        self.main: Final = RingLog(memory, MAIN)
        self.accounts: Final = Accounts(whole)
        self.policy: Final = Policy(words, self.uses)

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
            forgotten = tag_state[State.FORGOTTEN]
            slot, offset = self.find(key, hashed)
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
            if forgotten == tag_state[State.FORGOTTEN]:
                self.uses[slot] = AFTER_READ[self.uses[slot]]
                return entry
        self.torn += 1
        return None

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
        if version >= shared.words[Part.VOID]:
            return True
        return not (
            shared.covers_key(version, key)
            or shared.tags.covers(version, tags_of(value), State.UNSCRUBBED)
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
        return self.memory[start : start + min(MAX_HEAD, self.metas[offset] >> 32)]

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

    def _matches(self, hashed: int) -> list[int]:
        """Return the slots in the hash's set that have its fingerprint."""
        first, mark = hashed % self.layout.sets * WAYS, _PRINT(hashed & 0xFFFF or 1)
        start = self._prints_at + 2 * first
        prints, slots = self.memory[start : start + 2 * WAYS], []
        at = prints.find(mark)
        while at >= 0:
            if not at & 1:  # An odd position matches the halves of two fingerprints.
                slots.append(first + (at >> 1))
            at = prints.find(mark, at + 1)
        return slots

    def find(self, key: bytes, hashed: int) -> tuple[int, int]:
        """Return the key's slot (-1 for none) and offset (0 for none, or a ghost)."""
        ghost = -1
        for slot in self._matches(hashed):
            for _ in _READ_TRIES:
                offset = self.offsets[slot]
                if not offset:
                    ghost = slot
                elif self.key_at(offset) == key:
                    return slot, offset
                if offset == self.offsets[slot]:  # Else it was just relocated.
                    break
        return ghost, 0

    def slot_of(self, hashed: int, offset: int) -> int:
        """Return the slot in the hash's set that points to *offset*, or -1."""
        for slot in self._matches(hashed):
            if self.offsets[slot] == offset:
                return slot
        return -1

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
        for slot in self._matches(hashed):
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
        self._raise_removed(offset)
        self.offsets[slot] = 0
        self.uses[slot] = self.uses[slot] & ~AGE_MAX | age
        self.count(Counted.ENTRIES, -1)
        self.discount(offset)

    def _raise_removed(self, offset: int) -> None:
        """Keep older copies of an entry from coming back from another host."""
        key = self.key_at(offset)
        if not key or key.startswith(b"\0"):
            return
        version, partition = self.stamp_at(offset)[0], key_hash(key) >> PARTITION_SHIFT
        removed = self.shared.removed
        if removed[partition] < version < LEAVING_BIT:
            removed[partition] = version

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

    def reset(self) -> None:
        """Empty the segment, because it is corrupt."""
        words, end = self.words, self.layout.logs_at
        self.count(Counted.RESETS)
        self.memory[OFFSETS_AT:end] = bytes(end - OFFSETS_AT)
        words[Words.COUNTERS + Counted.ENTRIES] = 0
        words[Words.GARBAGE] = words[Words.HIDDEN] = 0
        self.small.reset()
        self.main.reset()
