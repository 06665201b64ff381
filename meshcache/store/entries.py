"""The entries of one segment: where they lie, which stay, and how one proves itself.

**A read** takes no lock. An entry is copied and then judged by the copy: its checksum
says that it is whole, its key that it is the right one. Only then comes whether it
counts: its expiry, the floor of its partition, the marks of its cache and its tags.
What was overwritten meanwhile is a miss.

**A writer that is killed**, at any instruction, leaves the old entry, the new one or
none. An entry's bytes are in place before the ring's head passes them and before a slot
points to them; a slot is freed or moved before the ring's tail passes what it pointed
to. Nothing else has to be right: what no slot points to is reclaimed at the tail.

**When there is no room**, S3-FIFO says what stays (Yang et al., "FIFO queues are all
you need for cache eviction", SOSP'23, section 4). Its queues are two rings of bytes. A
newcomer is appended to *small*. What was read twice when it reaches small's tail moves
to *main*; the rest is evicted, and its slot stays as its ghost. A newcomer whose ghost
is fresh goes to main at once. At main's tail an entry that was read is appended again,
its count lowered by one; an unread one is evicted.

**A slot** of the index is a fingerprint, an offset into the rings and a byte of *use*:

    free     fingerprint 0, offset 0, use 0
    living   an offset; use 1 to 4: one more than the reads that count
    ghost    offset 0: small evicted it; use 5 to 255: when, on a coarse clock

A key keeps its slot for as long as it lives. Readers raise the use without a lock: a
count may be lost, which does no harm.
"""

from __future__ import annotations

from mmap import mmap
from struct import Struct
from typing import Final, final

from meshcache.codec.envelope import MAX_HEAD, tags_of
from meshcache.hashing import PARTITION_SHIFT, VARIANT, bare, key_hash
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
    Ring,
    Words,
)
from meshcache.store.layout import Shared as Part
from meshcache.store.partitions import floor_of
from meshcache.store.record import (
    FIXED,
    FIXED_BYTES,
    PAD,
    STAMP,
    STAMP_AT,
    Entry,
    checksum,
    encode,
    extent,
    hash_of,
    pad,
)
from meshcache.store.shared import Shared

__all__ = ["RESERVE", "TOO_LARGE", "USE_MAX", "Entries"]

TOO_LARGE: Final = 4
"""`put`: the entry does not fit into its ring."""
RESERVE: Final = 8
"""`put`: more of a ring must be reserved first. The ring's number is added."""

UNREAD: Final = 1
USE_MAX: Final = 4
"""Where use stops. More would let an entry that was once popular stay long."""
PROMOTED_AT: Final = UNREAD + 2

TICKS: Final = 256 - (USE_MAX + 1)
"""Times that a ghost can have. After that many the clock goes round, and a ghost of
the last round would look fresh; few slots wait that long."""
TICKS_FRESH: Final = 64
"""For how many of them a ghost counts."""

CHANCES_MAX: Final = 128
"""Entries that one write may spare before it evicts read ones too."""
LARGE: Final = 4
"""An entry over this part of small goes to main: it would push out too many newcomers
before they can prove themselves."""

_FULL: Final = 1
_PRINT: Final = Struct("=H").pack
_TWICE: Final = range(2)
_U64: Final = 2**64 - 1


@final
class Entries:
    """The index and the rings of one segment, in memory that is formatted.

    `get` is thread-safe, as is `torn`, which counts reads that missed because a
    checksum was wrong twice. All else is for the holder of the segment's lock.
    """

    __slots__ = (
        "_chances",
        "_end",
        "_prints",
        "_prints_at",
        "_shared",
        "_tick_bytes",
        "_total",
        "_units_at",
        "first",
        "layout",
        "memory",
        "metas",
        "offsets",
        "torn",
        "uses",
        "words",
    )

    def __init__(self, shared: Shared, memory: mmap) -> None:
        whole = memoryview(memory)
        words = whole[:PAGE].cast("Q")
        layout = Layout.of(words)
        self.layout: Final = layout
        self.words: Final = words
        self.torn = 0
        self.memory = memory
        self._shared = shared
        self._prints_at, self._units_at = layout.prints_at, layout.units_at
        self._total = layout.total
        uses_at, slots = layout.uses_at, layout.slots
        self.offsets = whole[OFFSETS_AT : OFFSETS_AT + 4 * slots].cast("I")
        self._prints = whole[layout.prints_at : uses_at].cast("H")
        self.uses = whole[uses_at : uses_at + slots]
        self.metas = whole[layout.units_at : layout.total].cast("Q")
        self._end = len(self.metas) - FIXED_BYTES // UNIT
        self.first = {SMALL: 1, MAIN: 1 + layout.small_bytes // UNIT}
        # Small evicts one and a half times what main holds while a ghost is fresh.
        self._tick_bytes = max(1, layout.main_bytes * 3 // 2 // TICKS_FRESH)
        self._chances = 0

    # --- reading -----------------------------------------------------------------

    def get(
        self, key: bytes, hashed: int, now: float, *, leaving: bool = False
    ) -> Entry | None:
        """Return the living entry of *key*, or None; count the read."""
        floors, partition = self._shared.floors, hashed >> PARTITION_SHIFT
        if floors[partition] >= LEAVING_BIT and not leaving:
            return None
        for _ in _TWICE:
            slot, offset = self._find(key, hashed)
            if not offset:
                return None
            entry = self.copy(offset, key)
            if entry is None:
                continue
            value, version, expires = entry
            floor = floor_of(floors[partition]) if leaving else floors[partition]
            if expires <= now or not self.counts(version, key, floor, value):
                return None
            use = self.uses[slot]
            if use < USE_MAX:
                self.uses[slot] = use + 1
            return entry
        self.torn += 1
        return None

    def get_left(self, key: bytes, hashed: int, now: float) -> Entry | None:
        """Return the same, also if the key's partition is leaving this host."""
        return self.get(key, hashed, now, leaving=True)

    def copy(self, offset: int, key: bytes) -> Entry | None:
        """Return what lies at *offset* and has that key; None if it was torn."""
        start, meta = self._units_at + UNIT * offset, self.metas[offset]
        value_at = start + FIXED_BYTES + len(key)
        end = value_at + (meta >> 32)
        if end > self._total or meta & 0xFFFF:
            return None
        # The copy is judged, not what it was made of.
        head, value = self.memory[start:value_at], self.memory[value_at:end]
        _, summed, version, expires = FIXED.unpack_from(head)
        if summed != checksum(meta, head[STAMP_AT:], value) or not head.endswith(key):
            return None
        return Entry(value, version, expires)

    def counts(self, version: int, key: bytes, floor: int, value: bytes) -> bool:
        """Whether nothing has ended *version*; *floor* is that of its partition."""
        shared = self._shared
        if version < floor:
            return False
        if version >= shared.words[Part.VOID]:
            return True
        return not (
            shared.covers_key(version, key)
            or shared.tags.covers(version, tags_of(value))
        )

    def floor(self, hashed: int) -> int:
        """Return the floor by which a key counts, also if it is leaving this host."""
        return floor_of(self._shared.floors[hashed >> PARTITION_SHIFT])

    def present(self, key: bytes, hashed: int, now: float) -> int:
        """Return the version of the living entry of *key*; 0 if there is none."""
        _, offset = self._find(key, hashed)
        if not offset or not self._lives(offset, key, hashed, now):
            return 0
        return self._stamp_at(offset)[0]

    def mark(self, key: bytes, hashed: int, now: float) -> int | None:
        """Return the first byte of the living value of *key*; None if there is none."""
        _, offset = self._find(key, hashed)
        if not offset or not self._lives(offset, key, hashed, now):
            return None
        at = self._units_at + UNIT * offset + FIXED_BYTES + len(key)
        return self.memory[at]

    # --- between hosts -----------------------------------------------------------

    def version_of(self, key: bytes, hashed: int) -> int:
        """Return the version that is stored of *key*, dead or alive; 0 for none."""
        _, offset = self._find(key, hashed)
        return self._stamp_at(offset)[0] if offset else 0

    def _forget(self, offset: int) -> None:
        """Note that an entry is not there any more.

        Of its partition, no copy that is as old may come back from another host.
        """
        key = self.key_at(offset)
        if not key or key.startswith(b"\0"):
            return
        version, partition = self._stamp_at(offset)[0], key_hash(key) >> PARTITION_SHIFT
        removed = self._shared.removed
        if removed[partition] < version < LEAVING_BIT:
            removed[partition] = version

    # --- the index ---------------------------------------------------------------

    def _matches(self, hashed: int) -> list[int]:
        """Return the slots of the hash's set with its fingerprint, living or not."""
        first, mark = hashed % self.layout.sets * WAYS, _PRINT(hashed & 0xFFFF or 1)
        start = self._prints_at + 2 * first
        prints, slots = self.memory[start : start + 2 * WAYS], []
        at = prints.find(mark)
        while at >= 0:
            if not at & 1:  # Else it is the halves of two.
                slots.append(first + (at >> 1))
            at = prints.find(mark, at + 1)
        return slots

    def _find(self, key: bytes, hashed: int) -> tuple[int, int]:
        """Return the key's slot and offset: 0 is for a ghost, and -1 for no slot."""
        ghost = -1
        for slot in self._matches(hashed):
            offset = self.offsets[slot]
            if not offset:
                ghost = slot
            elif self.key_at(offset) == key:
                return slot, offset
        return ghost, 0

    def key_at(self, offset: int) -> bytes:
        """Return the key of what lies at *offset*; empty if it cannot be an entry."""
        if offset >= self._end:
            return b""
        start = self._units_at + UNIT * offset + FIXED_BYTES
        end = start + (self.metas[offset] >> 16 & 0xFFFF)
        return self.memory[start:end] if end <= self._total else b""

    def _stamp_at(self, offset: int) -> tuple[int, float]:
        at = self._units_at + UNIT * offset + STAMP_AT
        version, expires = STAMP.unpack_from(self.memory, at)
        return version, expires

    def _lives(self, offset: int, key: bytes, hashed: int, now: float) -> bool:
        """Whether the entry at *offset* counts, as a reader would find."""
        version, expires = self._stamp_at(offset)
        start = self._units_at + UNIT * offset + FIXED_BYTES + len(key)
        head = self.memory[start : start + MAX_HEAD]
        return expires > now and self.counts(version, key, self.floor(hashed), head)

    def pointing(self, hashed: int, offset: int) -> int:
        """Return the slot of the hash that points to *offset*, or -1."""
        slots = (at for at in self._matches(hashed) if self.offsets[at] == offset)
        return next(slots, -1)

    def _age(self, use: int) -> int:
        """Return how stale a slot is by its use: 0 is living, 255 free."""
        if not use:
            return 255
        if use <= USE_MAX:
            return 0
        return 1 + (self.words[Words.TICK] - (use - USE_MAX - 1)) % TICKS

    def _seat(self, hashed: int) -> int:
        """Return a slot for a newcomer.

        A free one, else the stalest ghost's, else that of the least read entry, which
        is evicted.
        """
        first = hashed % self.layout.sets * WAYS
        uses = self.uses[first : first + WAYS].tolist()
        if 0 in uses:
            return first + uses.index(0)
        ages = [self._age(use) for use in uses]
        if oldest := max(ages):
            return first + ages.index(oldest)
        slot = first + uses.index(min(uses))
        self._count(Counted.CONFLICTS)
        self._count(Counted.UNEXPIRED)
        self.free(slot)
        return slot

    def remove(self, key: bytes, hashed: int) -> None:
        """Forget *key*."""
        slot, offset = self._find(key, hashed)
        if offset:
            self.free(slot)

    def remove_variants(self, key: bytes, hashed: int) -> None:
        """Forget what is stored of *key* for other code; see `hashing`."""
        if key[:1] != VARIANT:
            return
        for slot in self._matches(hashed):
            other = self.key_at(self.offsets[slot]) if self.offsets[slot] else b""
            if other[:1] == VARIANT and other != key and bare(other) == bare(key):
                self.free(slot)

    def free(self, slot: int) -> None:
        """Let *slot* be nobody's."""
        if self.offsets[slot]:
            self._forget(self.offsets[slot])
            self._count(Counted.ENTRIES, -1)
        self._prints[slot] = 0
        self.offsets[slot] = 0
        self.uses[slot] = 0

    def _bury(self, slot: int, size: int) -> None:
        """Evict the entry in *slot*, of *size* bytes, and leave its ghost there."""
        words = self.words
        self._forget(self.offsets[slot])
        self._count(Counted.ENTRIES, -1)
        self._count(Counted.UNEXPIRED)
        self.offsets[slot] = 0
        self.uses[slot] = words[Words.TICK] % TICKS + USE_MAX + 1
        passed = words[Words.PASSED] + size
        words[Words.TICK] = (words[Words.TICK] + passed // self._tick_bytes) % TICKS
        words[Words.PASSED] = passed % self._tick_bytes

    def _count(self, what: int, by: int = 1) -> None:
        at = Words.COUNTERS + what
        self.words[at] = self.words[at] + by & _U64

    # --- storing -----------------------------------------------------------------

    def put(  # noqa: PLR0917 - as the compiled one
        self,
        key: bytes,
        hashed: int,
        value: bytes,
        version: int,
        expires: float,
        now: float,
    ) -> int:
        """Store an entry in the place of the key's old one.

        Returns:
            0 when it is stored, else `TOO_LARGE` or `RESERVE` plus a ring.
        """
        record = encode(key, value, version, expires)
        size = len(record) + UNIT - 1 & -UNIT
        slot, offset = self._find(key, hashed)
        ring, use = SMALL, UNREAD
        if offset:
            use = self._use_again(slot, offset)
        elif slot >= 0 and 0 < self._age(self.uses[slot]) <= TICKS_FRESH:
            self._count(Counted.GHOSTS)
            ring = MAIN
        if size * LARGE > self.words[SMALL + Ring.SIZE]:
            ring = MAIN
        self._chances = CHANCES_MAX
        code = self._make_room(ring, size, now)
        if code:
            return code
        # The old one may have moved meanwhile, or gone: then its slot is still free.
        if slot < 0:
            slot = self._seat(hashed)
        if not self.offsets[slot]:
            self._count(Counted.ENTRIES)
        placed = self._append(ring, record, size)
        self.uses[slot] = use
        self.offsets[slot] = placed
        self._prints[slot] = hashed & 0xFFFF or 1
        return 0

    def _use_again(self, slot: int, offset: int) -> int:
        """Return the use of a key that is stored again.

        It goes through small whatever ring it is in, or keys that are often written
        would drive all others out of main with their dead. An entry from main has a
        right to return there.
        """
        use = min(self.uses[slot], USE_MAX)
        if offset < self.first[MAIN] or use > PROMOTED_AT:
            return use
        return PROMOTED_AT

    # --- the rings ---------------------------------------------------------------

    def _gap(self, ring: int, size: int) -> int:
        """Return what is left at a ring's end if *size* bytes do not fit there."""
        whole = self.words[ring + Ring.SIZE]
        rest = whole - self.words[ring + Ring.HEAD] % whole
        return 0 if size <= rest else rest

    def _room(self, ring: int, size: int, slack: int) -> int:
        """Return 0 if *size* bytes can be appended, else `_FULL` or `RESERVE`."""
        words = self.words
        head, whole = words[ring + Ring.HEAD], words[ring + Ring.SIZE]
        gap = self._gap(ring, size)
        if head + gap + size - words[ring + Ring.TAIL] + slack > whole:
            return _FULL
        at = head % whole
        touched = max(at + UNIT, size) if gap else at + size
        return 0 if touched <= words[ring + Ring.ROOM] else RESERVE + ring

    def _make_room(self, ring: int, size: int, now: float) -> int:
        """Reclaim until *size* bytes fit; return 0, or why they do not."""
        words = self.words
        # What leaves small may go on to main.
        if not self._is_sane(SMALL) or not self._is_sane(MAIN):
            self.restart()
        whole = words[ring + Ring.SIZE]
        # A little is kept free, so that what goes from the tail to the head is copied
        # before its old bytes are written over, and is never missed by a reader.
        slack = min(whole // 64, 4096)
        if size + slack > whole:
            return TOO_LARGE
        while code := self._room(ring, size, slack):
            if code != _FULL:
                return code
            head = words[ring + Ring.HEAD]
            if head == words[ring + Ring.TAIL]:
                # Nothing is here, but the end is near: skip it.
                at, rest = head % whole, -head % whole
                if at + UNIT > words[ring + Ring.ROOM]:
                    return RESERVE + ring
                start = self._units_at + UNIT * self.first[ring] + at
                self.memory[start : start + UNIT] = pad(rest)
                words[ring + Ring.HEAD] = head + rest
            code = self._reclaim(ring, now)
            if code:
                return code
        return 0

    def _append(self, ring: int, record: bytes, size: int) -> int:
        """Write *record*, which takes *size* bytes and fits; return its offset."""
        words, first = self.words, self.first[ring]
        whole, head = words[ring + Ring.SIZE], words[ring + Ring.HEAD]
        start = self._units_at + UNIT * first
        if gap := self._gap(ring, size):
            at = start + head % whole
            self.memory[at : at + UNIT] = pad(gap)
            head += gap
        at = head % whole
        self.memory[start + at : start + at + len(record)] = record
        words[ring + Ring.HEAD] = head + size
        return first + at // UNIT

    def _is_sane(self, ring: int) -> bool:
        """Whether a ring's words can be right: something may have overwritten them."""
        head, tail, size, room = self.words[ring : ring + 4].tolist()
        most = self.layout.small_bytes if ring == SMALL else self.layout.main_bytes
        return (
            tail <= head <= tail + size
            and head < 1 << 62
            and 0 < size <= most
            and room <= size
            and not (head | tail | size | room) % UNIT
        )

    def restart(self) -> None:
        """Empty the segment: something in it makes no sense."""
        words, layout = self.words, self.layout
        self._count(Counted.RESETS)
        end = layout.uses_at + layout.slots
        self.memory[OFFSETS_AT:end] = bytes(end - OFFSETS_AT)
        words[Words.COUNTERS + Counted.ENTRIES] = 0
        words[Words.MAIN_FULL] = words[Words.TICK] = words[Words.PASSED] = 0
        for ring, most in ((SMALL, layout.small_bytes), (MAIN, layout.main_bytes)):
            # Where that word was hit too, all of the ring is asked for again.
            room = words[ring + Ring.ROOM] if self._is_sane(ring) else 0
            words[ring + Ring.HEAD] = words[ring + Ring.TAIL] = 0
            words[ring + Ring.SIZE] = most
            words[ring + Ring.ROOM] = room

    def _reclaim(self, ring: int, now: float) -> int:
        """Let the ring's oldest go, or on to main's head; return 0, or `RESERVE`.

        The tail moves when no slot points to it any more. That is so from the start if
        its key was stored again since.
        """
        words = self.words
        tail, whole = words[ring + Ring.TAIL], words[ring + Ring.SIZE]
        at = tail % whole
        offset = self.first[ring] + at // UNIT
        meta = self.metas[offset]
        size = extent(meta)
        most = min(whole - at, words[ring + Ring.HEAD] - tail)
        if not UNIT <= size <= most or size % UNIT:
            self.restart()
            return 0
        key = b"" if meta & PAD else self.key_at(offset)
        hashed = hash_of(key) if key else 0
        slot = self.pointing(hashed, offset) if key else -1
        if slot < 0:
            words[ring + Ring.TAIL] = tail + size
        elif not self._lives(offset, key, hashed, now):
            self._count(Counted.DEAD)
            self.free(slot)
        elif ring == SMALL:
            return self._leave_small(slot, offset, size, now)
        else:
            self._leave_main(slot, offset, size)
        return 0

    def _leave_small(self, slot: int, offset: int, size: int, now: float) -> int:
        """Copy the oldest of small to main if it was read enough, else evict it."""
        words = self.words
        if self.uses[slot] < PROMOTED_AT and (
            words[Words.MAIN_FULL] or self._room(MAIN, size, 0) == _FULL
        ):
            words[Words.MAIN_FULL] = 1
            self._bury(slot, size)
            return 0
        code = self._make_room(MAIN, size, now)
        if code == TOO_LARGE:
            self.free(slot)
            return 0
        if code or not self.offsets[slot]:
            return code
        placed = self._append(MAIN, self._record(offset, size), size)
        self.uses[slot] = UNREAD
        self.offsets[slot] = placed
        self._count(Counted.PROMOTED)
        return 0

    def _leave_main(self, slot: int, offset: int, size: int) -> None:
        """Append the oldest of main again if it was read, else evict it."""
        words = self.words
        words[Words.MAIN_FULL] = 1
        use = min(self.uses[slot], USE_MAX)
        if use <= UNREAD or not self._chances or self._room(MAIN, size, -size):
            self._count(Counted.UNEXPIRED)
            self.free(slot)
            return
        self._chances -= 1
        record = self._record(offset, size)
        if self._room(MAIN, size, 0):
            # Its own bytes will be written over, so nobody is to look there.
            self.offsets[slot] = 0
            words[MAIN + Ring.TAIL] += size
        self.offsets[slot] = self._append(MAIN, record, size)
        self.uses[slot] = use - 1
        self._count(Counted.REINSERTED)

    def _record(self, offset: int, size: int) -> bytes:
        at = self._units_at + UNIT * offset
        return self.memory[at : at + size]
