"""The write operations on one key: set, touch, delete and incr.

Each reads the entry, computes the result, and writes it if the entry's version is
unchanged; otherwise it retries. So no value is decoded under the lock.

**A write that finds no entry, and stores none, removes the key.** A near cache, a copy,
a backup or an absent host may still have it, and the caller has been told that it is
gone. Gateway commands follow the same rule (programs.py), as does `native/changes.h`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from meshcache.atomic.program import Result
from meshcache.clock import NEVER
from meshcache.codec.counters import increment_counter
from meshcache.codec.envelope import MARK, Envelope, Kind, unwrap
from meshcache.errors import SerializationError
from meshcache.hashing import partition_of
from meshcache.store.programs import (
    is_absence_known,
    read_for_write,
    read_undisturbed,
    serve_program,
)
from meshcache.store.record import Entry
from meshcache.store.segment import ANY, LEFT, Code
from meshcache.store.store import LockUnavailable, Store, StoreSteps
from meshcache.wire.fields import expiry_of
from meshcache.wire.messages import Change, Status, Verb, When


@dataclass(slots=True)
class WriteResult:
    """The result of writing one key.

    Attributes:
        number: the encoded result of INCR or of a program.
        version: that of the change; 0 if there was none, or if it is unknown.
        stored: the value that the change has left, and its expiry. None is a removal.
    """

    status: Status
    number: bytes
    version: int = field(default=0, compare=False)
    stored: tuple[bytes | None, float] | None = field(default=None, compare=False)


class Clock(NamedTuple):
    """The two times that a write needs: monotonic seconds and wall nanoseconds."""

    now: float
    wall_ns: int


DONE: Final = WriteResult(Status.HIT, b"")
NOTHING: Final = WriteResult(Status.MISS, b"")
NOT_OURS: Final = WriteResult(Status.NOT_OWNER, b"")
TOO_LARGE: Final = WriteResult(Status.TOO_LARGE, b"")
NOT_A_NUMBER: Final = WriteResult(Status.NOT_A_NUMBER, b"")

_REFUSALS: Final = {
    Code.AWAY: NOT_OURS,
    Code.TOO_LARGE: TOO_LARGE,
    Code.LATE: WriteResult(Status.BUSY, b""),
}


def apply_write(  # noqa: C901 - one loop, on the path of every write
    store: Store,
    verb: Verb,
    item: Change,
    hashed: int,
    clock: Clock,
    *,
    deadline: float = NEVER,
    is_fetched: bool = False,
) -> StoreSteps[WriteResult]:
    """Apply one write to a key that this host owns; `BUSY` after the *deadline*.

    For *is_fetched*, see `is_absence_known`.

    Raises:
        LockUnavailable: nothing was written, and the old value may still be there.
    """
    if item.when == When.PROGRAM:
        served = yield from serve_program(
            store,
            item.key,
            hashed,
            item.value,
            clock,
            deadline=deadline,
            is_fetched=is_fetched,
        )
        return _convert_served(served)
    blind = verb is Verb.SET and item.when == When.ANYTHING
    while True:
        entry = None if blind else read_for_write(store, item.key, hashed, clock.now)
        is_absent = entry is None and not blind
        if is_absent and not is_absence_known(store, hashed, is_fetched=is_fetched):
            return NOT_OURS
        found = filter_fresh(entry, clock.now)
        is_allowed = _meets_condition(item, entry, found)
        wanted = _plan_write(verb, item, found, clock.now) if is_allowed else NOTHING
        if isinstance(wanted, WriteResult):
            if entry is not None:
                return wanted
            wanted = None, 0.0, wanted
        value, expires, result = wanted
        expected = ANY if blind else entry.version if entry else 0
        try:
            code = yield from store.write(
                item.key, hashed, value, expires, *clock, expected, deadline
            )
        except LockUnavailable:
            if store.must_keep_entries() or (not blind and verb is not Verb.DELETE):
                raise
            # The new value cannot be stored, but the old one must not be served.
            store.invalidate_partitions((partition_of(hashed),), clock.wall_ns)
            if store.closed and value is not None:
                raise
            version = store.new_version(clock.wall_ns)
            return WriteResult(result.status, result.number, version, (value, expires))
        if code != Code.CHANGED:
            return _REFUSALS.get(code) or WriteResult(
                result.status, result.number, code, (value, expires)
            )
        if is_absent:  # A damaged entry would refuse every further try too.
            yield from read_undisturbed(store, item.key, hashed, clock.now)


def _convert_served(served: Result | Status) -> WriteResult:
    """Return the result of a program. Callers compare `NOT_OURS` by identity."""
    if isinstance(served, Status):
        return NOT_OURS if served is Status.NOT_OWNER else WriteResult(served, b"")
    return WriteResult(Status.HIT, served.encode(), served.version, served.stored)


def apply_sets(
    store: Store, items: Sequence[Change], clock: Clock, deadline: float = NEVER
) -> StoreSteps[list[WriteResult | None]]:
    """Store a batch of values; None marks an item that needs `apply_write`."""
    if any(item.when != When.ANYTHING or not item.ttl_ms for item in items):
        return [None] * len(items)
    outcomes = yield from store.write_many(
        [item.key for item in items],
        [item.value for item in items],
        [expiry_of(item.ttl_ms, clock.now) for item in items],
        *clock,
        deadline,
    )
    return [None if outcome == LEFT else DONE for outcome in outcomes]


def _meets_condition(item: Change, entry: Entry | None, found: Entry | None) -> bool:
    """Return whether an item's condition holds; *found* is *entry* if it is fresh."""
    match item.when:
        case When.ANYTHING:
            return True
        case When.SOMETHING:
            return found is not None
        case When.NOTHING:
            return found is None
        case When.SAME:
            return (
                found is not None
                and unwrap(found.value).decompress().body == item.value
            )
        case version:
            return entry is not None and entry.version == version


def _plan_write(
    verb: Verb, item: Change, found: Entry | None, now: float
) -> WriteResult | tuple[bytes | None, float, WriteResult]:
    """Return the value, expiry and result of a write, or only the result of a no-op."""
    expires = expiry_of(item.ttl_ms, now)
    match verb:
        case Verb.SET:
            return item.value if item.ttl_ms else None, expires, DONE
        case Verb.DELETE:
            return None, 0.0, NOTHING if found is None else DONE
        case Verb.TOUCH:
            if found is None:
                return NOTHING
            if not item.ttl_ms:
                return None, 0.0, DONE
            return found.value, expires + unwrap(found.value).keep_ms / 1000, DONE
        case _:
            return _plan_incr(item, found, expires)


def _plan_incr(
    item: Change, found: Entry | None, expires: float
) -> WriteResult | tuple[bytes | None, float, WriteResult]:
    envelope = Envelope(item.value) if found is None else unwrap(found.value)
    counted = increment_counter(envelope.body, item.delta, like=item.value)
    if counted is None:
        return NOT_A_NUMBER
    result = WriteResult(Status.HIT, counted.number)
    value = envelope._replace(body=counted.stored).wrap()
    if found is not None:
        return value, found.expires, result
    return value if item.ttl_ms else None, expires, result


def filter_fresh(entry: Entry | None, now: float) -> Entry | None:
    """Return *entry* unless it is stale, a cached error or unreadable."""
    if entry is None or not entry.value.startswith(MARK):
        return entry
    try:
        found = unwrap(entry.value)
    except SerializationError:
        return None
    fresh = now < found.fresh_until(entry.expires)
    return entry if fresh and found.kind is Kind.VALUE else None


def needs_stored_value(verb: Verb, item: Change) -> bool:
    """Return whether the result of a write depends on the key's current value."""
    return verb is not Verb.SET or item.when != When.ANYTHING


def is_unconditional(verb: Verb, item: Change) -> bool:
    """Return whether a write has the same effect whatever the key's current value."""
    return verb in {Verb.SET, Verb.DELETE} and item.when == When.ANYTHING


def may_arrive(store: Store, key: bytes, hashed: int, now: float) -> bool:
    """Return whether a key of this host may still be at its previous owner."""
    is_arriving = store.accepts_writes(hashed) and not store.holds(hashed)
    return is_arriving and store.get(key, hashed, now) is None
