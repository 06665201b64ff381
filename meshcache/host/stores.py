"""The store of a host: made, found, entered, left and removed.

    <arena_dir or /dev/shm>/meshcache-<uid>/<cluster>.<layout>/
        locks      see locks.py; the only file that is never mapped
        shared     the part that all segments share
        0, 1, ...  the segments

All this is done behind a gate, one of the locks. A process lives in the store while it
has locked its own byte; the kernel frees that with the process, however it ends. The
last process to leave removes the store, unless it is to linger. What a killed process
leaves behind is removed at the next start of any cluster of this user, or by `clean`.

A process that cannot share has a store in memory of its own, and so is a host of its
own. In one process all nodes of a cluster share one place in the store.
"""

from __future__ import annotations

import errno
import logging
import os
import random
import time
from array import array
from contextlib import suppress
from mmap import mmap
from pathlib import Path
from threading import RLock
from typing import Final, final

from meshcache import native
from meshcache.clock import monotonic
from meshcache.codec.messages import Lease
from meshcache.config.place import is_secure, secure
from meshcache.errors import ConfigError
from meshcache.hashing import PARTITIONS
from meshcache.host.files import (
    GATE_TIMEOUT,
    create,
    is_same_file,
    map_existing,
    open_locks,
    pass_gate,
    remove_if_unused,
    remove_other_layouts,
    remove_store,
)
from meshcache.host.locks import (
    GATE,
    LIVES_AT,
    SEGMENTS_AT,
    SHARED,
    SUPPORTED,
    ByteLock,
    Locks,
)
from meshcache.host.memory import boot, private, reserver
from meshcache.host.migration import migrate
from meshcache.host.wakes import Sleepers, Waker
from meshcache.store.layout import (
    CLOSED,
    LAYOUT,
    MAIN,
    PAGE,
    PROCESSES,
    ROW_WORDS,
    ROWS,
    ROWS_AT,
    SEGMENTS,
    SEGMENTS_MAX,
    SMALL,
    WATCHERS,
    Layout,
    Row,
    Words,
    shared_bytes,
)
from meshcache.store.layout import Shared as Part
from meshcache.store.maintenance import retire_dead
from meshcache.store.record import Entry
from meshcache.store.room import grow
from meshcache.store.segment import Segment, format_segment
from meshcache.store.shared import Shared
from meshcache.store.store import Parts, Reserve, Store

__all__ = [
    "NoStore",
    "Place",
    "clean",
    "enter",
    "enter_private",
]

WEIGHT_BYTES: Final = 16_000_000
"""Bytes of a store for each unit of a host's weight."""

_RETIRED: Final = 2
"""The word of a process's row that says that it is about to leave."""

_NO_ROOM: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.ENOMEM})

_log = logging.getLogger("meshcache.store")
_places: dict[Path, Place] = {}
_guard = RLock()


def _in_child() -> None:
    """Have no place in any store: a lock is not inherited."""
    global _guard  # noqa: PLW0603 - a thread of the parent may have it
    _guard = RLock()
    for place in list(_places.values()):
        place.close()
    _places.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_in_child)


class NoStore(Exception):
    """There can be no shared store here. Nothing was left behind.

    The message says why, and what to do about it.
    """


@final
class Place:
    """This process's place in a store. Thread-safe.

    Attributes:
        store: what it is a place in.
        founder: whether nobody lived there when this process came.
        lingered: the floors of the partitions then, if the store may go on as it was.
        path: its folder; None for memory of this process alone.
        locks: of that folder.
    """

    def __init__(
        self,
        shared: mmap,
        memories: list[mmap],
        *,
        path: Path | None = None,
        locks: Locks | None = None,
        me: int = 1 << 16,
        greenlets: bool = False,
    ) -> None:
        self.path: Final = path
        self.founder = True
        self.lingered: array[int] | None = None
        self.users = 0
        self.locks = locks
        self._me = me
        self._waker = Waker()
        part = Shared(shared)
        self._shared = shared
        self._greenlets = greenlets
        self._memories = memories
        self._sleepers = [Sleepers(each, greenlets=greenlets) for each in memories]
        segments = [self.open(number, memory) for number, memory in enumerate(memories)]
        self.store: Final = Store(
            part,
            segments,
            guard=ByteLock(locks, SHARED),
            me=me,
            reserver=self._reserver,
            reopen=self._reopen,
            notify=self._waker.wake,
        )

    def memory(self, number: int) -> mmap:
        """Return the memory of a segment, as it lies in its file."""
        assert self.path is not None
        return map_existing(self.path / str(number))

    def _reopen(self, number: int) -> Parts:
        """Return the segment that has taken the place of one that was there."""
        memory = self._memories[number] = self.memory(number)
        self._sleepers[number] = Sleepers(memory, greenlets=self._greenlets)
        return self.open(number, memory)

    def open(self, number: int, memory: mmap) -> Parts:
        """Return the segment in *memory* as this process uses it."""
        whole = memoryview(memory)
        words = whole[:PAGE].cast("Q")
        rows = whole[ROWS_AT : ROWS_AT + 8 * ROWS * ROW_WORDS].cast("Q")

        def wake(row: int, threads: bool, ports: tuple[int, ...]) -> None:  # noqa: FBT001
            if threads:
                self._sleepers[number].wake(ROWS_AT + 8 * ROW_WORDS * row)
            for port in ports:
                self._waker.wake(port)

        compiled, byte = native.segment(), words[Words.LOCK]
        lock = ByteLock(self.locks, byte)
        if compiled is None:
            part = Shared(self._shared)
            segment = Segment(part, memory, lock=lock, alive=self._alive, wake=wake)
            return segment, words, rows, lock
        made = compiled(
            self._shared,
            memory,
            number=byte,
            fd=-1 if self.locks is None else self.locks.fd,
            me=self._me,
            wake=wake,
            entry=Entry,
            lease=Lease,
        )
        return made, words, rows, lock

    def _alive(self, holder: int) -> bool:
        """Whether the process that has a lease lives."""
        slot = holder & 0xFFFF
        if holder == self._me or self.locks is None or slot >= PROCESSES:
            return holder == self._me
        known = self.store.shared.processes[4 * slot] == holder
        return known and self.locks.is_taken(LIVES_AT + slot)

    def _reserver(self, number: int) -> Reserve:
        """Return what takes memory behind a segment's bytes, in its file."""
        if self.path is None:
            return lambda _start, _end: True
        return reserver(self._memories[number], self.path / str(number))

    def sleep(self, lease: Lease, hashed: int, seconds: float) -> None:
        """Sleep until somebody's lease has ended, for so long at most."""
        sleepers = self._sleepers[hashed >> self.store.shift]
        sleepers.sleep(ROWS_AT + 8 * ROW_WORDS * lease.row, lease.token, seconds)

    def is_stopped(self, lease: Lease, hashed: int) -> bool:
        """Whether the process that has a lease was stopped, as by SIGSTOP."""
        rows = self.store.rows[hashed >> self.store.shift]
        slot = rows[lease.row * ROW_WORDS + Row.HOLDER] & 0xFFFF
        return self.locks is not None and self.locks.is_stopped(LIVES_AT + slot)

    @property
    def weight(self) -> int:
        """What this host's share of the partitions goes by: the size of its store."""
        return max(1, self.store.shared.words[Part.BYTES] // WEIGHT_BYTES)

    def processes(self) -> list[int]:
        """Return the `max_bytes` of each process that lives in the store."""
        rows = self.store.shared.processes.tolist()
        if self.locks is None:
            return [self.store.shared.words[Part.BYTES]]
        pairs = zip(rows[::4], rows[1::4], strict=True)
        return [size for holder, size in pairs if holder and self._alive(holder)]

    def retire(self) -> bool:
        """Say that this process is about to leave; return whether it is the last."""
        if self.locks is None:
            return True
        gated = pass_gate(self.locks)
        try:
            rows = self.store.shared.processes
            rows[4 * (self._me & 0xFFFF) + _RETIRED] = 1
            return not any(
                rows[at] and self._alive(rows[at]) and not rows[at + _RETIRED]
                for at in range(0, 4 * PROCESSES, 4)
            )
        finally:
            if gated:
                self.locks.free(GATE)

    def beat(self, linger: float) -> None:
        """Record that this store is in use, and supersedes those of other layouts."""
        words = self.store.shared.words
        words[Part.LIVED] = int(time.time())
        words[Part.LINGER] = int(linger)
        retire_dead(self.store, monotonic())
        if self.path is not None:
            with _guard:
                remove_other_layouts(self.path)

    def leave(self) -> None:
        """Leave the store; the last one to leave removes it, unless it lingers."""
        with _guard:
            self.users -= 1
            if self.users > 0:
                return
            if self.path is not None and _places.get(self.path) is self:
                del _places[self.path]
        locks, path = self.locks, self.path
        if locks is None or path is None:
            self.close()
            return
        slot = self._me & 0xFFFF
        gated = pass_gate(locks)
        try:
            self.store.shared.processes[4 * slot] = 0
            locks.free(LIVES_AT + slot)
            words = self.store.shared.words
            words[Part.LIVED] = int(time.time())
            last = gated and not words[Part.LINGER] and not locks.anybody()
            if last and is_same_file(path / "locks", locks.fd):
                remove_store(path)
        finally:
            self.close()

    def close(self) -> None:
        """Let go of it, as a forked child does at once: there it is the parent's."""
        # A thread that is late must not write without a lock.
        for segment in self.store.segments:
            segment.abandon()
        self._waker.close()
        if self.locks is not None:
            self.locks.close()

    @property
    def stands(self) -> bool:
        """Whether its path still leads to it, so that newcomers will share it.

        A process that has become another user's cannot see that. It keeps what it has,
        unless a segment was replaced, which it cannot open.
        """
        if self.path is None or self.locks is None:
            return True
        try:
            self.path.joinpath("locks").lstat()
        except PermissionError:
            return not any(header[Words.MOVED] for header in self.store.headers)
        except OSError:
            return False
        return is_same_file(self.path / "locks", self.locks.fd)


def enter_private(
    max_bytes: int, *, greenlets: bool = False, host: int | None = None
) -> Place:
    """Return a place in a store in memory of this process alone.

    Args:
        max_bytes: what it may hold.
        greenlets: whether gevent has made threads greenlets.
        host: the store's id, by which hosts are told apart; a random one by default.
    """
    layout = Layout.for_bytes(max_bytes)
    shared = private(shared_bytes(max_bytes))
    Shared.format(shared, host=host or _new_id(), boot=1, max_bytes=max_bytes)
    memories = [private(layout.total) for _ in range(SEGMENTS)]
    for memory in memories:
        format_segment(memory, layout, reserved=True)
    place = Place(shared, memories, greenlets=greenlets)
    place.users = 1
    return place


def enter(
    path: Path,
    max_bytes: int,
    *,
    linger: float = 0.0,
    greenlets: bool = False,
    make: bool = True,
    segments: int = SEGMENTS,
) -> Place:
    """Return this process's place in the store at *path*, which is made if need be.

    Args:
        path: without the number of the layout, which is added.
        max_bytes: what all of it may take, if this process makes it.
        linger: seconds for which it is kept after its last process.
        greenlets: whether gevent has made threads greenlets.
        make: whether to make it; else somebody has to live there.
        segments: how many it gets, if this process makes it.

    Raises:
        NoStore: there is no room, no right, or no way to do it on this system.
    """
    path = path.with_name(f"{path.name}.{LAYOUT}")
    Layout.for_bytes(max_bytes, segments)  # Raises ConfigError for an impossible size.
    if not SUPPORTED:
        raise NoStore("this system has no record locks")
    if not boot():
        raise NoStore("this system does not tell boots apart")
    with _guard:
        place = _places.get(path)
        if place is None or not place.stands:
            try:
                place = _enter(path, segments if make else None, max_bytes, greenlets)
            except ConfigError as error:
                raise NoStore(str(error)) from error
            except (OSError, ValueError, OverflowError) as error:
                raise NoStore(f"{path}: {_explain(error)}") from error
            _places[path] = place
            place.beat(linger)
        place.users += 1
        return place


def _enter(
    path: Path,
    segments: int | None,
    max_bytes: int,
    greenlets: bool,  # noqa: FBT001 - passed on
) -> Place:
    end = time.monotonic() + GATE_TIMEOUT
    while time.monotonic() < end:
        try:
            secure(path, "arena_dir")
            locks = open_locks(path, os.O_CREAT)
        except FileNotFoundError:
            continue  # The last to leave has removed the folder just now.
        try:
            if pass_gate(locks) and is_same_file(path / "locks", locks.fd):
                return _enter_gated(path, locks, segments, max_bytes, greenlets)
        except BaseException:
            locks.close()
            raise
        locks.close()
    raise BlockingIOError(errno.EAGAIN, "others do not let go of its gate")


def _enter_gated(
    path: Path,
    locks: Locks,
    segments: int | None,
    max_bytes: int,
    greenlets: bool,  # noqa: FBT001 - passed on
) -> Place:
    founder, found = not locks.anybody(), None
    if founder and segments is None:
        raise ValueError("nobody lives there")
    if founder and segments is not None:
        migrated = migrate(path, _open_unshared)
        found = _revive(path, None if migrated else max_bytes, segments)
        if found is None:
            _make(path, segments, max_bytes)
    shared = map_existing(path / "shared")
    if not Shared.is_whole(shared, boot()):
        raise ValueError("what lies there is no store of this boot")
    numbers = range(Shared(shared).words[Part.SEGMENTS])
    memories = [map_existing(path / str(number)) for number in numbers]
    slot = _free_slot(locks)
    me = random.SystemRandom().getrandbits(47) + 1 << 16 | slot
    row = array("Q", [me, max_bytes if segments else 0, 0, 0])
    Shared(shared).processes[4 * slot : 4 * slot + 4] = row
    place = Place(shared, memories, path=path, locks=locks, me=me, greenlets=greenlets)
    place.founder, place.lingered = founder, found
    locks.free(GATE)
    return place


def _free_slot(locks: Locks) -> int:
    """Lock the byte of a process that does not live any more, or never has."""
    for slot in range(PROCESSES):
        if locks.take(LIVES_AT + slot):
            return slot
    raise ValueError(f"{PROCESSES} processes live there already")


def _open_unshared(shared: mmap, memory: mmap) -> Segment:
    """Open a segment that no other process can reach yet."""
    return Place(shared, [memory]).store.segments[0]


def _revive(path: Path, max_bytes: int | None, segments: int) -> array[int] | None:
    """Return the floors of a store in which nobody lives, if it may go on."""
    try:
        memory = map_existing(path / "shared")
    except (OSError, ValueError):
        return None
    if not Shared.is_whole(memory, boot()):
        return None
    shared = Shared(memory)
    words = shared.words
    late = time.time() > words[Part.LIVED] + words[Part.LINGER]
    # While others lived on, what lies here may have been changed there.
    alone = words[Part.OPENED] and words[Part.HOSTS] <= 1
    files = (path / str(number) for number in range(words[Part.SEGMENTS]))
    fits = max_bytes in {None, words[Part.BYTES]} and all(map(Path.exists, files))
    # More segments than wanted would be too small for the largest value.
    if late or not alone or not fits or words[Part.SEGMENTS] > segments:
        return None
    floors = array("Q", shared.floors)
    shared.floors[:] = array("Q", [CLOSED]) * PARTITIONS
    shared.processes[:] = array("Q", bytes(32 * PROCESSES))
    shared.watchers[:] = array("Q", bytes(8 * WATCHERS))
    shared.heard[:] = array("Q", bytes(shared.heard.nbytes))
    shared.subscriptions[:] = array("Q", bytes(shared.subscriptions.nbytes))
    words[Part.OPENED] = words[Part.HOSTS] = words[Part.WATCHED] = 0
    return floors


def _make(path: Path, segments: int, max_bytes: int) -> None:
    """Make the files, empty, with room behind their tables."""
    for name in ("shared", *map(str, range(SEGMENTS_MAX))):
        (path / name).unlink(missing_ok=True)
    layout = Layout.for_bytes(max_bytes, segments)
    for number in range(segments):
        memory = create(path / str(number), layout.total, layout.logs_at)
        format_segment(memory, layout, reserved=False, lock=SEGMENTS_AT + number)
        words = memoryview(memory)[:PAGE].cast("Q")
        take = reserver(memory, path / str(number))
        if any(grow(words, ring, take) for ring in (SMALL, MAIN)):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    size = shared_bytes(max_bytes)
    memory = create(path / "shared", size, size)
    Shared.format(
        memory, host=_new_id(), boot=boot(), max_bytes=max_bytes, segments=segments
    )


def _new_id() -> int:
    return random.SystemRandom().getrandbits(63) + 1


def clean(user: Path, *, now: float | None = None) -> list[Path]:
    """Remove the stores of this user in which nobody has lived for their linger.

    Args:
        user: the folder in which the stores of all clusters lie.
        now: wall seconds.

    Returns:
        those that were removed.
    """
    removed: list[Path] = []
    if not SUPPORTED or not user.is_dir():
        return removed
    for path in sorted(user.iterdir()):
        with _guard:
            # To open a file of locks is to lose those that this process has on it.
            ours = is_secure(path) and (path / "locks").is_file()
            if path in _places or not ours:
                continue
            with suppress(OSError, ValueError):
                if remove_if_unused(path, time.time() if now is None else now):
                    removed.append(path)
    return removed


def _explain(error: Exception) -> str:
    number = getattr(error, "errno", None)
    text = getattr(error, "strerror", None) or str(error)
    if number in _NO_ROOM:
        return (
            f"no room ({text}); make it larger, as with `docker run --shm-size`, lower "
            "max_bytes, or set arena_dir="
        )
    return text
