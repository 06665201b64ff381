"""The promises of docs/guarantees.md, as pure functions of a history.

Each `check_` function yields violations: the name of a rule, and the evidence. Each
`is_excused_` function is one exception that the manual makes.
"""

from __future__ import annotations

import math
from bisect import bisect
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

from tests import writes as table
from tests.fleet.calls import LOCK_TTL
from tests.fleet.history import TAGS, Call, History, Value, host_of
from tests.writes import CACHES, REFUSED, Effect

REQUEST_TIMEOUT = 1.0
OUTBOX_SECONDS = 3.0
"""How long a settled fleet may take to deliver an unconfirmed invalidation."""
CALL_SECONDS = 12 * REQUEST_TIMEOUT
"""The default `outage_timeout`, and the two requests that may be under way by then."""
CANCELLED_SECONDS = 2 * REQUEST_TIMEOUT
"""How long a cancelled store can take effect: it follows redirects, then expires."""
PATTERN_SECONDS = 60.0
"""A delete by pattern scans every store twice, and has that bound for each request."""
MAX_GROWTH = {"threads": 6, "descriptors": 60, "kilobytes": 25_000}
"""The allocator keeps the peak of a worker that has handled several handovers at once.
That has been 20 MB, after which the worker grew no further. The manual allows 60 more
descriptors while members join or leave."""
PAUSE_LOSS = 0.01
"""Without backups, a write empties its partition if a paused process holds the lock."""

READS = {
    "get",
    "get_many",
    "get_or_load",
    "get_or_load_many",
    "memoized",
    "nested",
    "read",
}
WRITES = table.WRITES | {"invalidate": table.WRITES["delete"]}
UNREACHED = {"PeerUnavailable", "PeerTimeout", "cancelled"}

Violations = Iterator[tuple[str, str]]


class Split(NamedTuple):
    """A running host is apart from the others, from `start` until they have merged."""

    host: str
    silent_since: float
    start: float
    merge_start: float
    end: float


def check(history: History) -> list[tuple[str, str]]:
    return history.problems + [found for rule in RULES for found in rule(history)]


def describe(call: Call) -> str:
    return (
        f"{call.kind} {call.cache}{call.keys[:1]} {call.worker}/{call.id} "
        f"{call.start:.4f}..{call.end:.4f} {call.outcome}"
    )


def overlaps(one, other) -> bool:
    return one.start < other.end and other.start < one.end


def list_outages(history: History, kind: str):
    return [outage for outage in history.outages if outage.kind == kind]


def list_disorderly(history: History):
    """Return the faults that were more than joins, stops and reloads."""
    return [f for f in history.faults if any(overlaps(f, o) for o in history.outages)]


def list_losses(history: History):
    """Return the crashes that take entries along: those without backups."""
    return [] if history.replicas else list_outages(history, "crashed")


def find_last_moment(history: History, call: Call) -> float:
    """Return when a call ended, or else its worker or the run."""
    if call.end < math.inf:
        return call.end
    outages = (o for o in history.outages if o.worker == call.worker)
    return next((o.start for o in outages if o.kind != "paused"), history.end)


def find_splits(history: History) -> list[Split]:
    """Return the hosts that were cut off, or without backups were declared dead."""
    splits = []
    for fault in history.faults:
        if cuts := [o for o in list_outages(history, "cut") if overlaps(o, fault)]:
            host, start = cuts[0].host, cuts[0].start
            splits.append(Split(host, start, start, cuts[0].end, fault.end))
        if cuts or history.replicas:
            continue
        deaths = [d for d in history.deaths if fault.start < d.time < fault.end]
        for host in sorted({*map(host_of, fault.workers)}):
            workers = {worker for worker in fault.workers if host_of(worker) == host}
            if workers <= {death.worker for death in deaths}:
                start = min(d.time for d in deaths if d.worker in workers)
                pauses = (
                    o for o in list_outages(history, "paused") if overlaps(o, fault)
                )
                back = min((pause.end for pause in pauses), default=start)
                splits.append(Split(host, fault.start, start, back, fault.end))
    return splits


# --- values ----------------------------------------------------------------------


def list_reads(history: History) -> list[tuple[Call, Value]]:
    return [
        (call, Value(*value))
        for call in history.calls
        if call.kind in READS and call.outcome == "ok"
        for value in call.result
    ]


def check_origins(history: History) -> Violations:
    """A read returns a whole value of its own key, from a write that was done."""
    calls, reads = {call.id: call for call in history.calls}, list_reads(history)
    if not reads:
        yield "no value was read", "the run proves nothing"
    for read, value in reads:
        source = calls.get(value.set_by)
        if source is None and value.loaded_at is None:
            yield "foreign or torn value", describe(read)
        elif source is not None and was_not_done(source):
            yield "a write was done after all", f"{describe(read)}; {describe(source)}"


def was_not_done(write: Call) -> bool:
    return len(write.keys) == 1 and write.outcome in {"PeerUnavailable", REFUSED}


def check_freshness(history: History) -> Violations:
    """Once a write has returned, no host reads a value that is older."""
    calls, writes = {call.id: call for call in history.calls}, index_writes(history)
    splits = find_splits(history)
    calls |= {c.id: limit_cancelled(history, c) for c in history.calls if c.left}
    for read, value in list_reads(history):
        source = calls.get(value.set_by)
        for write in list_later_writes(writes, read, value, source):
            if not is_excused(history, splits, Staleness(read, value, source, write)):
                how = "" if is_confirmed(write, value.key) else "an unconfirmed "
                where = "the writer's" if read.host == write.host else "another"
                origin = describe(source) if source else f"a load at {value.loaded_at}"
                text = (
                    f"{describe(read)} has key {value.key} from {origin}, "
                    f"despite {describe(write)} at {write.owners[:1]}"
                )
                yield f"old value after {how}{write.kind} on {where} host", text
                break


def limit_cancelled(history: History, call: Call) -> Call:
    """End a cancelled store at the time by which it is done or dropped."""
    pauses = (p for p in list_outages(history, "paused") if p.worker == call.worker)
    since = max([call.left, *(pause.end for pause in pauses if overlaps(pause, call))])
    return replace(call, end=min(call.end, since + CANCELLED_SECONDS))


def index_writes(history: History) -> dict[tuple[str, object], list[Call]]:
    """Return the writes by cache and key or tag, in the order of their start.

    One that was cancelled on a healthy cluster counts as confirmed. In an outage it
    may be dropped, unless it is a removal.
    """
    writes, disorderly = defaultdict(list), list_disorderly(history)
    for call in history.calls:
        write = WRITES.get(call.kind)
        if not write or write.effect is Effect.KEEPS:
            continue
        if call.outcome == "ok" or (write.is_queued and call.outcome in UNREACHED):
            is_done = call.outcome == "cancelled" and not any(
                overlaps(call, fault) for fault in disorderly
            )
            may_be_dropped = call.outcome == "cancelled" and not is_done
            if may_be_dropped and write.effect is not Effect.REMOVES:
                continue
            done = replace(call, outcome="ok") if is_done else call
            group = f"{call.cache}{call.keys[0] % TAGS}"
            extents = {"cache": ["all"], "tag": [f"tag {group}"], "pattern": [group]}
            for extent in extents.get(
                write.extent, [(call.cache, k) for k in call.keys]
            ):
                writes[CACHES.get(call.cache, call.cache), extent].append(done)
    return writes


def list_later_writes(writes, read: Call, value: Value, source) -> Iterator[Call]:
    """Yield the writes that began after a value was made and ended before its read.

    Those of its own worker follow a write from the moment of its cancellation.
    """
    made, group = (
        (source.left or source.end) if source else value.loaded_at,
        f"{read.cache}{value.key % TAGS}",
    )
    extents = [f"tag {group}"]  # Nothing else reaches a result that is made from it.
    if read.kind != "nested":
        extents += [(read.cache, value.key), group, "all"]
    for extent in () if made is None else extents:
        calls = writes.get((CACHES.get(read.cache, read.cache), extent), [])
        first, last = (bisect(calls, t, key=get_start) for t in (made, read.start))
        for write in calls[first:last]:
            is_its_edit = value.is_edited and WRITES[write.kind].effect is Effect.EDITS
            is_concurrent = (
                source and source.worker != write.worker and write.start < source.end
            )
            if write.end < read.start and not (is_its_edit or is_concurrent):
                yield write


def get_start(call: Call) -> float:
    return call.start


def is_confirmed(write: Call, key: int) -> bool:
    return write.outcome == "ok" and key not in (write.result or ())


class Staleness(NamedTuple):
    """`read` returned `value`, which `source` had set, although `write` followed."""

    read: Call
    value: Value
    source: Call | None
    write: Call


def is_excused(history: History, splits: list[Split], stale: Staleness) -> bool:
    return is_excused_by_outbox(history, stale) or any(
        is_excused_by_split(history, split, stale) for split in splits
    )


def is_excused_by_outbox(history: History, stale: Staleness) -> bool:
    read, value, _, write = stale
    return not is_confirmed(write, value.key) and is_undelivered(history, write, read)


def is_undelivered(history: History, write: Call, read: Call) -> bool:
    """The owner learns of a failed write later, or never if its host dies first."""
    due = write.end + OUTBOX_SECONDS
    for fault in history.faults:
        if fault.start < due:
            due = max(due, fault.end + OUTBOX_SECONDS * (fault.start < write.end))
    crashes = list_outages(history, "crashed")
    if any(c.host == write.host and write.end < c.start < due for c in crashes):
        return True
    is_hidden = read.host == write.host and write.host not in write.owners
    return not is_hidden and read.start < due


def is_excused_by_split(history: History, split: Split, stale: Staleness) -> bool:
    """A side can read what the other has invalidated; during the merge, any host."""
    read, value, _, write = stale
    if not overlaps(read, split):
        return read.start > split.start and was_rewritten(history, split, stale)
    is_other_side = (read.host == split.host) != (write.host == split.host)
    # The outbox delivers a failed write once the silent host is replaced.
    since = split.start if is_confirmed(write, value.key) else split.silent_since
    return write.end > since and (is_other_side or read.end > split.merge_start)


def was_rewritten(history: History, split: Split, stale: Staleness) -> bool:
    """A touch or an edit writes its side's value anew, which can win the merge."""
    return stale.write.start < split.end and any(
        (call.cache, call.keys[0]) == (stale.read.cache, stale.value.key)
        and call.kind in WRITES
        and WRITES[call.kind].effect in {Effect.KEEPS, Effect.EDITS}
        and overlaps(call, split)
        for call in history.calls
    )


# --- counters, add and locks -----------------------------------------------------


def group_exact_calls(history: History, kind: str) -> list[list[Call]]:
    """Group calls by key, and by the periods between splits and losses.

    A call that reaches into one of those may have taken effect in its period. With
    backups, a host that is cut off must refuse these calls until it declares the
    others dead, unless it is one of two.
    """
    breaks = list_losses(history)
    for split in find_splits(history):
        halved = any(overlaps(split, o) for o in list_outages(history, "halved"))
        verdicts = [
            death.time
            for death in history.deaths
            if split.start < death.time < split.end
            and host_of(death.judge) == split.host != host_of(death.worker or "")
        ]
        if halved or not history.replicas:
            breaks.append(split)
        elif verdicts:
            breaks.append(split._replace(start=min(verdicts)))

    def find_period(time):
        if not any(each.start < time < each.end for each in breaks):
            return sum(each.start < time for each in breaks)
        return None

    groups = defaultdict(list)
    for call in (call for call in history.calls if call.kind == kind):
        periods = {
            find_period(call.start),
            find_period(find_last_moment(history, call)),
        }
        unknown = replace(call, outcome="unknown", held=None)
        for period in periods - {None}:
            groups[call.keys[0], period].append(call if len(periods) == 1 else unknown)
    return [*groups.values()]


def list_winners(calls: list[Call]) -> list[Call]:
    """Return the calls that have succeeded, in the order of their results."""
    winners = (call for call in calls if call.outcome == "ok" and call.result)
    return sorted(winners, key=lambda call: call.result)


def check_counters(history: History) -> Violations:
    """Each increment counts once, unless the counter may be evicted."""
    for calls in () if history.is_full else group_exact_calls(history, "count"):
        done = list_winners(calls)
        for one, two in pairwise(done):
            if one.result == two.result or two.end < one.start:
                text = f"{describe(one)}: {one.result}; {describe(two)}: {two.result}"
                yield "increment lost", text
        unknown = sum(call.outcome not in {"ok", "PeerUnavailable"} for call in calls)
        if done and done[-1].result - done[0].result >= len(done) + unknown:
            yield "increment counted twice", describe(done[-1])


def check_add(history: History) -> Violations:
    for calls in () if history.is_full else group_exact_calls(history, "add_once"):
        for one, two in pairwise(list_winners(calls)):
            yield "add has two winners", f"{describe(one)}; {describe(two)}"


def check_versions(history: History) -> Violations:
    for calls in group_exact_calls(history, "swap"):
        for one, two in pairwise(list_winners(calls)):
            if one.result == two.result:
                yield "if_version has two winners", f"{describe(one)}; {describe(two)}"


def check_locks(history: History) -> Violations:
    """Within its TTL a lock has one holder, whose token exceeds all earlier ones."""
    for calls in group_exact_calls(history, "hold"):
        holders = [c for c in calls if c.held and c.held.start < c.start + LOCK_TTL]
        for one, two in pairwise(sorted(holders, key=lambda call: call.held)):
            if two.held.start < min(one.held.end, one.start + LOCK_TTL):
                yield "lock has two holders", f"{describe(one)}; {describe(two)}"
            elif two.held.token <= one.held.token:
                yield "token did not grow", f"{describe(one)}; {describe(two)}"
        for call in holders:
            if call.outcome == "LockNotHeld" and call.end < call.start + LOCK_TTL:
                yield "lock lost", describe(call)


# --- data and resources ----------------------------------------------------------


def check_untouched_keys(history: History) -> Violations:
    """An entry is lost only by eviction, or if its only copy was on a crashed host."""
    for before, after in () if history.is_full else pairwise(history.censuses):
        outages = [o for o in history.outages if before.time < o.start < after.time]
        crashed = {o.host for o in list_losses(history) if o in outages}
        lost = [key for key in after.missing if before.owners[key] not in crashed]
        was_paused = not history.replicas and any(o.kind == "paused" for o in outages)
        if len(lost) > was_paused * PAUSE_LOSS * len(before.owners):
            hosts = {before.owners[key] for key in lost}
            text = (
                f"{len(lost)} of {len(before.owners)} at {after.time:.4f}, of {hosts}"
            )
            yield "untouched keys lost", text


def check_misses(history: History) -> Violations:
    """No read misses an untouched key, unless the key is lost or its host is away."""
    for call in () if history.is_full else history.calls:
        if call.kind != "untouched" or call.outcome != "ok" or not call.result:
            continue
        after = next((c for c in history.censuses if c.time > call.start), None)
        is_lost = after is None or {*call.result} <= {*after.missing}
        if not is_lost and not is_excused_by_absence(history, call):
            yield "missed a key that exists", f"{describe(call)}: {call.result}"


def is_excused_by_absence(history: History, read: Call) -> bool:
    """Reads miss on a host that is cut off. Without backups, they miss its keys too."""
    away = [*list_losses(history), *list_outages(history, "down")]
    away += [
        split._replace(start=split.silent_since)
        for split in find_splits(history)
        if split.host == read.host or not history.replicas
    ]
    return any(overlaps(read, each) for each in away)


def check_saves(history: History) -> Violations:
    """A cancelled save keeps its key: when healthy, and with backups in a pause."""
    harmless = {"paused", "stuck"} if history.replicas else ()
    outages = [outage for outage in history.outages if outage.kind not in harmless]
    saves, disorderly = defaultdict(list), list_disorderly(history)
    losses = list_disorderly(replace(history, outages=outages))
    for call in history.calls:
        if call.kind == "save":
            saves[call.keys[0]].append(call)
    for read in () if history.is_full else history.calls:
        if read.kind != "find_saved" or read.outcome != "ok" or read.result:
            continue
        own = saves[read.keys[0]]
        failed = [save for save in own if save.outcome not in {"ok", "cancelled"}]
        ends = [fault.end for fault in losses if fault.start < read.end]
        ends += (find_last_moment(history, c) for c in failed if c.start < read.end)
        healthy_since = max(ends, default=-math.inf) + OUTBOX_SECONDS
        done = (s for s in own if not any(overlaps(s, fault) for fault in disorderly))
        if any(healthy_since < save.start and save.end < read.start for save in done):
            yield "saved key lost", describe(read)


def check_failed_writes(history: History) -> Violations:
    """No write fails while hosts and workers only join, stop and reload."""
    disorderly = list_disorderly(history)
    for call in history.calls:
        has_failed = call.outcome in {"PeerUnavailable", "PeerTimeout"} or (
            call.kind == "set_many" and call.outcome == "ok" and call.result
        )
        if has_failed and not any(overlaps(call, fault) for fault in disorderly):
            yield "write failed without an outage", f"{describe(call)}: {call.result}"


def check_stuck_workers(history: History) -> Violations:
    """A worker that keeps the GIL fails no other host's set or delete."""
    for stuck in list_outages(history, "stuck"):
        fault = next(each for each in history.faults if overlaps(each, stuck))
        if stuck.start > fault.start + REQUEST_TIMEOUT or not fault.kind.startswith(
            "gil"
        ):
            continue  # Handovers need Python.
        for call in history.calls:
            is_plain = (
                call.kind in {"set", "save", "delete"} and call.host != stuck.host
            )
            has_failed = call.outcome in {"PeerUnavailable", "PeerTimeout"}
            if is_plain and has_failed and stuck.start < call.end < stuck.end:
                yield "write failed at a stuck worker", describe(call)


def check_progress(history: History) -> Violations:
    """Every call ends within its bound, apart from the pauses of its own worker."""
    pauses, stuck = list_outages(history, "paused"), list_outages(history, "stuck")
    for call in history.calls:
        seconds = find_last_moment(history, call) - call.start
        is_pattern = call.kind in WRITES and WRITES[call.kind].extent == "pattern"
        bound = PATTERN_SECONDS if is_pattern else CALL_SECONDS
        # It is three calls. A stuck owner stays alive, so each can wait for its Python.
        if call.kind == "nested" and any(overlaps(each, call) for each in stuck):
            bound *= 3
        if seconds > bound:
            own = (p for p in pauses if p.worker == call.worker and overlaps(p, call))
            if seconds - sum(pause.end - pause.start for pause in own) > bound:
                yield "call outlasted its bound", describe(call)


def check_growth(history: History) -> Violations:
    """No worker keeps using much more than any did before the first fault."""
    first = [usage for usage in history.usage if usage.time == history.usage[0].time]
    by_worker = defaultdict(list)
    for usage in history.usage:
        by_worker[usage.worker].append(usage)
    for resource, allowed in MAX_GROWTH.items():
        before = max((getattr(usage, resource) for usage in first), default=0)
        for worker, samples in by_worker.items():
            amounts = [getattr(usage, resource) for usage in samples]
            if any(min(pair) > before + allowed for pair in pairwise(amounts)):
                yield f"growth of {resource}", f"{worker}: from {before} to {amounts}"


RULES = (
    check_origins,
    check_freshness,
    check_counters,
    check_add,
    check_versions,
    check_locks,
    check_untouched_keys,
    check_misses,
    check_saves,
    check_failed_writes,
    check_stuck_workers,
    check_progress,
    check_growth,
)
