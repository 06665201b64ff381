"""Convert an unused store of an earlier release to the current layout.

Records have the same format in every layout. So each segment file is converted in
place, and its rings are shifted if the tables before them have grown. That keeps every
entry of a full store and needs no second copy of them.

Layout 10 differs only in its coherence file, which does not outlive a store's
processes. Its other files are taken over as they are.

The numbers in this module describe released formats, and never change. Everything is
copied to where the current layout names it; words that are new start at zero.

The old store becomes invalid before the first change, and the new one becomes valid
after the last. A process that is killed in between leaves an empty cache.
"""

from __future__ import annotations

import os
import sys
from array import array
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from mmap import mmap
from pathlib import Path
from struct import iter_unpack
from typing import Final, NamedTuple, TypeAlias

from meshcache.clock import read_time_asleep
from meshcache.config.runtime_dir import is_secure
from meshcache.host.discards import count_entries, warn_of_discard
from meshcache.host.files import (
    acquire_gate,
    create,
    is_same_file,
    map_existing,
    open_locks,
    remove_store,
)
from meshcache.host.locks import SEGMENTS_AT
from meshcache.host.memory import is_this_boot, make_reserver, read_boot_id
from meshcache.store import layout as at
from meshcache.store.accounts import Accounts
from meshcache.store.index import Index
from meshcache.store.layout import (
    MAGIC,
    MAIN,
    PAGE,
    SMALL,
    Layout,
    Ring,
    SharedHeader,
    Words,
)
from meshcache.store.policy import RANK_SHIFT, RANKS
from meshcache.store.record import FIXED, FIXED_BYTES, STAMP, checksum, pad
from meshcache.store.recovery.cursors import Cursor
from meshcache.store.recovery.ledger import LEDGER_BYTES
from meshcache.store.recovery.lineage import LINEAGE_BYTES
from meshcache.store.recovery.outbox import OUTBOX_FIXED_BYTES, Word
from meshcache.store.recovery.state import RecoveryState
from meshcache.store.shared import Shared
from meshcache.store.store import Store
from meshcache.store.tags import TagWord

OpenStore: TypeAlias = Callable[[mmap, list[mmap]], Store]
"""Opens a store that no other process can reach, given its shared part and segments."""

DAMAGED: Final = OSError, ValueError, TypeError, IndexError
"""What converting a store can raise."""

_Words: TypeAlias = Mapping[int, range]
"""Maps the first of some header words to the numbers that they had."""


class _Released(NamedTuple):
    """A released layout: its magic number, its words, and where its tags start."""

    magic: int
    shared_words: _Words
    segment_words: _Words
    tags_at: int


_LAYOUT_7: Final = _Released(
    int.from_bytes(b"mcstore\x05", "little"),
    {
        SharedHeader.ID: range(1, 2),
        SharedHeader.BYTES: range(3, 4),
        SharedHeader.OPENED: range(4, 5),
        SharedHeader.NEWEST_MARK: range(5, 6),
        SharedHeader.CLEARED: range(6, 8),
        SharedHeader.TAGGED: range(9, 11),
        SharedHeader.LIVED: range(11, 12),
        SharedHeader.LINGER: range(12, 13),
        SharedHeader.HOSTS: range(14, 15),
    },
    {
        Words.STAMPED: range(5, 6),
        Words.TOKENS: range(6, 7),
        Words.SMALL: range(10, 14),
        Words.MAIN: range(14, 18),
        Words.COUNTERS: range(20, 28),
    },
    487_936,
)
_LAYOUT_9: Final = _Released(
    int.from_bytes(b"mcstore\x09", "little"),
    {
        **_LAYOUT_7.shared_words,
        SharedHeader.SEGMENTS: range(112, 113),
        SharedHeader.TAG_ROWS: range(113, 114),
        SharedHeader.TAG_SLOTS: range(115, 116),
        SharedHeader.TAG_STATE: range(120, 126),
    },
    {
        **_LAYOUT_7.segment_words,
        Words.GARBAGE: range(32, 33),
        Words.HIDDEN: range(33, 34),
        Words.THRESHOLD: range(34, 35),
        Words.SCRUB_EPOCH: range(39, 40),
        Words.SCRUB_SLOT: range(40, 41),
        Words.BONUS: range(44, 45),
        Words.USED_SETS: range(56, 57),
        Words.TICK: range(57, 58),
        Words.INDEX_END: range(58, 59),
    },
    963_072,
)

_MAGIC_10: Final = int.from_bytes(b"mcstore\x0a", "little")

_TABLES: Final = {
    at.HOSTS_AT: slice(20_480, 28_672),
    at.GENERATIONS_AT: slice(29_184, 160_256),
    at.FLOORS_AT: slice(160_256, 291_328),
    at.REMOVED_AT: slice(291_328, 422_400),
    at.MARKS_AT: slice(422_400, 487_936),
}
"""The shared tables of both layouts that outlive a process."""
_WRITTEN_9: Final = slice(619_008, 750_080)

_SHARED_BYTES_7: Final = 619_008
_SEGMENTS_7: Final = 4
_INDEX_AT_7: Final = 102_400
_SLOT_BYTES_7: Final = 7
"""The index of layout 7 has three arrays: offsets, fingerprints and use bytes."""
_RANK_BYTES: Final = bytes(rank << RANK_SHIFT - 8 for rank in range(RANKS))
_HIGH_BYTES: Final = (b"\x20" + _RANK_BYTES).ljust(256, b"\x20")
"""Maps its use byte to the high byte of a use. 1 to 4 counted reads; the others were
free slots and ghosts, which become very old ghosts."""

_LEASE_BYTES_9: Final = 97
_ACCOUNT_BYTES_9: Final = 160
_LINEAGE_BYTES_9: Final = 393_216
_OUTBOX_AT_9: Final = 479_232
_CURSORS_AT_9: Final = 479_368
_CURSOR_9: Final = "=QQQddd???5x"
_LOGS_AT_9: Final = 515_208
_OUTBOX_WORDS_9: Final = {
    Word.PENDING: range(1),
    Word.PENDING_FROM: range(1, 2),
    Word.PENDING_TO: range(2, 3),
    Word.SCANNED: range(3, 4),
    Word.CREATED_AT: range(4, 5),
    Word.TAGS_LOST_AT: range(5, 6),
    Word.OTHERS_LOST_AT: range(6, 7),
    Word.DISCARD_TAGGED: range(9, 10),
    Word.DISCARD_ALL: range(10, 11),
    Word.OVERFLOWS: range(11, 12),
    Word.LAST_ID: range(12, 13),
}


def list_earlier_stores(path: Path) -> list[Path]:
    """Return the stores that earlier releases have for the same cluster as *path*."""
    folders = (path.with_suffix(f".{layout}") for layout in at.RELEASED_LAYOUTS)
    return [old for old in folders if is_secure(old) and (old / "locks").exists()]


@contextmanager
def lock_if_unused(old: Path) -> Iterator[bool]:
    """Keep processes from entering a store; yield False if one is using it."""
    try:
        locks = open_locks(old)
    except FileNotFoundError:
        yield False
        return
    try:
        # Checked first too, so that a store in use is never locked.
        idle = not locks.has_users() and acquire_gate(locks) and not locks.has_users()
        yield idle and is_same_file(old / "locks", locks.fd)
    finally:
        locks.close()


def migrate(path: Path, open_store: OpenStore) -> bool:
    """Move an earlier release's unused store to *path*; return whether there was one.

    The caller holds the gate of *path*. A store that is already there stays.
    """
    if (path / "shared").exists():
        return False
    for old in list_earlier_stores(path):
        entries = count_entries(old)
        try:
            with lock_if_unused(old) as unused:
                if unused and _move_store(old, path, open_store):
                    return True
                if unused:
                    warn_of_discard(old, entries, "they may have changed since")
        except DAMAGED as error:
            warn_of_discard(old, entries, f"it could not be migrated ({error})")
    return False


def _move_store(old: Path, new: Path, open_store: OpenStore) -> bool:
    try:
        if convert(old, open_store) is None:
            return False
        names = {file.name for file in old.iterdir()} - {"locks", "shared"}
        # Neither folder has a valid store while the other files are being moved.
        moving = (old / "shared").replace(new / "shared.moving")
        for name in names:
            (old / name).replace(new / name)
        moving.replace(new / "shared")
        return True
    finally:
        remove_store(old)


def supersede(folder: Path) -> int:
    """Keep a locked store from being reopened by a rollback; return its id, or 0."""
    try:
        words = memoryview(map_existing(folder / "shared"))[:PAGE].cast("Q")
        words[4] = 0  # `OPENED`
        if words[0] == _MAGIC_10:
            words[26] = words[27] = 0  # `RUNNING_AT` and `RESTARTING`
    except DAMAGED:
        return 0
    return words[1]


def convert(folder: Path, open_store: OpenStore) -> Store | None:
    """Convert the files in *folder*; None if there is no store of this boot.

    The caller has locked the store, and must move or remove it afterwards.
    """
    if not (folder / "shared").exists():
        return None
    before = map_existing(folder / "shared")[:]
    words = memoryview(before)[:PAGE].cast("Q")
    if words[0] == _MAGIC_10 and is_this_boot(words[2]):
        return _open_10(folder, open_store)
    released = {each.magic: each for each in (_LAYOUT_7, _LAYOUT_9)}.get(words[0])
    if released is None or not is_this_boot(words[2]):
        return None
    if released is _LAYOUT_7 and words[14] > 1:
        return None  # It has no record of what other hosts may have changed since.
    (folder / "shared").unlink()
    shared = _convert_shared(before, released, folder / "shared")
    names = map(str, range(shared.words[SharedHeader.SEGMENTS]))
    memories = [_convert_segment(folder / name, released) for name in names]
    store = open_store(shared.memory, memories)
    if released is _LAYOUT_7:
        _scrub_all(store)
    for file in folder.glob(f"recovery-{shared.host:016x}"):
        _convert_recovery(file, store)
    shared.words[SharedHeader.MAGIC] = MAGIC
    return store


def _open_10(folder: Path, open_store: OpenStore) -> Store:
    """Open a store of layout 10, which needs no conversion."""
    memory = map_existing(folder / "shared")
    if not Shared.is_valid(memory, read_boot_id()):
        raise ValueError("the shared part is damaged")
    names = map(str, range(Shared(memory).words[SharedHeader.SEGMENTS]))
    return open_store(memory, [map_existing(folder / name) for name in names])


def _copy_words(old: memoryview[int], new: memoryview[int], words: _Words) -> None:
    for first, numbers in words.items():
        new[first : first + len(numbers)] = old[numbers.start : numbers.stop]


def _convert_shared(before: bytes, released: _Released, path: Path) -> Shared:
    """Create the shared part, without its magic number."""
    header, tags = memoryview(bytearray(PAGE)).cast("Q"), before[released.tags_at :]
    _copy_words(memoryview(before).cast("Q"), header, released.shared_words)
    header[SharedHeader.BOOT] = read_boot_id()
    written, size = before[_WRITTEN_9], len(before)
    if released is _LAYOUT_7:
        written, size = b"\xff" * (_WRITTEN_9.stop - _WRITTEN_9.start), _SHARED_BYTES_7
        header[SharedHeader.SEGMENTS] = _SEGMENTS_7
        header[SharedHeader.TAG_SLOTS] = len(tags) // 8
        header[SharedHeader.TAG_ROWS] = at.count_tag_rows(header[SharedHeader.BYTES])
        tags += bytes(32 * header[SharedHeader.TAG_ROWS])
    expected = 8 * header[SharedHeader.TAG_SLOTS] + 32 * header[SharedHeader.TAG_ROWS]
    segments = header[SharedHeader.SEGMENTS]
    if (len(before), len(tags)) != (size, expected) or segments > at.SEGMENTS_MAX:
        raise ValueError("the shared part is damaged")
    memory = create(path, at.TAGS_AT + len(tags), at.TAGS_AT + len(tags))
    tables = {start: before[old] for start, old in _TABLES.items()}
    tables |= {0: header.tobytes(), at.WRITTEN_AT: written, at.TAGS_AT: tags}
    for start, table in tables.items():
        memory[start : start + len(table)] = table
    return Shared(memory)


def _convert_segment(path: Path, released: _Released) -> mmap:
    """Convert a segment's file in place, and return its memory."""
    memory = map_existing(path)
    old = memoryview(memory[:PAGE]).cast("Q")
    if old[0] != released.magic:
        raise ValueError(f"segment {path.name} is damaged")
    header = memoryview(bytearray(PAGE)).cast("Q")
    _copy_words(old, header, released.segment_words)
    convert_tables = _convert_tables_7 if released is _LAYOUT_7 else _convert_tables_9
    memory, layout = convert_tables(path, old, header)
    header[Words.SETS], header[Words.LEVELS] = layout.sets, layout.levels
    header[Words.SMALL_BYTES] = layout.small_bytes
    header[Words.MAIN_BYTES] = layout.main_bytes
    header[Words.LEASE_ROWS] = layout.lease_rows
    header[Words.LOCK] = SEGMENTS_AT + int(path.name)
    header[Words.MAGIC] = MAGIC
    memory[:PAGE] = header.tobytes()
    if abs(asleep := read_time_asleep()) > 1:
        _shift_expiries(memory, layout, asleep)
    return memory


def _shift_expiries(memory: mmap, layout: Layout, seconds: float) -> None:
    """Convert expiry times from a clock that stopped while the machine slept."""
    index = Index(memory)
    for offset in set(index.offsets[: at.WAYS * index.count_sets()]) - {0}:
        start = layout.units_at + at.UNIT * offset
        if start + FIXED_BYTES > len(memory):
            continue
        meta, summed, version, expires = FIXED.unpack_from(memory, start)
        value_at = start + FIXED_BYTES + (meta >> 16 & 0xFFFF)
        key = memory[start + FIXED_BYTES : value_at]
        value = memory[value_at : value_at + (meta >> 32)]
        if summed == checksum(meta, STAMP.pack(version, expires) + key, value):
            expires += seconds
            summed = checksum(meta, STAMP.pack(version, expires) + key, value)
            FIXED.pack_into(memory, start, meta, summed, version, expires)


def _shift_rings(
    path: Path, old: memoryview[int], logs_at: int, layout: Layout
) -> mmap:
    """Move the rings from *logs_at* to the end of *layout*, and return the memory."""
    small, main, shift = old[2], old[3], layout.total - path.stat().st_size
    if logs_at + small + main + shift != layout.total or shift < 0:
        raise ValueError(f"segment {path.name} is damaged")
    os.truncate(path, layout.total)
    memory = map_existing(path)
    if not shift:
        return memory
    reserve = make_reserver(memory, path)
    for start, used in (logs_at + small, old[17]), (logs_at, old[13]):
        if not reserve(start + used, start + used + shift):
            raise OSError("not enough shared memory to convert the store's segments")
        memory.move(start + shift, start, used)
    return memory


def _convert_tables_9(
    path: Path, old: memoryview[int], _header: memoryview[int]
) -> tuple[mmap, Layout]:
    layout = Layout(old[1], old[8], old[9], old[2], old[3])
    tagged_at, bits = PAGE + _LEASE_BYTES_9 * layout.lease_rows, 2 * layout.sets
    accounts_at = tagged_at + bits + 7 & ~7
    accounts_end = accounts_at + _ACCOUNT_BYTES_9 * min(16 + layout.sets // 40, 256)
    memory = _shift_rings(path, old, (accounts_end + 8 + 127 & ~127) - 8, layout)
    tagged, accounts = (
        memory[tagged_at : tagged_at + bits],
        memory[accounts_at:accounts_end],
    )
    memory[PAGE : layout.logs_at] = bytes(layout.logs_at - PAGE)
    memory[layout.tagged_at : layout.tagged_at + bits] = tagged
    table, rows = Accounts(memoryview(memory), layout), memoryview(accounts)
    for row, start in enumerate(range(0, len(accounts), _ACCOUNT_BYTES_9)):
        counts, name = rows[start : start + 32], accounts[start + 32 : start + 160]
        table.restore(row, counts.cast("Q"), name)
    return memory, layout


def _convert_tables_7(
    path: Path, old: memoryview[int], header: memoryview[int]
) -> tuple[mmap, Layout]:
    """Move the index into the small ring. It keeps its sets, and cannot shrink."""
    sets, small, main = old[1:4].tolist()
    index_bytes = at.index_end(sets)
    layout = Layout(sets, 0, at.ROWS, index_bytes + small, main)
    logs_at = _INDEX_AT_7 + _SLOT_BYTES_7 * layout.slots
    memory = _shift_rings(path, old, logs_at, layout)
    slots = _convert_slots(memory[_INDEX_AT_7:logs_at], layout)
    memory[PAGE : layout.logs_at] = bytes(layout.logs_at - PAGE)
    memory[layout.logs_at : layout.tables_end] = pad(index_bytes) + slots
    header[Words.USED_SETS], header[Words.INDEX_END] = sets, index_bytes
    _extend_small_ring(header, index_bytes)
    # The scrub visits every slot, and moves each entry from garbage to its account.
    memory[layout.tagged_at : layout.tagged_at + 2 * sets] = b"\xff" * (2 * sets)
    header[Words.GARBAGE] = header[MAIN + Ring.HEAD] - header[MAIN + Ring.TAIL]
    return memory, layout


def _convert_slots(before: bytes, layout: Layout) -> bytes:
    """Return the slots for an index of layout 7. Offsets now count the index too."""
    count, old = layout.slots, memoryview(before)
    slots, shift = memoryview(bytearray(8 * count)), at.index_end(layout.sets) // 8
    offsets = (offset and offset + shift for offset in old[: 4 * count].cast("I"))
    slots.cast("I")[::2] = array("I", offsets)
    slots.cast("H")[2::4] = old[4 * count : 6 * count].cast("H")
    high = 7 if sys.byteorder == "little" else 6
    slots[high::8] = before[6 * count :].translate(_HIGH_BYTES)
    return slots.tobytes()


def _extend_small_ring(header: memoryview[int], index_bytes: int) -> None:
    """Adjust the small ring's words to a ring that begins with the index."""
    head, tail, size, room = header[SMALL : SMALL + 4].tolist()
    first = tail % size
    last = first + head - tail
    last += index_bytes if last > size else 0  # The log wraps around the index.
    words = (word + index_bytes for word in (last, first, size, room))
    header[SMALL : SMALL + 4] = array("Q", words)


def _scrub_all(store: Store) -> None:
    """Apply the sketch, which is all that layout 7 has of its tag invalidations."""
    state, newest = store.shared.tags.state, store.shared.words[SharedHeader.TAGGED]
    state[TagWord.FORGOTTEN] = state[TagWord.UNSCRUBBED] = newest
    for segment, header in zip(store.segments, store.headers, strict=True):
        while header[Words.SCRUB_SLOT] < Layout.of(header).slots:
            if segment.scrub():
                raise ValueError("a segment is damaged")
    state[TagWord.UNSCRUBBED] = 0


def _convert_recovery(path: Path, store: Store) -> None:
    """Keep the write histories and the outbox. Backups start again without a ledger."""
    before = map_existing(path)[:]
    outbox, logs = memoryview(before)[_OUTBOX_AT_9:].cast("Q"), before[_LOGS_AT_9:]
    count = outbox[16]
    path.unlink()
    size = LINEAGE_BYTES + LEDGER_BYTES + OUTBOX_FIXED_BYTES + len(logs)
    memory = create(path, size, size)
    memory[:_LINEAGE_BYTES_9] = before[:_LINEAGE_BYTES_9]
    memory[size - len(logs) :] = logs
    new = RecoveryState(store, memory, 0.0).outbox
    _copy_words(outbox, new.words, _OUTBOX_WORDS_9)
    for row in list(iter_unpack(_CURSOR_9, before[_CURSORS_AT_9:_LOGS_AT_9]))[:count]:
        new.cursors.write(Cursor(*row))
