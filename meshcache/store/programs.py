"""Runs a program of gateway commands atomically on a key that this host owns."""

from __future__ import annotations

from mmap import mmap
from typing import Final, cast

from meshcache.atomic.program import Program, Result
from meshcache.atomic.record import Record
from meshcache.clock import NEVER
from meshcache.hashing import PARTITION_SHIFT
from meshcache.store.entries import Entries
from meshcache.store.history import written_bits
from meshcache.store.layout import Words
from meshcache.store.record import Entry
from meshcache.store.segment import Code
from meshcache.store.store import Store, StoreSteps
from meshcache.wire.messages import Status

_REPLY_OVERHEAD_BYTES: Final = 1024
_FAILURES: Final[dict[int, Status]] = {
    Code.AWAY: Status.NOT_OWNER,
    Code.TOO_LARGE: Status.TOO_LARGE,
    Code.LATE: Status.BUSY,
}


def read_for_write(store: Store, key: bytes, hashed: int, now: float) -> Entry | None:
    """Return a key's entry for a write, which must not act on a false miss.

    A segment reads as empty once another process has replaced it in a resize.
    """
    entry = store.get(key, hashed, now)
    if entry is None and store.headers[hashed >> store.shift][Words.MOVED]:
        store.follow_resizes()
        return store.get(key, hashed, now)
    return entry


def read_undisturbed(
    store: Store, key: bytes, hashed: int, now: float, *, any_state: bool = False
) -> StoreSteps[Entry | None]:
    """Return the same as `read_for_write`, but wait for a writer that disturbs it.

    If the read also fails under the lock, the entry is damaged, and is removed.
    With *any_state*, this host need not serve the key's partition.

    Raises:
        LockUnavailable: that writer is paused.
    """
    number = hashed >> store.shift
    torn = store.segments[number].torn
    if any_state:
        entry = store.get_any_state(key, now)
    else:
        entry = read_for_write(store, key, hashed, now)

    def read_again() -> None:
        nonlocal entry
        entries = Entries(store.shared, cast("mmap", store.headers[number].obj))
        entry = entries.get(key, hashed, now, leaving=any_state)
        if entries.torn:
            entries.remove(key, hashed)

    if entry is None and store.segments[number].torn != torn:
        yield from store.with_segment_lock(number, read_again)
    return entry


def is_absence_known(store: Store, hashed: int, *, is_fetched: bool) -> bool:
    """Return whether a key that this store lacks is on no other host either.

    A sibling can start a handover or a merge while a write waits for its lock. Unless
    the caller has just fetched the key from that handover, it may still arrive.
    """
    return store.accepts_writes(hashed) if is_fetched else store.holds(hashed)


def run_program(
    store: Store,
    key: bytes,
    hashed: int,
    program: Program,
    clock: tuple[float, int],
    *,
    max_reply_bytes: int = 0,
    deadline: float = NEVER,
    is_fetched: bool = False,
) -> StoreSteps[Result | Status]:
    """Apply *program* to the entry, and retry if another writer changes it first.

    Returns:
        the result, or if nothing was done `NOT_OWNER`, `TOO_LARGE`, or `BUSY` after the
            *deadline*.

    Raises:
        LockUnavailable: a paused process holds the segment's lock. Nothing was done.
    """
    now, wall_ns = clock
    while True:
        entry = yield from read_undisturbed(store, key, hashed, now)
        if not is_absence_known(store, hashed, is_fetched=is_fetched or bool(entry)):
            return Status.NOT_OWNER
        record = Record(entry, now, program.context)
        revision = record.version
        if record.value is None:
            # A missing key has no version. The partition's last write lets WATCH
            # notice that the key was created and deleted again.
            shared, partition = store.shared, hashed >> PARTITION_SHIFT
            written = not written_bits(hashed) & ~shared.written[partition]
            revision = -max(revision, shared.removed[partition] if written else 0)
        replies = program.apply(record, revision)
        if max_reply_bytes and max_reply_bytes < sum(
            len(reply) for reply in replies if isinstance(reply, bytes)
        ):
            return Status.TOO_LARGE
        if entry is None and replies and not program.is_readonly:
            record.changed = (
                True  # A write of an absent key removes it; see changes.py.
            )
        if record.changed:
            value, expires = record.encode()
            if value is not None and len(value) > program.context.max_bytes:
                return Status.TOO_LARGE
            code = yield from store.write(
                key, hashed, value, expires, now, wall_ns, record.version, deadline
            )
            if code in _FAILURES:
                return _FAILURES[code]
            if code == Code.CHANGED:
                continue
            record.version = code
            return Result.render(record, revision, replies, (value, expires))
        return Result.render(record, revision, replies)


def serve_program(
    store: Store,
    key: bytes,
    hashed: int,
    encoded: bytes,
    clock: tuple[float, int],
    *,
    deadline: float = NEVER,
    is_fetched: bool = False,
) -> StoreSteps[Result | Status]:
    """Run another host's program. `MISS` means that this release cannot run it."""
    program = Program.decode(encoded)
    if program is None:
        return Status.MISS
    limit = program.context.max_bytes + _REPLY_OVERHEAD_BYTES  # It must fit a frame.
    return (
        yield from run_program(
            store,
            key,
            hashed,
            program,
            clock,
            max_reply_bytes=limit,
            deadline=deadline,
            is_fetched=is_fetched,
        )
    )
