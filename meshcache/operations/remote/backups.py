"""The caller's requests to backups: send them its writes, and read from them.

The owner of a key names its backup hosts in the reply to a write, and the write returns
once they have it. The owner's stream brings what writers have not sent. Both carry
the version that the owner has assigned, so their order does not matter. A value has a
deadline, because a backup does not keep the removals that have followed it for ever.

A backup that answers late only slows its writers. A write may return without one that
is silent, or keeps refusing, only if its owner agrees. The owner first makes sure
that no reader uses that backup (`engine.replication.terms`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat
from typing import Final, TypeAlias, cast

from meshcache.clock import NEVER, monotonic, time_ns
from meshcache.config.timers import (
    CONFIRMATION_SECONDS,
    MAX_BACKUP_DELAY,
    find_first_wait,
)
from meshcache.engine import ops
from meshcache.engine.cluster.clocks import record_time, translate_time
from meshcache.engine.cluster.peers import PATIENCE_SHARE
from meshcache.engine.cluster.upstreams import Upstream
from meshcache.hashing import PARTITION_SHIFT
from meshcache.model import State, host_id_of, store_of
from meshcache.operations.lookups import Keys
from meshcache.operations.remote.retry import (
    MIN_BYTES_PER_SECOND,
    MIN_RETRY_DELAY,
    find_busy_deadline,
    find_patience,
    split_batches,
)
from meshcache.operations.steps import PostRequest, SendRequests, Steps, try_now
from meshcache.results import ExecutedWrite, ReadResult, Tier
from meshcache.runtime.runtime import Runtime
from meshcache.store.changes import Clock, WriteResult
from meshcache.store.partitions import State as PartitionState
from meshcache.store.recovery.purge import accept_changes
from meshcache.store.store import LockUnavailable
from meshcache.transport.streams import PeerRequest
from meshcache.wire import requests
from meshcache.wire.replication import Writer
from meshcache.wire.requests import AWAY, BUSY, HIT, LATE, MISS

MAX_RETRY_DELAY: Final = 0.01
MAX_REFUSAL_DELAY: Final = 0.1
MAX_LATE_TIMEOUTS: Final = 8
MAX_DEAD_OWNERS: Final = 256

_UNANSWERED: Final = -1
_GONE: Final = -2
_SILENT: Final = -3
"""Statuses without a reply: the node lives; it has failed; its whole host has."""

Waited: TypeAlias = Sequence[PeerRequest]
_Path: TypeAlias = tuple[int, int]
"""The store ids of an owner and of one of its backup hosts."""
_Groups: TypeAlias = dict[_Path, list[ExecutedWrite]]
_Batch: TypeAlias = tuple[_Path, list[bytes]]


def describe_local_write(
    runtime: Runtime, key: bytes, hashed: int, result: WriteResult, started: float
) -> ExecutedWrite:
    """Return what the backups need of a write that this host's store has executed."""
    store, (value, expires) = runtime.store, result.stored or (None, 0.0)
    hosts = store.backups.list_awaited(hashed >> PARTITION_SHIFT)
    place = key, hashed, store.shared.host, hosts
    return ExecutedWrite(*place, result.version, value, expires, written_at=started)


def _reach(runtime: Runtime, host_ids: Iterable[bytes], until: float) -> Steps[None]:
    """Select an upstream on each of these hosts that has none, up to a time."""
    upstreams = runtime.upstreams.by_host
    if lacking := {h for h in host_ids if (up := upstreams.get(h)) is None or up.gone}:
        left = max(until - monotonic(), 0.0)
        yield ops.SelectUpstreams(tuple(sorted(lacking)), left, is_for_backups=True)


# --- Writing --------------------------------------------------------------------------


def update_backups(
    runtime: Runtime,
    writes: Sequence[ExecutedWrite],
    doubtful: set[bytes],
    *,
    are_conditional: bool,
    waited: float = 0.0,
) -> Steps[None]:
    """Send writes to their backups, for which the caller may have *waited* already.

    A key is added to *doubtful* if its owner has failed before that was done. For
    writes that *are_conditional*, this host has failed too if it is cut off.
    """
    if unnamed := [each for each in writes if _is_unnamed(runtime, each)]:
        yield from _guess_backups(runtime, unnamed)
    _add_own_backup(runtime, writes)
    if unread := [each for each in writes if each.must_read and each.hosts]:
        yield from _read_values(runtime, unread, doubtful)
    groups, started = _group_by_path(writes), monotonic() - waited
    yield from _send_or_skip(
        runtime, groups, doubtful, started, are_conditional=are_conditional
    )
    if unread or doubtful:
        leave_to_stream(
            runtime, [w for w in writes if w.must_read or w.key in doubtful]
        )


def update_backup_now(runtime: Runtime, write: ExecutedWrite) -> Waited | None:
    """Send a write to its backup on this thread, if that has nothing unusual to it.

    Returns:
        the request that it has waited for, if any; None unless the backup has the
        write. `update_backups` may then send it again.
    """
    mine, writes = runtime.store.shared.host, [write]
    if write.owner != mine:
        _add_own_backup(runtime, writes)
    if not (write.version and write.hosts):
        return None if write.version and _is_unnamed(runtime, write) else ()
    if write.must_read or len(write.hosts) > 1:
        return None
    host, now = write.hosts[0], monotonic()
    strings = [write.encode(now)]
    if host == mine:
        return () if _accept_at_once(runtime, writes, strings) else None
    if (upstream := _find_at_hand(runtime, host)) is None:
        return None
    parts = (_build_request(runtime, upstream, writes, strings),)
    seconds = find_first_wait(runtime.config.request_timeout)
    seconds += len(strings[0]) / MIN_BYTES_PER_SECOND
    (reply,) = runtime.connections.exchange(parts, now + seconds)
    if not reply or (item := reply[0])[0] != HIT:
        return None
    if write.owner == mine:
        _record_witness(runtime, item, now)
    return parts


def post_to_backups(runtime: Runtime, loads: Sequence[ExecutedWrite]) -> Steps[None]:
    """Send the results of loaders to their backups, without waiting for small ones.

    If a backup then refuses one, the owner's next check brings it there.
    """
    mine = runtime.store.shared.host
    large: _Groups = {}
    for host, group in _group_posts(loads):
        first, is_sent = group[0], False
        if host == mine:
            is_sent = (
                try_now(_accept_here(runtime, group, _encode_writes(group))) == HIT
            )
        elif upstream := _find_at_hand(runtime, host):
            if len(first.key) + len(first.value or b"") <= requests.MAX_POSTED_BYTES:
                part = _build_request(runtime, upstream, group, _encode_writes(group))
                is_sent = yield PostRequest(part)
            elif not runtime.is_slow(host):
                large.setdefault((first.owner, host), []).extend(group)
                continue
        if not is_sent:
            leave_to_stream(runtime, group)
            if host != mine:  # For the next time.
                lacking = (host_id_of(host),)
                runtime.notify(ops.SelectUpstreams(lacking, 0.0, is_for_backups=True))
    if large:
        yield from _send_large_results(runtime, large)


def _send_large_results(runtime: Runtime, groups: _Groups) -> Steps[None]:
    """Make one short attempt, since a socket cannot take these without blocking."""
    batches, size = _encode_batches(runtime, groups)
    seconds = find_first_wait(runtime.config.request_timeout)
    seconds += size / MIN_BYTES_PER_SECOND
    until = monotonic() + seconds
    statuses = yield from _send_batches(runtime, groups, batches, seconds, until)
    for (path, _), status in zip(batches, statuses, strict=True):
        if status != HIT:
            leave_to_stream(runtime, groups[path])


def _group_posts(
    loads: Sequence[ExecutedWrite],
) -> Iterator[tuple[int, list[ExecutedWrite]]]:
    """Yield backup hosts with loads of one owner: several small ones, or one large."""
    for (_, host), writes in _group_by_path(loads).items():
        first = size = 0
        for index, each in enumerate(writes):
            own = requests.CHANGE_BYTES + len(each.key) + len(each.value or b"")
            if size and size + own > requests.MAX_POSTED_BYTES:
                yield host, writes[first:index]
                first, size = index, 0
            size += own
        yield host, writes[first:]


def _group_by_path(writes: Iterable[ExecutedWrite]) -> _Groups:
    groups: _Groups = {}
    for each in writes:
        if not each.must_read:
            for host in each.hosts or ():
                groups.setdefault((each.owner, host), []).append(each)
    return groups


def _encode_writes(writes: list[ExecutedWrite]) -> list[bytes]:
    return [*map(ExecutedWrite.encode, writes, repeat(monotonic()))]


def _find_at_hand(runtime: Runtime, host: int) -> Upstream | None:
    """Return the upstream of a backup host, if a request to it needs no preparation."""
    upstream = runtime.upstreams.by_host.get(host_id_of(host))
    if upstream is None or upstream.gone or upstream.peer.clock is None:
        return None
    return None if runtime.is_silent(host) else upstream


def _record_witness(
    runtime: Runtime, reply: requests.ReplyItem, sent_at: float
) -> None:
    """Take the reply of this host's backup for a witness, if it says as much."""
    table, (status, _, _, is_witness, _) = runtime.store.backups, reply
    if status == HIT and is_witness and not table.unconfirmed_loss:
        until_ms = int((sent_at + CONFIRMATION_SECONDS) * 1000)
        table.witnessed_until_ms = max(table.witnessed_until_ms, until_ms)


def leave_to_stream(runtime: Runtime, writes: Sequence[ExecutedWrite]) -> None:
    """Have their owners send *writes* to the backups now, not at the next check."""
    mine = runtime.store.shared.host
    for each in writes:
        if each.owner == mine:
            runtime.store.request_push(each.hashed)
    for owner in {each.owner for each in writes} - {0, mine}:
        runtime.notify(ops.RequestPush(owner))


def _send_or_skip(
    runtime: Runtime,
    groups: _Groups,
    doubtful: set[bytes],
    started: float,
    *,
    are_conditional: bool,
) -> Steps[None]:
    """Send each group until its host has it, or its owner lets it skip that host."""
    failed_at, timeout = NEVER, runtime.config.request_timeout
    refusals, busy_until = dict[_Path, int](), find_busy_deadline(runtime)
    while groups and (
        statuses := (yield from _replicate(runtime, groups, refusals, started))
    ):
        failed_at = min(failed_at, monotonic())
        until, sent, groups = max(failed_at, started + timeout) + timeout, groups, {}
        until = max(until, busy_until) if runtime.is_overloaded else until
        is_retried = monotonic() >= started + timeout
        for (owner, host), status in statuses.items():
            missed, refusal = sent[owner, host], refusals.get((owner, host))
            writer = Writer.CONDITIONAL if are_conditional else Writer.LOCAL
            if owner != runtime.store.shared.host:
                writer |= Writer.REMOTE
            if is_retried and refusal != LATE:  # That is not the backup's fault.
                writer |= Writer.RETRIED
                if refusal == BUSY or Writer.REMOTE in writer:
                    writer |= Writer.ACCUSING
            skip = _skip_backup(host, missed, writer)
            is_skipped = status != AWAY and (yield from skip)
            # By now, the backup may have taken over without the write.
            is_old = monotonic() > _find_deadline(runtime, missed) + timeout
            if is_skipped and not (are_conditional and is_old):
                continue
            has_failed = status == AWAY or runtime.is_silent(owner)
            has_failed |= is_skipped and status == _SILENT  # It cannot confirm either.
            if has_failed or runtime.closed or monotonic() >= until:
                doubtful.update(each.key for each in missed)
            else:
                groups[owner, host] = missed
        if groups:
            yield MAX_RETRY_DELAY


def _is_unnamed(runtime: Runtime, write: ExecutedWrite) -> bool:
    """Return whether this host must guess the backups of a write.

    Another owner that names none may be failing, and have given them up by itself.
    """
    shared = runtime.store.shared
    is_doubted = write.owner != shared.host and shared.host_count > 1
    return write.hosts is None or (is_doubted and not write.hosts)


def _guess_backups(runtime: Runtime, writes: Sequence[ExecutedWrite]) -> Steps[None]:
    """Name the hosts that would take over from the owners, by this node's tables."""
    outcome = yield ops.GuessBackups(tuple(each.hashed for each in writes))
    if not isinstance(outcome, ops.BackupHosts):
        return
    for each, stores in zip(writes, outcome.stores, strict=True):
        # An owner that has withdrawn is followed by the assigned one.
        heir = runtime.table.host_ids[each.hashed >> PARTITION_SHIFT]
        heirs = [store_of(heir)] if heir and each.hosts is not None else []
        named = dict.fromkeys([*stores, *heirs])
        each.hosts = [store for store in named if store != each.owner]


def _add_own_backup(runtime: Runtime, writes: Sequence[ExecutedWrite]) -> None:
    """Name this host where it keeps a backup that the owner has left out.

    An owner that cannot reach this host could not tell it that the backup is behind.
    """
    shared, mine = runtime.store.shared, runtime.store.shared.host
    for each in writes:
        if each.owner == mine or mine in (hosts := each.hosts or ()):
            continue
        partition = each.hashed >> PARTITION_SHIFT
        is_backup = shared.get_state(partition) is PartitionState.BACKUP
        if is_backup and runtime.recovery.ledger.is_sender(partition, each.owner):
            each.hosts = [*hosts, mine]


def _read_values(
    runtime: Runtime, writes: list[ExecutedWrite], doubtful: set[bytes]
) -> Steps[None]:
    """Read what writes have left, or a later value, from the owners that made them."""
    store, now = runtime.store, monotonic()
    until = now + runtime.config.request_timeout
    for each in writes:
        if each.owner == store.shared.host:
            entry = store.get(each.key, each.hashed, now)
            each.must_read = entry is None
            each.value, each.version, each.expires = entry or (None, 0, 0.0)
    left = [each for each in writes if each.owner != store.shared.host]
    while left and (now := monotonic()) < until:
        host_id = host_id_of(left[0].owner)
        yield from _reach(runtime, [host_id], until)
        if (upstream := runtime.upstreams.by_host.get(host_id)) is None:
            break
        asked = [each for each in left if each.owner == left[0].owner]
        asked = asked[split_batches(runtime.config, [each.key for each in asked])[0]]
        part = PeerRequest(upstream, requests.READ, [each.key for each in asked])
        (items,) = yield SendRequests([part], until)
        for each, item in zip(asked, items or (), strict=False):
            left.remove(each)
            # A partition that has moved took the write along, and left a backup behind.
            each.must_read = item[0] == AWAY or not (item[0] == HIT or each.version)
            if item[0] == HIT:
                each.value, each.version, each.expires = item[1], item[2], now + item[4]
        if not items:
            yield MAX_RETRY_DELAY
    doubtful.update(each.key for each in left if each.version)


def _replicate(
    runtime: Runtime, groups: _Groups, refusals: dict[_Path, int], since: float
) -> Steps[dict[_Path, int]]:
    """Send each group to its host; return the status of those that have failed.

    *refusals* gets the last answer of those that have given one. The caller has been
    trying *since* that time.
    """
    config, failed, delay = runtime.config, dict[_Path, int](), MIN_RETRY_DELAY
    batches, size = _encode_batches(runtime, groups)
    transfer, paused, waited = size / MIN_BYTES_PER_SECOND, 0.0, monotonic() - since
    waited = waited if waited < config.request_timeout / 2 else 0.0  # A short attempt.
    until = find_busy_deadline(runtime) + transfer
    while batches:
        # The waits double, so that a slow host gets few repetitions.
        seconds = max(config.request_timeout - waited, monotonic() - since) + transfer
        waited = 0.0
        attempt = _send_batches(runtime, groups, batches, seconds, until)
        statuses, left = (yield from attempt), []
        if statuses.count(HIT) == len(statuses):
            break
        has_time = monotonic() < until and not runtime.closed
        for (path, strings), status in zip(batches, statuses, strict=True):
            if status in {BUSY, LATE}:
                refusals[path] = status
            # The time that a busy host takes to refuse does not count against it.
            tried = paused if status == BUSY else monotonic() - since
            if has_time and _is_worth_retrying(status, tried / config.request_timeout):
                left.append((path, strings))
            elif status != HIT and failed.get(path) != AWAY:
                failed[path] = status
        if left and delay > MIN_RETRY_DELAY:  # A first refusal may only tell the time.
            yield delay
            paused += delay
            for path in dict(left):
                if refusals.get(path) == LATE:
                    yield from _renew_deadlines(runtime, groups[path])
        batches, delay = left, min(2 * delay, MAX_REFUSAL_DELAY)
    return failed


def _encode_batches(runtime: Runtime, groups: _Groups) -> tuple[list[_Batch], int]:
    """Return the changes of *groups* within the limits of a request, and their size."""
    batches: list[_Batch] = []
    size = 0
    for path, writes in groups.items():
        strings = _encode_writes(writes)
        size += sum(map(len, strings))
        for each in split_batches(runtime.config, strings):
            batches.append((path, strings[each]))  # noqa: PERF401 - mostly one
    return batches, size


def _is_worth_retrying(status: int, timeouts: float) -> bool:
    """Return whether to ask a backup again, after that many request *timeouts*."""
    if status in {BUSY, _GONE}:  # The lock may be released, or a sibling may answer.
        return timeouts < 1
    if status == LATE:  # The value needs a new deadline, or must come by the stream.
        return timeouts < MAX_LATE_TIMEOUTS
    return status == _UNANSWERED


def _renew_deadlines(runtime: Runtime, writes: list[ExecutedWrite]) -> Steps[None]:
    """Date late values from now, if their owner still has exactly those versions.

    No removal has followed them then. Call this only after a backup has answered
    `LATE`, which shows that it has not taken over from the owner.
    """
    now, values = monotonic(), [each for each in writes if each.value is not None]
    current = [ExecutedWrite(each.key, each.hashed, each.owner, ()) for each in values]
    if now < runtime.store.shared.trusted_until:
        yield from _read_values(runtime, current, set())
    for each, found in zip(values, current, strict=True):
        if found.version == each.version:
            each.written_at = now
    leave_to_stream(runtime, values)  # In case a new deadline does not help.


def _send_batches(
    runtime: Runtime,
    groups: _Groups,
    batches: list[_Batch],
    seconds: float,
    until: float,
) -> Steps[list[int]]:
    """Make one attempt of at most *seconds*, and return the status of each batch."""
    statuses, parts, mine = [_SILENT] * len(batches), {}, runtime.store.shared.host
    hosts = {h for (_, h), _ in batches if h != mine and not runtime.is_silent(h)}
    yield from _reach(runtime, map(host_id_of, hosts), until)
    for index, ((owner, host), strings) in enumerate(batches):
        writes = groups[owner, host]
        if host == mine:
            statuses[index] = yield from _accept_here(runtime, writes, strings)
        elif host in hosts and (up := runtime.upstreams.by_host.get(host_id_of(host))):
            parts[index] = _build_request(runtime, up, writes, strings)
    sent_at = monotonic()
    until = min(sent_at + seconds, until)
    replies = (yield SendRequests([*parts.values()], until)) if parts else ()
    for (index, part), reply in zip(parts.items(), replies, strict=True):
        upstream, owner = cast("Upstream", part.upstream), batches[index][0][0]
        if not reply:
            statuses[index] = _GONE if upstream.gone else _UNANSWERED
            continue
        statuses[index], _, _, _, their_time = reply[0]
        if owner == mine:
            _record_witness(runtime, reply[0], sent_at)
        if statuses[index] == LATE:
            record_time(upstream.peer, their_time, monotonic())
    return statuses


def _find_deadline(runtime: Runtime, writes: Sequence[ExecutedWrite]) -> float:
    """Return the time after which backups must refuse the values of *writes*."""
    oldest = NEVER
    for each in writes:
        if each.value is not None and each.written_at < oldest:
            oldest = each.written_at
    return oldest + min(2 * runtime.config.request_timeout, MAX_BACKUP_DELAY)


def _accept_at_once(
    runtime: Runtime, writes: list[ExecutedWrite], strings: list[bytes]
) -> bool:
    """Have the compiled server's code update this host's backups, if it can."""
    if runtime.client is None:
        return False
    header = requests.encode_replicate(_find_deadline(runtime, writes), writes[0].owner)
    frame = requests.encode_request(requests.REPLICATE, 0, 0, [header, *strings])
    return runtime.client.back_up_here(frame)


def _accept_here(
    runtime: Runtime, writes: list[ExecutedWrite], strings: list[bytes]
) -> Steps[int]:
    if _accept_at_once(runtime, writes, strings):
        return HIT
    owner, changes = writes[0].owner, map(requests.decode_change, strings)
    clock = Clock(monotonic(), time_ns())
    is_late = clock.now > _find_deadline(runtime, writes)
    try:
        steps = accept_changes(runtime.store, owner, changes, clock, is_late=is_late)
        return (yield from steps)
    except LockUnavailable:
        return BUSY


def _build_request(
    runtime: Runtime,
    upstream: Upstream,
    writes: list[ExecutedWrite],
    strings: list[bytes],
) -> PeerRequest:
    peer, upstream.used = upstream.peer, True
    deadline = _find_deadline(runtime, writes)
    header = requests.encode_replicate(
        NEVER if deadline == NEVER else translate_time(peer, deadline),
        writes[0].owner,
    )
    return PeerRequest(upstream, requests.REPLICATE, [header, *strings])


def _skip_backup(host: int, writes: list[ExecutedWrite], writer: Writer) -> Steps[bool]:
    """Return whether an owner's *writes* may return, although a backup lacks them."""
    if not (owner := writes[0].owner):
        return True
    partitions = frozenset(each.hashed >> PARTITION_SHIFT for each in writes)
    version = min(each.version for each in writes)
    outcome = yield ops.SkipBackup(owner, host, version, partitions, writer)
    return isinstance(outcome, ops.Done)


# --- Reading --------------------------------------------------------------------------


def read_backups(
    runtime: Runtime, keys: Keys, *, is_brief: bool = False
) -> Steps[dict[int, ReadResult | None]]:
    """Read keys whose owners do not reply; return the answers by position.

    Only a complete and current backup answers. If the read *is_brief*, because the
    owners may still answer, it gives a backup only a part of `request_timeout`.
    """
    store, now, found = runtime.store, monotonic(), dict[int, ReadResult | None]()
    if now >= store.shared.trusted_until:
        return found
    owners = {runtime.routes[hashed >> PARTITION_SHIFT] for _, hashed in keys}
    # The backups of a dead owner answer until the new owner serves them.
    dead = [member.store for member in runtime.members() if member.state is State.DEAD]
    stores = {*dead[-MAX_DEAD_OWNERS:], *(int.from_bytes(each[:8]) for each in owners)}
    rows = map(store.backups.find_row, stores)
    terms = {row.store: row.term for row in rows if row is not None}
    outcome = yield ops.FindBackups(tuple(hashed for _, hashed in keys))
    if not isinstance(outcome, ops.Backups):
        return found
    for hosts in outcome.candidates:
        by_host: dict[bytes, list[int]] = {}
        for index, host_id in enumerate(hosts):
            if index not in found and host_id:
                by_host.setdefault(host_id, []).append(index)
        for index in by_host.pop(runtime.me.host_id, ()):
            _read_here(runtime, keys[index][0], terms, index, found)
        is_passed = runtime.is_slow if is_brief else runtime.is_silent
        asked = {
            h: i for h, i in by_host.items() if not is_passed(int.from_bytes(h[:8]))
        }
        share = PATIENCE_SHARE if is_brief else 1.0
        found |= yield from _read_elsewhere(runtime, keys, terms, asked, share)
    return found


def _read_here(
    runtime: Runtime,
    key: bytes,
    terms: dict[int, int],
    index: int,
    found: dict[int, ReadResult | None],
) -> None:
    entry = runtime.read_current(key, terms, monotonic())
    if entry:
        found[index] = ReadResult(
            entry.value, entry.expires, entry.version, Tier.HOST, None
        )
    elif entry is None:
        found[index] = None


def _read_elsewhere(
    runtime: Runtime,
    keys: Keys,
    terms: dict[int, int],
    by_host: dict[bytes, list[int]],
    timeout_share: float,
) -> Steps[dict[int, ReadResult | None]]:
    """Ask each host for its keys, for as long as its replies make progress."""
    found = dict[int, ReadResult | None]()
    kind, header = requests.READ_CURRENT, requests.encode_backup_terms(terms)
    while by_host:
        until = monotonic() + timeout_share * runtime.config.request_timeout
        yield from _reach(runtime, by_host, until)
        parts = {}
        for host_id, indexes in by_host.items():
            if (upstream := runtime.upstreams.by_host.get(host_id)) is not None:
                strings = [keys[index][0] for index in indexes]
                batch = strings[split_batches(runtime.config, strings)[0]]
                parts[host_id] = PeerRequest(upstream, kind, [header, *batch])
                upstream.used = True
                until = max(until, monotonic() + find_patience(runtime, upstream))
        replies = yield SendRequests([*parts.values()], until)
        asked, by_host = by_host, {}
        for host_id, items in zip(parts, replies, strict=True):
            now, indexes = monotonic(), asked[host_id]
            for index, item in zip(indexes, items or (), strict=False):
                status, value, version, _, seconds = item
                if status == HIT:
                    found[index] = ReadResult(
                        value, now + seconds, version, Tier.PEER, None
                    )
                elif status == MISS:
                    found[index] = None
            if items and len(items) < len(indexes):
                by_host[host_id] = indexes[len(items) :]
    return found
