"""Set, delete, touch and increment keys.

Each operation is a generator of steps. `write` deals with everybody in this order:

    1. The owner executes the write: this host's store, or another (`remote.writes`).
       With backups, this host first needs a witness for a conditional write.
    2. The outbox gets a delete for each write that its owner has not confirmed.
    3. The readers drop their copies (`remote.copies`), while the backups get the write
       (`remote.backups`).
    4. If an owner has failed before its backups had a write, that is in doubt. It
       starts again if it can be repeated, and goes to the outbox otherwise.

A write that was not confirmed raises, unless the cache ignores that. One whose caller
stops waiting goes on in the background (`shielding`).
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import compress
from time import perf_counter
from typing import Final, TypeAlias, TypeVar

from meshcache.clock import monotonic, time_ns
from meshcache.codec.counters import increment_counter
from meshcache.config.capacity import LARGE_VALUE_ADVICE
from meshcache.errors import (
    NodeClosed,
    NotANumber,
    PeerTimeout,
    PeerUnavailable,
    ValueTooLarge,
)
from meshcache.hashing import key_hash, partition_of
from meshcache.operations.lookups import Keys
from meshcache.operations.outages import OutageWait, await_cluster, wait_until_caught_up
from meshcache.operations.outbox import (
    abandon_writes,
    cancel_queued,
    find_queued,
    is_dropped,
    list_failed,
    record_failures,
)
from meshcache.operations.region import Region
from meshcache.operations.remote.backups import leave_to_stream, update_backups
from meshcache.operations.remote.copies import drop_copies, list_outdated
from meshcache.operations.remote.retry import (
    SLICE_KEYS,
    Made,
    list_attempts,
    split_batches,
)
from meshcache.operations.remote.writes import (
    BLOCKED,
    CUT_OFF,
    WriteLog,
    find_witness,
    start_write,
    write_remote,
)
from meshcache.operations.shielding import await_detached, detach, resume, shield
from meshcache.operations.steps import SendRequests, Steps, run, run_together
from meshcache.operations.timing import Subject, time_call
from meshcache.redaction import redact_key
from meshcache.results import ExecutedWrite, Unreached
from meshcache.runtime.client import Call
from meshcache.runtime.detached import is_dropping, record_silence
from meshcache.runtime.lifecycle import NodeState
from meshcache.runtime.metrics.calls import SLOW_SECONDS
from meshcache.runtime.runtime import Runtime
from meshcache.store.changes import (
    DONE,
    NOT_OURS,
    NOTHING,
    Clock,
    WriteResult,
    apply_write,
    is_unconditional,
)
from meshcache.store.coherence.readers import StaleCopies
from meshcache.store.segment import LEFT, REMOVED
from meshcache.store.store import LockUnavailable
from meshcache.wire.fields import ttl_of
from meshcache.wire.messages import Item, Status, Verb, When

Result = TypeVar("Result")

IndexedResult: TypeAlias = tuple[int, Item, WriteResult | Unreached]
"""A write's position in its batch, the write, and its result."""

IN_DOUBT: Final = Unreached("", unknown=True)
DROPPED: Final = Unreached("", unknown=False)


def write(
    region: Region, runtime: Runtime | None, verb: Verb, items: Sequence[Item]
) -> Steps[Sequence[WriteResult | Unreached]]:
    """Execute each item, and return the results in order.

    Raises:
        NodeClosed: the node is not running.
    """
    steps = _write(region, runtime, verb, items)
    if runtime is None:
        return steps
    if runtime.detached.by_key:
        turn = await_detached(region, runtime, verb, [item.key for item in items])
        steps = _write_in_turn(runtime, verb, items, turn, steps)
    return shield(region, runtime, steps, verb, items)


def undo_later(region: Region, runtime: Runtime, item: Item) -> None:
    """Delete *item* in the background, after the detached write that may add it."""
    verb, items = Verb.DELETE, [item]
    turn = await_detached(region, runtime, verb, [item.key])
    steps = _write(region, runtime, verb, items)
    steps = _write_in_turn(runtime, verb, items, turn, steps)
    detach(region, runtime, steps, verb, items, is_cleanup=True)


def _write_in_turn(
    runtime: Runtime,
    verb: Verb,
    items: Sequence[Item],
    turn: Steps[None],
    steps: Steps[Result],
) -> Steps[Result]:
    """Wait for the *turn* of *items*, and then write them with *steps*."""
    try:
        yield from turn
    except BaseException:
        abandon_writes(runtime, verb, items)
        raise
    return (yield from steps)


def _write(
    region: Region,
    runtime: Runtime | None,
    verb: Verb,
    items: Sequence[Item],
    earlier: Sequence[StaleCopies] = (),
    *,
    made: Made = (),
) -> Steps[Sequence[WriteResult | Unreached]]:
    """Do `write` without a shield.

    The copies that *earlier* writes have outdated are dropped in the same round. A
    compiled call may have *made* the first attempt for all items.
    """
    if runtime is None:
        is_disabled = check_disabled(region, verb.name.lower())
        get_result = _result_when_disabled if is_disabled else _result_when_ignored
        return [get_result(verb, item) for item in items]
    if not made and (call := start_write(region, runtime, verb, items)):
        yield Subject("write", region.name, call.list_hashes(), verb)
        return (yield from _write_compiled(region, runtime, verb, items, earlier, call))
    started, log = monotonic(), WriteLog([], [*earlier], [])
    for attempt, _ in made:
        log.sent.append(attempt.part)
    keys = [(item.key, key_hash(item.key)) for item in items]
    results = yield from _execute(region, runtime, verb, items, keys, log, made=made)
    if not log.outdated and not log.executed:
        return results
    yield _describe(region, verb, keys)
    return (yield from _finish(region, runtime, verb, items, results, log, started))


def _execute(  # noqa: C901, PLR0917
    region: Region,
    runtime: Runtime,
    verb: Verb,
    items: Sequence[Item],
    keys: Keys,
    log: WriteLog,
    *,
    made: Made = (),
) -> Steps[list[WriteResult | Unreached]]:
    """Have the owners execute the items, and keep the outbox in step with that."""
    store, queued, remote = runtime.store, None, []
    results: list[WriteResult | Unreached] = [NOT_OURS] * len(items)
    try:
        if runtime.recovery.pending and not made:
            queued = yield from find_queued(runtime, verb, items)
        if (began := monotonic()) >= store.shared.trusted_until:
            subject = _describe(region, verb, keys)
            yield from wait_until_caught_up(
                runtime, subject, region.outage_timeout, log.since
            )
            began = monotonic()
        for index, key in enumerate(keys):
            if not made and store.holds(key[1]):
                steps = _write_here(region, runtime, verb, items[index], key[1])
                results[index] = yield from steps
            if results[index] is NOT_OURS:
                remote.append(index)
            elif store.coherence.is_active:
                log.add_local(runtime, key, results[index], began)
        if remote:
            yield _describe(region, verb, keys)
            yield from await_cluster(region, runtime)
            theirs = [*map(items.__getitem__, remote)], [*map(keys.__getitem__, remote)]
            writing = write_remote(region, runtime, verb, *theirs, log, made)
            for index, result in zip(remote, (yield from writing), strict=True):
                results[index] = result
    except BaseException:
        unconfirmed = (done is NOT_OURS or runtime.has_backups for done in results)
        abandon_writes(runtime, verb, [*compress(items, unconfirmed)], log.sent)
        raise
    if Unreached in map(type, results):
        yield from _queue_unconfirmed(runtime, verb, items, results, log)
    if queued:
        yield from cancel_queued(runtime, queued, results)
    return results


def _write_here(
    region: Region, runtime: Runtime, verb: Verb, item: Item, hashed: int
) -> Steps[WriteResult | Unreached]:
    """Execute an item in this host's store; `NOT_OURS` if it must be tried again."""
    if is_dropped(verb, item):
        return DROPPED
    needs_witness = runtime.ownership.awaits_backups and not is_unconditional(
        verb, item
    )
    if needs_witness and runtime.lacks_witness(monotonic()):
        yield Subject("write", region.name, (hashed,), verb)
        if not (yield from find_witness(runtime)):
            # The route of a partition that is served here can be out of date.
            routes = runtime.router.routes
            routes.record_owner([partition_of(hashed)], runtime.me.host_id)
            return CUT_OFF if region.lenient else NOT_OURS
    try:
        clock = Clock(monotonic(), time_ns())
        return (yield from apply_write(runtime.store, verb, item, hashed, clock))
    except LockUnavailable:
        record_silence()
        if runtime.store.closed:
            report_stopped(region, verb.name.lower())
        elif runtime.store.keeps_entries and not region.lenient:
            return NOT_OURS  # A failure would cost the key its value.
        return BLOCKED


def _queue_unconfirmed(
    runtime: Runtime,
    verb: Verb,
    items: Sequence[Item],
    results: list[WriteResult | Unreached],
    log: WriteLog,
) -> Steps[None]:
    """Have the keys of failed writes deleted, at their owners and in their backups."""
    # Before any wait for readers, which a crash could end.
    yield from drop_copies(runtime, log.outdated, wait=False)
    yield from record_failures(runtime, verb, items, results)
    if runtime.has_backups:  # Or a backup would keep answering for a silent owner.
        failed = list_failed(verb, items, results)
        log.executed += (ExecutedWrite(k, key_hash(k), 0, None) for k in failed)


def _finish(  # noqa: PLR0917
    region: Region,
    runtime: Runtime,
    verb: Verb,
    items: Sequence[Item],
    results: list[WriteResult | Unreached],
    log: WriteLog,
    started: float,
) -> Steps[Sequence[WriteResult | Unreached]]:
    """Tell the readers and the backups, and repeat the writes that are in doubt."""
    log.executed = _select_backed_up(region, runtime, verb, items, log.executed)
    log.is_conditional = not all(is_unconditional(verb, item) for item in items)
    try:
        doubtful = yield from tell_holders(region, runtime, log)
    except BaseException:
        if log.executed:  # A backup would bring the old value back if the owner died.
            abandon_writes(runtime, verb, items)
        raise
    if doubtful:
        indexes = [index for index, item in enumerate(items) if item.key in doubtful]
        again = [items[index] for index in indexes]
        repeated = yield from _repeat(region, runtime, verb, again, started)
        for index, result in zip(indexes, repeated, strict=True):
            results[index] = result
    return results


def _select_backed_up(
    region: Region,
    runtime: Runtime,
    verb: Verb,
    items: Sequence[Item],
    executed: list[ExecutedWrite],
) -> list[ExecutedWrite]:
    """Return the writes that must wait for backups; leave the rest to the stream."""
    changes = [each for each in executed if each.version or not each.owner]
    if region.waits_for_backup or (verb is Verb.SET and items[0].when == When.NOTHING):
        return changes
    leave_to_stream(runtime, [c for c in changes if c.value is not None or c.must_read])
    return [each for each in changes if each.value is None and not each.must_read]


def tell_holders(region: Region, runtime: Runtime, log: WriteLog) -> Steps[set[bytes]]:
    """Tell the hosts with copies and with backups; return the keys left in doubt."""
    doubtful: set[bytes] = set()
    drops = drop_copies(runtime, log.outdated, wait=region.waits_for_readers)
    if not log.executed:
        yield from drops
        return doubtful
    updates = update_backups(
        runtime, log.executed, doubtful, are_conditional=log.is_conditional
    )
    if log.outdated:
        yield from run_together(drops, updates)
    else:
        yield from updates
    return doubtful


def _repeat(
    region: Region, runtime: Runtime, verb: Verb, items: list[Item], started: float
) -> Steps[list[WriteResult | Unreached]]:
    """Execute writes again whose owner has failed before their backups had them."""
    results: list[WriteResult | Unreached] = [IN_DOUBT] * len(items)
    wait = OutageWait(runtime, started, region.outage_timeout)
    left = [index for index, item in enumerate(items) if is_unconditional(verb, item)]
    try:
        while left and not region.lenient and (yield from wait.pause()):
            again, log = [items[index] for index in left], WriteLog(since=started)
            keys = [(item.key, key_hash(item.key)) for item in again]
            repeated = yield from _execute(region, runtime, verb, again, keys, log)
            log.executed = _select_backed_up(region, runtime, verb, again, log.executed)
            doubtful = yield from tell_holders(region, runtime, log)
            for index, result in zip(left, repeated, strict=True):
                if isinstance(result, WriteResult) and items[index].key not in doubtful:
                    results[index] = result
            left = [index for index in left if items[index].key in doubtful]
    except BaseException:
        abandon_writes(runtime, verb, [items[index] for index in left])
        raise
    wait.record_success()
    record_silence()
    yield from record_failures(runtime, verb, items, results)
    return results


def _describe(region: Region, verb: Verb, keys: Keys) -> Subject:
    return Subject("write", region.name, [hashed for _, hashed in keys], verb)


# --- The same, with the compiled client's first attempt -------------------------------


def _write_compiled(  # noqa: PLR0917
    region: Region,
    runtime: Runtime,
    verb: Verb,
    items: Sequence[Item],
    earlier: Sequence[StaleCopies],
    call: Call,
) -> Steps[Sequence[WriteResult | Unreached]]:
    """Do `write`, beginning with the requests of a compiled *call*."""
    deadline = call.started + runtime.config.request_timeout
    try:
        replies = [*(yield SendRequests(call.parts, deadline))]
        made = () if call.take(replies) else list_attempts(call, replies, deadline)
    except BaseException:
        abandon_writes(runtime, verb, items, call.parts)
        raise
    if made:
        return (yield from _write(region, runtime, verb, items, earlier, made=made))
    if not (earlier or call.outdated or call.executed):
        return call.results
    return (yield from _finish_compiled(region, runtime, verb, items, earlier, call))


def _finish_compiled(  # noqa: PLR0917
    region: Region,
    runtime: Runtime,
    verb: Verb,
    items: Sequence[Item],
    earlier: Sequence[StaleCopies],
    call: Call,
) -> Steps[Sequence[WriteResult | Unreached]]:
    """Do `_finish` for a compiled *call* whose owners have all answered."""
    results, outdated = call.results, [*earlier, *call.outdated]
    if call.executed:
        log = WriteLog(call.parts, outdated, call.executed)
        return (
            yield from _finish(region, runtime, verb, items, results, log, call.started)
        )
    if outdated:
        yield from drop_copies(runtime, outdated, wait=region.waits_for_readers)
    return results


def set_remote(region: Region, runtime: Runtime, item: Item) -> bool | None:
    """Set another host's key on this thread, and return whether it was stored.

    This does `write_one` without the generators, unless a further step is needed. It
    returns None, and does nothing, if the compiled client declines the write.
    """
    items = (item,)
    if (call := start_write(region, runtime, Verb.SET, items)) is None:
        return None
    if item.ttl_ms:
        region.counters.writes()
    else:
        region.counters.deletes()
    deadline, began = call.started + runtime.config.request_timeout, perf_counter()
    call.parts[0].is_resumable, replies = True, None
    try:
        replies = runtime.connections.exchange(call.parts, deadline)
        made = () if call.take(replies) else list_attempts(call, replies, deadline)
    except BaseException:
        if replies is None:
            steps = _write_compiled(region, runtime, Verb.SET, items, (), call)
            detach(
                region, runtime, resume(runtime, steps, next(steps)), Verb.SET, items
            )
        else:
            abandon_writes(runtime, Verb.SET, items, call.parts)
        time_call(runtime, "write", region.name, call, began, Verb.SET).finish()
        raise
    results: Sequence[WriteResult | Unreached] = call.results
    is_done = not (made or call.outdated or call.executed)
    if not is_done or (seconds := perf_counter() - began) >= SLOW_SECONDS:
        timer = time_call(runtime, "write", region.name, call, began, Verb.SET)
        if made:
            steps = _write(region, runtime, Verb.SET, items, made=made)
        else:
            steps = _finish_compiled(region, runtime, Verb.SET, items, (), call)
        results = run(runtime, shield(region, runtime, steps, Verb.SET, items), timer)
    else:
        runtime.calls.count("write", seconds)
    if type(result := results[0]) is not WriteResult or result.status > Status.HIT:
        result = resolve_result(region, Verb.SET, item, result)
    return result.status is Status.HIT


# --- The callers of `write` -----------------------------------------------------------


def write_one(
    region: Region, runtime: Runtime | None, verb: Verb, item: Item
) -> Steps[WriteResult]:
    """Execute one item, and raise if it fails."""
    if item.ttl_ms or verb is Verb.INCR or item.when == When.PROGRAM:
        region.counters.writes()
    else:
        region.counters.deletes()
    results = yield from write(region, runtime, verb, [item])
    if type(result := results[0]) is WriteResult and result.status <= Status.HIT:
        return result
    return resolve_result(region, verb, item, result)


def write_many(  # noqa: PLR0917 - columns of one table
    region: Region,
    runtime: Runtime | None,
    verb: Verb,
    keys: list[bytes],
    values: Sequence[bytes | None],
    expires: list[float],
) -> Steps[tuple[int, list[IndexedResult]]]:
    """Set or delete many full keys. A value of None removes its key.

    The keys are written in slices, each with its own deadlines.

    Returns:
        the number of values removed in bulk, and the results that the caller must
            check.
    """
    region.counters.add("deletes" if None in values[:1] else "writes", len(keys))
    if runtime is None:
        return (yield from _write_slice(region, None, verb, keys, values, expires))
    if runtime.detached.by_key or _find_slice_end(runtime, values, 0) < len(keys):
        steps = _write_slices(region, runtime, verb, keys, values, expires)
    else:
        steps = _write_slice(region, runtime, verb, keys, values, expires)
    items = zip(keys, values, strict=True)
    return (yield from shield(region, runtime, steps, verb, items))


def _write_slices(  # noqa: PLR0917
    region: Region,
    runtime: Runtime,
    verb: Verb,
    keys: list[bytes],
    values: Sequence[bytes | None],
    expires: list[float],
) -> Steps[tuple[int, list[IndexedResult]]]:
    removed, results, end = 0, [], 0
    try:
        if runtime.detached.by_key:
            yield from await_detached(region, runtime, verb, keys)
        while (start := end) < len(keys):
            end = _find_slice_end(runtime, values, start)
            columns = keys[start:end], values[start:end], expires[start:end]
            count, found = yield from _write_slice(
                region, runtime, verb, *columns, start
            )
            removed += count
            results += found
    except BaseException:
        abandon_writes(runtime, Verb.DELETE, [Item(key, b"", 0) for key in keys[end:]])
        raise
    return removed, results


def _find_slice_end(
    runtime: Runtime, values: Sequence[bytes | None], start: int
) -> int:
    """Return where the slice from *start* ends. Its values fit one request."""
    following, config = values[start : start + SLICE_KEYS], runtime.config
    is_local = runtime.store.shared.is_only_host
    if is_local or sum(map(len, filter(None, following))) <= config.max_batch_bytes:
        return start + SLICE_KEYS
    first = split_batches(config, [value or b"" for value in following])[0]
    return start + len(following[first])


def _write_slice(  # noqa: PLR0917
    region: Region,
    runtime: Runtime | None,
    verb: Verb,
    keys: list[bytes],
    values: Sequence[bytes | None],
    expires: list[float],
    start: int = 0,
) -> Steps[tuple[int, list[IndexedResult]]]:
    """Do `write_many` for the keys of a batch that begin at the position *start*."""
    now, outcomes = monotonic(), bytearray(len(keys))
    outdated: list[StaleCopies] = []
    # Writes that must also reach backups take the general path.
    if runtime is not None and not (
        runtime.has_backups and (region.waits_for_backup or None in values)
    ):
        try:
            if now >= runtime.store.shared.trusted_until:
                yield from wait_until_caught_up(
                    runtime,
                    Subject("write", region.name, verb=verb),
                    region.outage_timeout,
                )
            if not is_dropping():
                columns = keys, values, expires, now, time_ns()
                outcomes = yield from runtime.store.write_many(*columns)
        except BaseException:
            abandon_writes(runtime, Verb.DELETE, [Item(key, b"", 0) for key in keys])
            raise
        if runtime.store.coherence.is_active:
            outdated = list_outdated(runtime, map(key_hash, compress(keys, outcomes)))
        if outdated and LEFT not in outcomes:
            yield Subject(
                "write", region.name, [each.hashed for each in outdated], verb
            )
            yield from drop_copies(runtime, outdated, wait=region.waits_for_readers)
    removed = outcomes.count(REMOVED)
    if LEFT not in outcomes:
        return removed, []
    left = [index for index, outcome in enumerate(outcomes) if outcome == LEFT]
    items = [
        Item(keys[index], b"", 0)
        if (value := values[index]) is None
        else Item(keys[index], value, ttl_of(expires[index], now))
        for index in left
    ]
    results = yield from _write(region, runtime, verb, items, outdated)
    positions = [start + index for index in left] if start else left
    return removed, list(zip(positions, items, results, strict=True))


def delete_many(
    region: Region, runtime: Runtime | None, keys: list[bytes]
) -> Steps[int]:
    """Delete many keys, and return how many existed."""
    columns = keys, [None] * len(keys), [0.0] * len(keys)
    count, checks = yield from write_many(region, runtime, Verb.DELETE, *columns)
    results = [
        resolve_result(region, Verb.DELETE, item, one) for _, item, one in checks
    ]
    return count + sum(result.status is Status.HIT for result in results)


def back_up_entry(region: Region, runtime: Runtime, key: bytes) -> Steps[None]:
    """Send a key's entry to its backups, as after a load that has replaced a value."""
    if runtime.has_backups and region.waits_for_backup:
        yield from shield(region, runtime, _back_up_entry(region, runtime, key))


def _back_up_entry(region: Region, runtime: Runtime, key: bytes) -> Steps[None]:
    hashed, log = key_hash(key), WriteLog()
    if runtime.store.holds(hashed) and not (yield from find_witness(runtime)):
        return  # This host is cut off, and discards its loads when it returns.
    # No entry has this version, so the owner only names the backup hosts.
    probe = Item(key, b"", 0, when=1)
    yield from _execute(region, runtime, Verb.SET, [probe], [(key, hashed)], log)
    for each in log.executed:
        each.must_read = not each.version
    yield from tell_holders(region, runtime, log)


# --- Results and errors ---------------------------------------------------------------


def resolve_result(
    region: Region, verb: Verb, item: Item, result: WriteResult | Unreached
) -> WriteResult:
    """Return *result*, or raise its error unless the cache ignores failed writes."""
    if region.lenient and isinstance(result, Unreached):
        region.report_failed_write(_unreachable_error(item, result))
        return _result_when_ignored(verb, item)
    return check_result(item, result)


def check_result(item: Item, result: WriteResult | Unreached) -> WriteResult:
    """Return *result*, or raise its error."""
    if isinstance(result, Unreached):
        raise _unreachable_error(item, result)
    if result.status is Status.TOO_LARGE:
        raise ValueTooLarge(
            f"the value of {redact_key(item.key)} takes {len(item.value)} bytes, over "
            "its owner's max_value_bytes or the room in its store; store a smaller "
            f"value, or on every host {LARGE_VALUE_ADVICE}"
        )
    if result.status is Status.NOT_A_NUMBER:
        raise NotANumber(
            f"{redact_key(item.key)} holds a value that is not an integer, so it "
            "cannot be incremented; delete it, or use another key"
        )
    return result


def check_disabled(region: Region, what: str) -> bool:
    """Return whether caching is disabled; otherwise report the stopped node."""
    if region.node.state is NodeState.DISABLED:
        return True
    report_stopped(region, what)
    return False


def report_stopped(region: Region, what: str) -> None:
    """Raise `NodeClosed`, unless the cache ignores failed writes."""
    error = (
        f"{what} in cache {region.name!r} failed because {region.node!r} is not "
        "running; call start() on the node first"
    )
    region.report_failed_write(NodeClosed(error))


def _result_when_disabled(verb: Verb, item: Item) -> WriteResult:
    """Return the result of a write while caching is disabled."""
    if item.when not in {When.ANYTHING, When.NOTHING}:
        return NOTHING
    if verb is Verb.INCR:
        counted = increment_counter(item.value, item.delta, like=item.value)
        assert counted is not None
        return WriteResult(Status.HIT, counted.number)
    return DONE if verb is Verb.SET else NOTHING


def _result_when_ignored(verb: Verb, item: Item) -> WriteResult:
    """Return the result of a failed write in a cache that ignores failures."""
    return NOTHING if verb is Verb.SET else _result_when_disabled(verb, item)


def _unreachable_error(item: Item, result: Unreached) -> PeerUnavailable:
    """Return the error for a write that its owner did not confirm."""
    what = f"key {redact_key(item.key)}"
    where = result.address or "its owner"
    if result is CUT_OFF:
        return PeerUnavailable(
            f"{what}: {where} cannot be reached and may have changed it, so the write "
            "was not done; this ends when another host answers or after witness_timeout"
        )
    if result.unknown:
        return PeerTimeout(
            f"{what}: {where} did not answer, so the write may or may not have been "
            "done; read it back, or write again"
        )
    return PeerUnavailable(
        f"{what}: {where} cannot be reached, so the write was not done; "
        "write again once the cluster has settled"
    )
