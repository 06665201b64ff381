"""The copies of other hosts' entries that all processes of a host share.

They lie in a ring, behind an index of four slots for each set. Nothing takes a lock: a
record has a checksum, so writers that race or are killed can only lose copies. The
oldest records are overwritten first, and one that is read shortly before that is
appended again. The ring grows for as long as there is memory to spare.

A record is valid under the stamp and the lease's token that it was fetched with. The
stamp of a value with tags includes their marks, as that of a near entry does. After a
clear, the seal at the record's end decides (seals.py).

native/copies.h and native/client.h do the same for the compiled client.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable
from functools import partial
from mmap import mmap
from struct import Struct
from typing import Final, NamedTuple, final

from xxhash import xxh3_64_intdigest

from meshcache.codec.envelope import MARK, tags_of
from meshcache.native import view_shared
from meshcache.store.coherence.seals import NO_SEAL, is_from_clear, make_seal
from meshcache.store.coherence.tables import (
    BUCKET_SHIFT,
    ROW_WORDS,
    CoherenceTables,
    Header,
    Row,
)
from meshcache.store.generations import NearStamp
from meshcache.store.record import Entry
from meshcache.store.shared import Shared
from meshcache.store.tags import Summed

_HEAD: Final = Struct("=QQ")  # The key's hash and the checksum of the rest.
_BODY: Final = Struct("=QQQdII")  # Stamp, token, version, expiry, row, value length.
_SEAL: Final = Struct("=Q")  # Follows the value. Release 0.13 writes none.
_FIXED_BYTES: Final = _HEAD.size + _BODY.size
_WAYS: Final = 4
_SLOT_SHARE: Final = 128
"""Bytes of memory for each slot of the index."""
_GROWTH_BYTES: Final = 1 << 20
_LARGEST_SHARE: Final = 4
"""One copy may take this fraction, 1/N, of the memory."""
_OLD_SHARE: Final = 4
"""A copy is appended again if it is read in the oldest 1/N of a full ring."""
_U64: Final = 2**64 - 1


class CopySpace(NamedTuple):
    """The memory for copies.

    Attributes:
        memory: has them from the offset `start` to its end.
        header: has the ring's positions; see `Header`.
        reserve: allocates a range of the memory, or returns False.
        scores: say which keys to copy.
    """

    memory: mmap
    start: int
    header: memoryview[int]
    reserve: Callable[[int, int], bool]
    scores: CopyScores


@final
class Copies:
    """This host's copies. Thread-safe.

    Args:
        tables: has the stamps and the leases.
        shared: has the marks of tags and clears.
        space: where the copies are kept.
    """

    def __init__(
        self, tables: CoherenceTables, shared: Shared, space: CopySpace
    ) -> None:
        memory, start, self._header, self._reserve, scores = space
        self.scores: Final = scores
        self.leases: Final = CopyLeases(tables)
        self._stamps = tables.stamps
        self._tags = shared.tags
        self._cleared = shared.cleared
        self._read_trusted_until = shared.read_trusted_until
        self._memory = memory
        self._start, self._end = start, len(memory) & ~7
        self._sets = (self._end - start) // _SLOT_SHARE // _WAYS
        self._ring_at = start + 4 * _WAYS * self._sets
        self._index = view_shared(memory)[start : self._ring_at].cast("I")
        self._words = view_shared(memory)[: self._end].cast("Q")

    @property
    def reserved_bytes(self) -> int:
        """The memory that copies take."""
        return max(self._header[Header.COPIES_ROOM] - self._start, 0)

    @property
    def used_bytes(self) -> int:
        """The size of the records in the ring, including invalidated ones."""
        header = self._header
        is_full = header[Header.COPIES_WRAPPED]
        end = header[Header.COPIES_ROOM if is_full else Header.COPIES_HEAD]
        return max(end - self._ring_at, 0)

    def share(self) -> dict[str, object]:
        """Return the arguments with which the compiled client uses these copies."""
        return {
            "copies": self._memory,
            "copies_start": self._start,
            "copies_header": self._header,
            "cleared_slots": self._cleared.slots,
            "allocate": self._allocate,
            "add_tags": self._add_tags,
            "make_stamp": self._make_near_stamp,
            "open_scores": self.scores.open,
        }

    def _make_near_stamp(  # noqa: PLR0917 - called from C
        self, hashed: int, stamp: int, moves: int, until: float, row: int, token: int
    ) -> NearStamp:
        read_until = partial(self._read_near_until, row, token)
        state = self._stamps, hashed >> BUCKET_SHIFT, stamp, self._tags, moves
        return NearStamp(*state, None, hashed, 0, until, read_until)

    def make_stamp(self, hashed: int) -> NearStamp:
        """Return the current stamp of a key's bucket."""
        stamps, bucket, tags = self._stamps, hashed >> BUCKET_SHIFT, self._tags
        return NearStamp(stamps, bucket, stamps[bucket], tags, tags.moves, None, hashed)

    def get(
        self, key: bytes, hashed: int, now: float, *, renews: bool = False
    ) -> tuple[Entry, NearStamp] | None:
        """Return the valid copy of a key, and the stamp for a near entry.

        A caller that *renews* also gets None if it is its turn to renew the lease.
        """
        room = self._header[Header.COPIES_ROOM]
        if not room:
            return None
        first, words = hashed % self._sets * _WAYS, self._words
        for unit in self._index[first : first + _WAYS]:
            if unit and 8 * unit + _FIXED_BYTES <= room and words[unit] == hashed:
                found = self._read(8 * unit, key, hashed, now, renews=renews)
                if found is not None:
                    return found
        return None

    def _read(
        self, at: int, key: bytes, hashed: int, now: float, *, renews: bool
    ) -> tuple[Entry, NearStamp] | None:
        memory, value_at = self._memory, at + _FIXED_BYTES + len(key)
        room = self._header[Header.COPIES_ROOM]
        if value_at > room:
            return None
        body = memory[at + _HEAD.size : value_at]
        total, token, version, expires, row, length = _BODY.unpack_from(body)
        # Most copies end by a write, and their value need not be read to see that.
        is_plain = memory[value_at : value_at + 1] != MARK
        is_written = is_plain and (total ^ self._stamps[hashed >> BUCKET_SHIFT]) >> 32
        end = value_at + length
        if expires <= now or is_written or end > room or not body.endswith(key):
            return None
        stamp, value = self.make_stamp(hashed), memory[value_at:end]
        checksum = _checksum(body, value)
        if self._words[at // 8 + 1] != checksum:
            return None
        has_seal = end + _SEAL.size <= room
        seal = _SEAL.unpack_from(memory, end)[0] if has_seal else NO_SEAL
        stamp.until = self.leases.read_end(row, token)
        current = self._add_tags(stamp.generation, value)
        is_current = total == current or (
            is_from_clear(stamp.generation, cleared := self._cleared)
            and seal == make_seal(key, stamp.generation, current, cleared, checksum)
        )
        if stamp.until <= now or not is_current:
            return None
        if renews and stamp.until - RENEW_AHEAD_SECONDS > now:
            stamp.until -= RENEW_AHEAD_SECONDS
        elif renews and not self.leases.is_renewing(row):
            return None
        if self._is_old(at, room):
            self._append(hashed, body, value, checksum, seal)
        stamp.read_until = partial(self._read_near_until, row, token)
        return Entry(value, version, expires), stamp

    def _read_near_until(self, row: int, token: int) -> float:
        until = self.leases.read_end(row, token) - RENEW_AHEAD_SECONDS
        return min(until, self._read_trusted_until())

    def _is_old(self, at: int, room: int) -> bool:
        """Return whether the record at an offset will soon be overwritten."""
        header, size = self._header, room - self._ring_at
        is_full = room == self._end or header[Header.COPIES_WRAPPED] != 0
        return is_full and (at - header[Header.COPIES_HEAD]) % size < size // _OLD_SHARE

    def _add_tags(self, stamp: int, value: bytes) -> int:
        if value[:1] != MARK:
            return stamp
        return Summed(self._stamps, self._tags, tags_of(value)).over(stamp) & _U64

    def put(
        self,
        key: bytes,
        hashed: int,
        entry: Entry,
        stamp: NearStamp,
        lease: tuple[int, int],
    ) -> None:
        """Keep a copy that was requested under *stamp*, with a row and a token."""
        value, version, expires = entry
        stamp.read_until = partial(self._read_near_until, *lease)
        total = self._add_tags(stamp.generation, value)
        if len(value) * _LARGEST_SHARE >= self._end - self._ring_at:
            return
        row, token = lease
        body = _BODY.pack(total, token, version, expires, row, len(value)) + key
        checksum = _checksum(body, value)
        seal = make_seal(key, stamp.generation, total, self._cleared, checksum)
        if not self._tags.quiet_since(stamp.tag_changes):
            if total != stamp.generation:
                return  # One of its tags may have been invalidated since the request.
            seal = NO_SEAL  # It may include the mark of a clear since the request.
        if stamp.is_current:
            self._append(hashed, body, value, checksum, seal)

    def _append(
        self, hashed: int, body: bytes, value: bytes, checksum: int, seal: int
    ) -> None:
        value_offset = _HEAD.size + len(body)
        seal_offset = value_offset + len(value)
        at = self._allocate(seal_offset + _SEAL.size + 7 & ~7)
        if at is not None:
            slot = self._choose_slot(hashed, at)
            head = _HEAD.pack(hashed, checksum)
            self._memory[at + value_offset : at + seal_offset] = value
            _SEAL.pack_into(self._memory, at + seal_offset, seal)
            self._memory[at : at + value_offset] = head + body
            self._index[slot] = at // 8

    def _allocate(self, size: int) -> int | None:
        header = self._header
        at, room = (
            max(header[Header.COPIES_HEAD], self._ring_at),
            header[Header.COPIES_ROOM],
        )
        if at + size > room:
            wanted = min(at + size + _GROWTH_BYTES, self._end)
            if at + size <= wanted and self._reserve(room or self._start, wanted):
                header[Header.COPIES_ROOM] = max(header[Header.COPIES_ROOM], wanted)
            elif self._ring_at + size <= room:
                at, header[Header.COPIES_WRAPPED] = self._ring_at, 1
            else:
                return None
        header[Header.COPIES_HEAD] = at + size
        return at

    def _choose_slot(self, hashed: int, head: int) -> int:
        """Return the key's slot, or one whose record is gone, or the oldest one's."""
        number, room = hashed % self._sets, self._header[Header.COPIES_ROOM]
        best, shortest = 0, room + 1
        for slot in range(number * _WAYS, (number + 1) * _WAYS):
            unit = self._index[slot]
            other = self._words[unit] if 0 < 8 * unit < room else 0
            if other == hashed:
                return slot
            is_used = other and other % self._sets == number
            life = (8 * unit - head) % room if is_used else -1
            if life < shortest:
                best, shortest = slot, life
        return best


def _checksum(body: bytes, value: bytes) -> int:
    return xxh3_64_intdigest(value, xxh3_64_intdigest(body))


# --- The leases that this host holds, one from each owner that it has read from -----
#
# A lease is a token, an end and a cursor: copies with that token are valid until the
# end, because the owner's log has been applied up to the cursor. A new token ends all
# earlier copies. Processes write leases without a lock. Each lease is true by itself,
# so the last writer may win, and a mixture of two fails its checksums.

_TOKEN, _UNTIL, _CHECK, _CURSOR_CHECK, _CURSOR_BYTES, _CURSOR = range(
    Row.LEASE, Row.LEASE + 6
)
_MAX_CURSOR_BYTES: Final = 8 * (ROW_WORDS - _CURSOR)

RENEW_AHEAD_SECONDS: Final = 0.2
"""The first read this close to a lease's end goes to the owner, while others still use
their copies. Otherwise all reads would go there from the end until the first reply.
Near entries end this much earlier, so that there is such a read."""


class CopyLease(NamedTuple):
    """A lease to be renewed. Its cursor is empty if there is none yet."""

    token: int
    cursor: bytes


@final
class CopyLeases:
    """This host's leases, by the owner's row. Thread-safe."""

    __slots__ = ("_rows",)

    def __init__(self, tables: CoherenceTables) -> None:
        self._rows = tables.rows

    def read_end(self, row: int, token: int) -> float:
        """Return the time until which copies with *token* are valid."""
        rows = self._rows
        until = rows[row + _UNTIL]
        return until / 1000 if rows[row + _CHECK] == token ^ until else 0.0

    def is_renewing(self, row: int) -> bool:
        """Return whether a request has been sent to renew the current lease."""
        return self._rows[row + Row.RENEWING] == self._rows[row + _UNTIL]

    def start_renewal(self, row: int) -> CopyLease:
        """Return the lease from an owner, even an ended one, for a request to renew."""
        rows = self._rows
        rows[row + Row.RENEWING] = rows[row + _UNTIL]
        token, size = rows[row + _TOKEN], rows[row + _CURSOR_BYTES]
        cursor = rows[row + _CURSOR : row + ROW_WORDS][: size // 8].tobytes()
        is_whole = rows[row + _CURSOR_CHECK] == xxh3_64_intdigest(cursor, token)
        return CopyLease(token, cursor if is_whole else b"")

    def write(self, row: int, lease: CopyLease, until: float) -> None:
        """Record a renewed lease, unless a later one has been recorded."""
        rows, (token, cursor), until_ms = self._rows, lease, max(int(until * 1000), 0)
        is_valid = len(cursor) <= _MAX_CURSOR_BYTES and not len(cursor) % 8
        if is_valid and until_ms >= rows[row + _UNTIL]:
            check = xxh3_64_intdigest(cursor, token)
            words = array("Q", (token, until_ms, token ^ until_ms, check, len(cursor)))
            words.frombytes(cursor)
            rows[row + _TOKEN : row + _TOKEN + len(words)] = words


# --- Decide which keys of other hosts are worth a copy ------------------------------
#
# A copy saves a request for each further read, and costs about one and a half when its
# key is written. So each key has a score, which rises when this host reads a version
# again, and falls when it finds a new one. The host asks for a copy while the score is
# in its upper half. A key that it has not seen starts just inside that half, unless
# most keys have been changing lately.
#
# A near entry costs as much as several reads of the copy, so a new key gets one at its
# second read. Near hits are not seen here, so a key that has changed gets one only when
# its score is full again.
#
# The processes of a host share the table without a lock. A lost update costs a request.

SCORE_SLOTS: Final = 1 << 17
SCORES_BYTES: Final = 4 * (SCORE_SLOTS + 1)
"""A slot has 14 bits of the key's hash, 14 of its version, and the score. The last word
rises and falls for all keys together, in the opposite direction."""

_REREAD, _CHANGE = 2, 3
_FULL, _COPIED_FROM = 15, 8
_NEW, _NEW_IN_CHURN = _COPIED_FROM + 1, _COPIED_FROM - _REREAD
_KEY_BITS, _VERSION_BITS = 0xFFFC_0000, 0x3FFF0
_MAX_CHURN, _HIGH_CHURN = 255, 64


@final
class CopyScores:
    """The scores of one host. Thread-safe.

    Args:
        allocate: returns the table, which is not needed before the first remote read.
    """

    __slots__ = ("_allocate", "_slots")

    def __init__(self, allocate: Callable[[], memoryview[int]]) -> None:
        self._allocate = allocate
        self._slots: memoryview[int] | None = None

    def open(self) -> memoryview[int]:
        """Return the table, which is allocated at its first use."""
        self._slots = slots = self._slots or self._allocate()
        return slots

    def is_worth_copying(self, hashed: int) -> bool:
        """Return whether a request for this key should ask for a copy."""
        slots = self._slots or self.open()
        word = slots[hashed % SCORE_SLOTS]
        if (word ^ hashed) & _KEY_BITS or not word:
            return slots[SCORE_SLOTS] < _HIGH_CHURN
        return word & _FULL >= _COPIED_FROM

    def record_read(self, hashed: int, version: int) -> bool:
        """Score a read from the owner or a copy; return whether to cache it near."""
        slots, slot = self._slots or self.open(), hashed % SCORE_SLOTS
        word = slots[slot]
        seen = hashed & _KEY_BITS | version % 16381 << 4
        if word == seen | _FULL:
            return True
        score, churn = word & _FULL, slots[SCORE_SLOTS]
        if (word ^ hashed) & _KEY_BITS or not word:
            slots[slot] = seen | (_NEW if churn < _HIGH_CHURN else _NEW_IN_CHURN)
            return False
        if (word ^ seen) & _VERSION_BITS:
            score, churn = max(score - _CHANGE, 0), min(churn + _CHANGE, _MAX_CHURN)
        else:
            score, churn = min(score + _REREAD, _FULL), max(churn - _REREAD, 0)
        slots[slot], slots[SCORE_SLOTS] = seen | score, churn
        return score == _FULL or word == seen | _NEW
