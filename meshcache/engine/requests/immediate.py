"""Serve the requests that this host's store can answer immediately.

The thread that receives a request (`wire.requests`) replies without waking the engine.
If a key needs a wait, for a lock, a load or a handover, the reply says so, and the
caller sends the waiting form of the request.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping
from itertools import repeat
from typing import Final, Literal, TypeAlias, TypeVar, final

from meshcache import native
from meshcache.clock import NEVER
from meshcache.codec.failure import decode_failure
from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.context import Context
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.errors import SerializationError
from meshcache.hashing import PARTITION_SHIFT, key_hash, partition_of
from meshcache.model import store_of
from meshcache.store.backups import BackupState, Rejoin
from meshcache.store.changes import (
    NOT_OURS,
    TOO_LARGE,
    Clock,
    WriteResult,
    apply_sets,
    apply_write,
)
from meshcache.store.layout import ROWS
from meshcache.store.outcomes import FAILED, VALUE, encode_outcome
from meshcache.store.partitions import State, state_of
from meshcache.store.partitions import State as PartitionState
from meshcache.store.record import MAX_KEY_BYTES, Entry
from meshcache.store.recovery.log import Progress
from meshcache.store.recovery.purge import accept_changes
from meshcache.store.remote_leases import record_holder
from meshcache.store.segment import Code, Segment, look_in_segment
from meshcache.store.shared import Shared
from meshcache.store.store import LockUnavailable, Store, StoreSteps
from meshcache.wire.messages import Change, LoadLease, Status, Verb
from meshcache.wire.outgoing import Route
from meshcache.wire.recovery import Invalidation
from meshcache.wire.requests import (
    AWAY,
    BAR,
    BUSY,
    DROP,
    FAIL,
    FILL,
    HIT,
    INVALIDATE,
    LATE,
    LEASED,
    MAX_NOTED_BYTES,
    MISS,
    READ_COPY,
    READ_CURRENT,
    REPLICATE,
    TAKE,
    TAKE_COPY,
    WANT_BYTES,
    WRITE,
    BackupNote,
    ReplyItem,
    Request,
    Stored,
    add_holders,
    asks_for_notes,
    check_key,
    decode_backup_terms,
    decode_deadline,
    decode_fills,
    decode_head,
    decode_invalidations,
    decode_lease_request,
    decode_leased_key,
    decode_reader,
    decode_replicate,
    decode_reply,
    decode_request,
    decode_want,
    decode_write,
    encode_lease,
    encode_note,
    encode_renewal,
    encode_reply,
    encode_stores,
    status_item,
)

MAX_LOCK_ATTEMPTS: Final = 200
"""A lock is held for microseconds, unless its holder is paused."""

Result = TypeVar("Result")

CountedReply: TypeAlias = tuple[bytes, int, int, int]
"""A reply, and its numbers of hits, misses and redirects."""

ServingContext: TypeAlias = tuple[tuple[Segment, ...], int, int, int, object]
"""The store's segments, this node's epoch, `max_batch_bytes`, `max_value_bytes`, and
`Invalidator.compiled`."""


@native.answer
def serve_read(  # noqa: PLR0917 - as the compiled one
    segments: tuple[Segment, ...],
    shared: Shared,
    frame: bytes,
    epoch: int,
    now: float,
    max_bytes: int,
) -> CountedReply | None:
    """Serve a `READ` for this *epoch*, or a `TAKE` that needs no lease; else None.

    The reply ends with the value that takes it past *max_bytes*.
    """
    request = decode_request(frame)
    if request is None or request.kind > TAKE or request.epoch != epoch:
        return None
    is_take, strings = request.kind == TAKE, request.strings
    key_offset = WANT_BYTES if is_take else 0
    if not all(0 <= len(string) - key_offset <= MAX_KEY_BYTES for string in strings):
        return None
    items: list[ReplyItem] = []
    misses = away = 0
    for string in strings[1:] if is_take else strings:
        if max_bytes < 0:
            break
        key = string[key_offset:]
        hashed = key_hash(key)
        partition = hashed >> PARTITION_SHIFT
        # Read before the value, so that a write in between changes the generation.
        generation = shared.generations[partition]
        entry = look_in_segment(segments, shared, key, hashed, now)
        if is_take and (not entry or entry.version <= decode_want(string)[0]):
            return None
        if entry is False:
            items.append(status_item(AWAY))
            away += 1
        else:
            items.append(encode_entry(entry, now, generation))
            max_bytes -= len(items[-1][1])
            misses += entry is None
    hits = len(items) - misses - away
    return encode_reply(request.number, epoch, items), hits, misses, away


def encode_entry(entry: Entry | None, now: float, generation: int = 0) -> ReplyItem:
    """Return the item for a hit or a miss."""
    if entry is None:
        return MISS, b"", 0, generation, 0.0
    return HIT, entry.value, entry.version, generation, entry.expires - now


def describe_write(
    store: Store, result: WriteResult, hashed: int, now: float, note: bytes = b""
) -> ReplyItem:
    """Return the item for an executed write, with the holders of its key's copies."""
    version = result.version
    if result.status == HIT and not (version or result.number):
        version = store.shared.get_generation(hashed)  # A later one, for a bulk set.
    item = result.status, note + result.number, 0, version, 0.0
    found = store.readers.find_holders(hashed, now)
    return item if found is None else add_holders(item, *found)


def note_backups(
    store: Store, change: Change, result: WriteResult, hashed: int, now: float
) -> bytes:
    """Return the backup note of a write; nothing unless it has a final result."""
    if result.status not in {HIT, MISS}:
        return b""
    hosts = store.backups.list_awaited(hashed >> PARTITION_SHIFT)
    value, expires = result.stored or (None, 0.0)
    if value is None:
        return encode_note(BackupNote(hosts, Stored.NOTHING, b"", 0.0))
    if value is change.value or len(value) > MAX_NOTED_BYTES:
        return encode_note(BackupNote(hosts, Stored.OMITTED, b"", expires - now))
    return encode_note(BackupNote(hosts, Stored.INCLUDED, value, expires - now))


def read_current(
    manager: PartitionManager, key: bytes, terms: Mapping[int, int], now: float
) -> Entry | Literal[False] | None:
    """Return a key's entry in a complete backup; False without one that is current.

    *terms* has the latest terms that the reader knows, by the store ids of owners.
    """
    store, hashed = manager.store, key_hash(key)
    partition, table = hashed >> PARTITION_SHIFT, store.backups
    segment = store.segments[hashed >> store.shift]
    word, torn = store.shared.floors[partition], segment.torn
    if store.holds(hashed):  # It has just taken the partition over.
        is_trusted = now < store.shared.trusted_until
        is_trusted &= not _has_taken_over_alone(manager, partition)
        return (is_trusted and store.get(key, hashed, now)) or False
    owner = next(
        (s for s in terms if manager.recovery.ledger.is_sender(partition, s)), 0
    )
    row = table.find_row(owner)
    if row is None or row.current_term < max(row.term, terms[owner]):
        return False
    # A partition that is moving may have taken writes at its new owner.
    assigned = store_of(manager.ownership.known_host_ids[partition])
    if assigned not in {owner, store.shared.host}:
        return False
    if (
        state_of(word) is not State.BACKUP
        or table.states[partition] != BackupState.COMPLETE
    ):
        return False
    entry = store.get_any_state(key, now)
    segment = store.segments[hashed >> store.shift]
    is_disturbed = store.shared.floors[partition] != word or segment.torn != torn
    return False if is_disturbed else entry


def _has_taken_over_alone(manager: PartitionManager, partition: int) -> bool:
    """Return whether this host heard no other when it replaced a partition's owner.

    It may then be the one that was cut off, and that owner may have gone on writing.
    """
    lost = manager.recovery.lineage.find_lost_owner(partition)
    row = manager.store.backups.find_row(lost)
    return bool(row and row.lost_version and not row.rejoin & Rejoin.AT_FAULT)


def limit_reply(context: Context, items: Iterable[ReplyItem]) -> Iterator[ReplyItem]:
    """Yield items up to the one that takes the reply past `max_batch_bytes`."""
    remaining = context.config.max_batch_bytes
    for item in items:
        yield item
        remaining -= len(item[1])
        if remaining < 0:
            return


def redirect(
    context: Context, manager: PartitionManager, cluster: Cluster, hashed: int
) -> ReplyItem:
    """Return the item for a key that this host cannot serve now. Thread-safe."""
    context.counters.not_owner_sent += 1
    if manager.store.accepts_writes(hashed):
        return status_item(AWAY)  # Its entry is arriving; the waiting form fetches it.
    partition = hashed >> PARTITION_SHIFT
    host_id = cluster.router.correct_route(partition)
    if host_id == context.me.host_id:  # No longer, or not yet.
        host_id = manager.ownership.known_host_ids[partition]
    return AWAY, b"", int.from_bytes(host_id), 0, 0.0


@final
class RequestHandler:
    """Serves immediate requests. Thread-safe, though a race may lose a count."""

    def __init__(
        self, context: Context, manager: PartitionManager, cluster: Cluster
    ) -> None:
        self._context = context
        self._manager = manager
        self._store = manager.store
        self._cluster = cluster
        self._handlers = {
            TAKE: self._take,
            FILL: self._fill,
            FAIL: self._fail,
            WRITE: self._write,
            READ_CURRENT: self._read_current,
            READ_COPY: self._grant_copies,
            TAKE_COPY: self._grant_copies,
            DROP: self._drop,
            BAR: self._bar,
            INVALIDATE: self._invalidate,
            REPLICATE: self._replicate,
        }

    def answer(self, route: Route, frame: bytes, now: float) -> bytes | None:
        """Return the reply to a request; None if the frame is for the engine."""
        store = self._store
        epoch = self._context.me.epoch
        max_bytes = self._context.config.max_batch_bytes
        served = serve_read(store.segments, store.shared, frame, epoch, now, max_bytes)
        if served is not None:
            reply, hits, misses, away = served
            self.record_served(hits, misses, 0)
            return self._add_redirects(frame, reply) if away else reply
        head = decode_head(frame)
        if head is None:
            return None
        kind, number, requested_epoch = head
        if requested_epoch != epoch:
            return encode_reply(number, epoch, ())
        if kind not in self._handlers or (request := decode_request(frame)) is None:
            return None
        try:
            return encode_reply(
                number, epoch, self._handlers[kind](route, request, now)
            )
        except (struct.error, ValueError, SerializationError):
            return None

    def get_context(self) -> ServingContext:
        """Return the arguments with which compiled code serves requests."""
        config = self._context.config
        limits = config.max_batch_bytes, config.max_value_bytes
        compiled = self._manager.recovery.invalidator.compiled
        return self._store.segments, self._context.me.epoch, *limits, compiled

    def record_served(self, hits: int, misses: int, leases: int) -> None:
        """Count served keys."""
        counters = self._context.counters
        counters.served_hits += hits
        counters.served_misses += misses
        counters.leases += leases

    def _add_redirects(self, frame: bytes, encoded: bytes) -> bytes:
        """Add the owners to the `AWAY` items of the reply to a `READ`."""
        request, reply = decode_request(frame), decode_reply(encoded)
        assert request is not None
        assert reply is not None
        items = [
            redirect(self._context, self._manager, self._cluster, key_hash(key))
            if item[0] == AWAY
            else item
            for key, item in zip(request.strings, reply.items, strict=False)
        ]
        return encode_reply(reply.number, reply.epoch, items)

    def read_current(
        self, key: bytes, terms: Mapping[int, int], now: float
    ) -> Entry | Literal[False] | None:
        """Return the result of `read_current` on this host."""
        return read_current(self._manager, key, terms, now)

    def _read_current(
        self, _: Route, request: Request, now: float
    ) -> Iterator[ReplyItem]:
        header, *keys = request.strings
        terms = decode_backup_terms(header)
        found = (self.read_current(check_key(key), terms, now) for key in keys)
        items = (
            status_item(AWAY) if e is False else encode_entry(e, now) for e in found
        )
        return limit_reply(self._context, items)

    def _read_each(
        self, route: Route, request: Request, now: float
    ) -> Iterator[ReplyItem]:
        store, counters = self._store, self._context.counters
        for key in map(check_key, request.strings):
            hashed = key_hash(key)
            entry = store.get(key, hashed, now)
            if entry is None and not store.lacks(key, hashed, now):
                yield redirect(self._context, self._manager, self._cluster, hashed)
            else:
                counters.served_hits += entry is not None
                counters.served_misses += entry is None
                yield encode_entry(entry, now)

    def _grant_copies(
        self, route: Route, request: Request, now: float
    ) -> Iterator[ReplyItem]:
        """Renew the caller's lease, and serve a `READ` or a `TAKE` with copies."""
        store, (*strings, last) = self._store, request.strings
        reader, cursor = decode_reader(last)
        row = store.coherence.find_row(reader)
        renewal = None if row is None else store.renew_lease(row, cursor, now)
        keys, serve = strings, self._read_each
        if request.kind == TAKE_COPY:
            keys, serve = [want[WANT_BYTES:] for want in strings[1:]], self._take_each
        items = serve(route, request._replace(strings=strings), now)
        for item, key in zip(limit_reply(self._context, items), keys, strict=False):
            status, value, version, _, seconds = item
            is_granted = (
                row is not None
                and renewal is not None
                and status == HIT
                and store.grant_copy(row, key, version, now)
            )
            yield status, value, version, is_granted, seconds
        yield status_item(MISS) if renewal is None else encode_renewal(*renewal)

    def _drop(self, _: Route, request: Request, _now: float) -> Iterator[ReplyItem]:
        (records,) = request.strings
        if not len(records) % 8:
            self._store.stamps.apply(records)
            yield status_item(HIT)

    def _bar(self, _: Route, request: Request, now: float) -> Iterator[ReplyItem]:
        (reader,) = request.strings
        self._store.readers.bar(decode_reader(reader)[0], now)
        yield status_item(HIT)

    def _take(self, route: Route, request: Request, now: float) -> Iterator[ReplyItem]:
        return limit_reply(self._context, self._take_each(route, request, now))

    def _take_each(
        self, route: Route, request: Request, now: float
    ) -> Iterator[ReplyItem]:
        context = self._context
        store = self._store
        (header, *wants) = request.strings
        caller, seconds, tags = decode_lease_request(header)
        for newer_than, key in map(decode_want, wants):
            hashed = key_hash(check_key(key))
            generation = store.shared.get_generation(hashed)
            if store.holds(hashed):
                wanted = now + seconds, store.me, newer_than, tags
                found = _try_now(
                    store.acquire_lease(key, hashed, *self._clock(now), *wanted)
                )
            else:
                found = store.get(key, hashed, now)  # It may have arrived already.
                if found is None or found.version <= newer_than:
                    yield redirect(context, self._manager, self._cluster, hashed)
                    continue
            if isinstance(found, Entry):
                context.counters.served_hits += 1
                yield encode_entry(found, now, generation)
            elif isinstance(found, LoadLease) and found.is_granted:
                context.counters.served_misses += 1
                context.counters.leases += 1
                record_holder(store, hashed, found, caller, route, request.number)
                yield LEASED, encode_lease(found), store.shared.host, generation, 0.0
            elif isinstance(found, LoadLease):
                yield BUSY, encode_lease(found), store.shared.host, generation, 0.0
            else:
                yield BUSY, b"", 0, generation, 0.0

    def _fill(self, _: Route, request: Request, now: float) -> Iterator[ReplyItem]:
        store, clock = self._store, self._clock(now)
        max_bytes = self._context.config.max_value_bytes
        for lease, seconds, key, value in decode_fills(request.strings):
            if not -1 <= lease.row < ROWS or len(value) > max_bytes:
                return
            hashed, outcome = key_hash(key), encode_outcome(VALUE, key, value)
            is_posted = bool(seconds) and store.may_post(now)
            end = value, now + seconds if seconds else 0.0, *clock, outcome
            code = _try_now(store.finish(lease, key, hashed, *end, is_posted=is_posted))
            if code is None:
                return
            if is_posted and code >= Code.VERSION:
                hosts = store.backups.list_awaited(hashed >> PARTITION_SHIFT)
                yield HIT, encode_stores(hosts), code, 0, NEVER
            else:
                yield HIT, b"", 0, 0, NEVER

    def _fail(self, _: Route, request: Request, now: float) -> Iterator[ReplyItem]:
        store = self._store
        clock = self._clock(now)
        (failure, *leased) = request.strings
        decode_failure(failure)  # Waiters must be able to decode it.
        for lease, key in map(decode_leased_key, leased):
            if not -1 <= lease.row < ROWS:
                return
            outcome = encode_outcome(FAILED, key, failure)
            steps = store.finish(lease, key, key_hash(key), None, 0.0, *clock, outcome)
            if _try_now(steps) is None:
                return
            yield status_item(HIT)

    def _write(self, _: Route, request: Request, now: float) -> Iterator[ReplyItem]:
        clock = self._clock(now)
        verb, items = decode_write(request.strings)
        deadline = decode_deadline(request.strings)
        if now > deadline:
            yield LATE, b"", 0, 0, now
            return
        deadline = self._context.pass_deadline(deadline)
        max_bytes = self._context.config.max_value_bytes
        done: list[WriteResult | None] | None = None
        fits = all(len(item.value) <= max_bytes for item in items)
        has_notes = asks_for_notes(request.strings)
        if len(items) > 1 and verb is Verb.SET and fits and not has_notes:
            steps = apply_sets(self._store, items, clock, deadline)
            done = _try_now(steps, partial=True)
        for item, bulk in zip(items, done or repeat(None), strict=False):
            hashed = key_hash(item.key)
            result = bulk or self._write_one(verb, item, hashed, clock, deadline)
            if result.status == AWAY:
                yield redirect(self._context, self._manager, self._cluster, hashed)
            else:
                store = self._store
                if not (has_notes or bulk):
                    store.request_push(hashed)
                note = (
                    note_backups(store, item, result, hashed, now) if has_notes else b""
                )
                yield describe_write(store, result, hashed, now, note)

    def _write_one(
        self, verb: Verb, item: Change, hashed: int, clock: Clock, deadline: float
    ) -> WriteResult:
        if not self._store.holds(hashed):
            return NOT_OURS
        if len(item.value) > self._context.config.max_value_bytes:
            return TOO_LARGE
        steps = apply_write(self._store, verb, item, hashed, clock, deadline=deadline)
        return _try_now(steps) or WriteResult(Status.BUSY, b"")

    def _replicate(self, _: Route, request: Request, now: float) -> Iterator[ReplyItem]:
        deadline, owner, changes = decode_replicate(request.strings)
        if owner and deadline == -NEVER:  # The caller needs this host's time first.
            yield LATE, b"", 0, 0, now
            return
        clock, is_late = self._clock(now), now > deadline
        store = self._store
        steps = accept_changes(store, owner, changes, clock, is_late=is_late)
        status, row = _try_now(steps) or BUSY, store.backups.find_row(owner)
        states = {
            store.shared.get_state(partition_of(key_hash(c.key))) for c in changes
        }
        is_witness = (
            status == HIT
            and not is_late
            and states == {PartitionState.BACKUP}
            and not (row and row.is_dead)
            and store.backups.is_stable(now)
        )
        yield status, b"", 0, is_witness, now

    def _invalidate(
        self, _: Route, request: Request, now: float
    ) -> Iterator[ReplyItem]:
        version, records = decode_invalidations(request.strings)
        invalidator, clock = self._manager.recovery.invalidator, self._clock(now)

        def apply(record: Invalidation) -> StoreSteps[int]:
            progress = Progress.RECEIVED if record.id else None
            yield from invalidator.apply(record, progress, version, *clock)
            return self._store.new_version(clock.wall_ns)

        for left, record in enumerate(records, 1 - len(records)):
            if (newest := _try_now(apply(record))) is None:
                return
            yield (
                HIT,
                b"" if left else self._store.shared.encode_hosts(),
                newest,
                0,
                0.0,
            )

    def _clock(self, now: float) -> Clock:
        return Clock(now, int(now * 1e9) + self._context.wall_offset_ns)


def _try_now(steps: StoreSteps[Result], *, partial: bool = False) -> Result | None:
    """Run a store operation without sleeping; None if its lock stays taken.

    An operation that can be *partial* returns the results it has by then.
    """
    try:
        for _ in range(MAX_LOCK_ATTEMPTS):
            next(steps)
        if partial:
            steps.throw(LockUnavailable())
    except StopIteration as end:
        result: Result = end.value
        return result
    except LockUnavailable:
        return None
    return None
