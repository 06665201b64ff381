"""Read keys that other hosts own.

A read asks these in turn, until one has the answer:

    1. A copy on this host (`copies`).
    2. The owner, unless its host is known to be slow.
    3. The backup (`backups`), after a quarter of `request_timeout`. It may have evicted
       the key, so its miss counts only once the owner is silent.

A read without a loader then waits out an outage, and is `UNANSWERED` if that lasts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TypeAlias, TypeVar, cast, final

from meshcache.clock import monotonic
from meshcache.engine.cluster.upstreams import Upstream
from meshcache.hashing import PARTITION_SHIFT
from meshcache.model import store_of
from meshcache.operations.lookups import Keys
from meshcache.operations.outages import report_unanswered
from meshcache.operations.outbox import is_invalidated, watch_outbox
from meshcache.operations.remote.backups import read_backups
from meshcache.operations.remote.copies import CopyRequest, read_copy
from meshcache.operations.remote.retry import (
    Attempt,
    IndexedItem,
    RemoteCall,
    find_turn,
    list_attempts,
)
from meshcache.operations.steps import Replies, SendRequests, Steps
from meshcache.results import UNANSWERED, ReadResult, Tier, Unanswered
from meshcache.runtime.client import Call
from meshcache.runtime.runtime import Runtime
from meshcache.store.generations import NearStamp
from meshcache.transport.streams import PeerRequest
from meshcache.wire.requests import COPYING_FORM, HIT, MISS, READ, ReplyItem

Other = TypeVar("Other")

Consumer: TypeAlias = Callable[[list[int], Sequence[ReplyItem]], Iterable[IndexedItem]]
"""Uses the items of a reply in bulk, and returns those it did not use.

It is given the keys' positions, and the items, which may be fewer."""


def read_one(
    runtime: Runtime,
    key: bytes,
    hashed: int,
    *,
    ask_owner: bool = False,
    waits: bool = True,
    outage_timeout: float | None = None,
) -> Steps[ReadResult | Unanswered | None]:
    """Read a key that this host's store cannot answer for; None for a miss.

    With *ask_owner*, neither use a copy nor keep one. Unless it *waits*, the read gives
    up after `request_timeout`.
    """
    reading = read_remote(
        runtime,
        ((key, hashed),),
        ask_owner=ask_owner,
        waits=waits,
        outage_timeout=outage_timeout,
    )
    return (yield from reading)[0]


def read_remote(
    runtime: Runtime,
    keys: Keys,
    consume: Consumer | None = None,
    *,
    ask_owner: bool = False,
    waits: bool = True,
    outage_timeout: float | None = None,
    count_bytes: Callable[[int], None] | None = None,
) -> Steps[list[ReadResult | Unanswered | None]]:
    """Read keys of other hosts; None for misses and consumed items.

    *count_bytes* gets the size of each value as it arrives, and may raise to stop.
    """
    client, first = None if count_bytes else runtime.client, None
    if client and (first := client.read(keys, not ask_owner)):
        replies = []
        if first.parts:
            until = find_turn(runtime, first.parts, first.started)
            replies = [*(yield SendRequests(first.parts, until))]
        if first.take(replies):
            return first.results
    is_bulk = ask_owner and not (first or runtime.recovery.pending)
    call = Read(runtime, keys, consume if is_bulk else None, copy=not ask_owner)
    call.count_bytes = count_bytes
    indexes = call.resume_compiled(first, replies) if first else call.read_copies()
    return (yield from call.read(indexes, outage_timeout, waits=waits))


def decode_hit(item: ReplyItem) -> ReadResult | None:
    """Return the value in an item, without a copy; None unless it is a hit."""
    status, value, version, _, seconds = item
    if status != HIT:
        return None
    return ReadResult(value, monotonic() + seconds, version, Tier.PEER, None)


class Lookup(RemoteCall[ReadResult | Other]):
    """A call that returns values: it adds copies, if asked to *copy*, and backups.

    Attributes:
        newer_than: for each key, the version that a value must exceed; empty for any.
    """

    newer_than: Sequence[int] = ()
    _kept: Sequence[ReadResult | None] = ()

    def __init__(
        self, runtime: Runtime, kind: int, keys: Keys, default: Other, *, copy: bool
    ) -> None:
        super().__init__(runtime, kind, keys, default)
        self._default = default
        self._copies = copy
        self._is_impatient = runtime.ownership.replication_enabled

    def resume_compiled(self, first: Call, replies: Replies) -> list[int]:
        """Go on from an attempt that its *replies* leave open; return its keys."""
        runtime = self.runtime
        deadline = first.started + runtime.config.request_timeout
        turns_at = find_turn(runtime, first.parts, first.started)
        indexes = self.resume(list_attempts(first, replies, deadline, turns_at))
        self._kept = first.results
        return indexes

    def look_up(self, indexes: list[int]) -> Steps[list[ReadResult | Other]]:
        """Run the call, fall back on the backups, and return the results."""
        unanswered = yield from self.try_once(self.run(indexes))
        self.runtime.upstreams.count_unserved(len(unanswered))
        return self.results

    def try_once(self, attempts: Steps[None]) -> Steps[list[int]]:
        """Make *attempts*, and ask the backups; return the keys without an answer."""
        runtime, keys, results = self.runtime, self.keys, self.results
        find_doubtful = watch_outbox(runtime, keys) if runtime.recovery.pending else set
        yield from attempts
        missing = self.abandoned
        if missing and runtime.ownership.replication_enabled:
            missing = yield from self._use_backups(missing)
        if runtime.recovery.pending:
            for index, key in enumerate(keys):
                if is_invalidated(runtime, *key, results[index]):
                    results[index] = self._default
        for index in find_doubtful():
            if isinstance(results[index], ReadResult):
                results[index] = self._default
                missing.append(index)
                self.cause = "invalidations are being delivered to its host"
        return missing

    def _use_backups(
        self, indexes: list[int], *, is_brief: bool = False
    ) -> Steps[list[int]]:
        """Take the answers of backups; return the positions of the remaining keys."""
        keys = [self.keys[index] for index in indexes]
        found = yield from read_backups(self.runtime, keys, is_brief=is_brief)
        values = [*map(found.get, range(len(indexes)))]
        missed = {indexes[position] for position, got in found.items() if got is None}
        return [
            index
            for index in self._use(indexes, values)
            if index not in missed
            or not self.runtime.is_silent(self._find_owner(index))
        ]

    def _find_owner(self, index: int) -> int:
        host_id = self.runtime.routes[self.keys[index][1] >> PARTITION_SHIFT]
        return store_of(host_id)

    def send(self, indexes: list[int]) -> Steps[None]:
        """Make one attempt, after asking the backups of slow owners."""
        runtime = self.runtime
        if runtime.has_slow_hosts and runtime.ownership.replication_enabled:
            owners = {index: self._find_owner(index) for index in indexes}
            slow = {s for s in {*owners.values()} if runtime.is_slow(s)}
            slow -= {s for s in slow if runtime.is_silent(s)}  # `try_once` asks those.
            if asked := [index for index in indexes if owners[index] in slow]:
                self._is_impatient = False
                left = yield from self._use_backups(asked, is_brief=True)
                answered = {*asked}.difference(left)
                indexes = [index for index in indexes if index not in answered]
        yield from super().send(indexes)

    def on_no_reply(self, attempt: Attempt, indexes: list[int]) -> None:
        """Turn to the backups if the owner is slow, or else give up on this attempt."""
        upstream = attempt.upstream
        is_slow = (
            attempt.turns_at <= monotonic() and attempt.turns_at < attempt.deadline
        )
        if is_slow and not (upstream.gone or upstream.is_replaced):
            self._is_impatient = False
            self.runtime.report_slow(upstream.peer.member.store)
            self.retry(indexes)
        else:
            super().on_no_reply(attempt, indexes)

    def read_copies(self) -> list[int]:
        """Use this host's copies; return the positions of the remaining keys."""
        indexes = list(range(len(self.keys)))
        if not self._copies:
            return indexes
        return self._use(indexes, [read_copy(self.runtime, *key) for key in self.keys])

    def _use(self, indexes: list[int], found: list[ReadResult | None]) -> list[int]:
        remaining = []
        for index, got in zip(indexes, found, strict=True):
            if got and got.version > (self.newer_than[index] if self.newer_than else 0):
                self.results[index] = got
            else:
                remaining.append(index)
        return remaining

    def exchange(
        self, requests: list[tuple[PeerRequest, list[int]]], deadline: float
    ) -> Steps[None]:
        """Send the requests of one attempt, asking for copies where possible."""
        runtime, keys, until = self.runtime, self.keys, deadline
        if self._is_impatient and self.kind in COPYING_FORM:
            sent = (part for part, _ in requests)
            until = min(find_turn(runtime, sent, monotonic()), deadline)
        if not self._copies or self.kind not in COPYING_FORM:
            replies: Replies = yield SendRequests([part for part, _ in requests], until)
            for (part, indexes), items in zip(requests, replies, strict=True):
                self.handle_reply(Attempt(part, deadline, items, until), indexes)
            return
        leases: dict[object, CopyRequest | None] = {}
        copies, parts, stamps = runtime.store.copies, [], dict[int, NearStamp]()
        chosen: list[CopyRequest | None] = []
        for part, indexes in requests:
            hashes = [keys[index][1] for index in indexes]
            worth_copying = sum(map(copies.scores.is_worth_copying, hashes))
            is_worth = 2 * worth_copying >= len(hashes)
            if is_worth and (upstream := part.upstream) not in leases:
                leases[upstream] = CopyRequest.start(
                    runtime, cast("Upstream", upstream)
                )
            chosen.append(lease := leases[part.upstream] if is_worth else None)
            parts.append(part if lease is None else lease.wrap(part))
            if lease is not None:
                stamps.update(zip(indexes, map(copies.make_stamp, hashes), strict=True))
        replies = yield SendRequests(parts, until)
        for (part, indexes), lease, reply in zip(
            requests, chosen, replies, strict=True
        ):
            items = reply if lease is None else lease.unwrap(reply)
            self.handle_reply(Attempt(part, deadline, items, until), indexes)
            self._keep_hits(zip(indexes, items or (), strict=False), lease, stamps)

    def _keep_hits(
        self,
        items: Iterable[IndexedItem],
        lease: CopyRequest | None,
        stamps: dict[int, NearStamp],
    ) -> None:
        """Keep copies of the values, or count the reads if there is no *lease*."""
        for index, item in items:
            key = self.keys[index]
            if item[0] == HIT and lease is not None:
                self.results[index] = lease.keep(key, item, stamps[index])
            elif item[0] == HIT:
                self.runtime.store.copies.scores.record_read(key[1], item[2])


@final
class Read(Lookup[Unanswered | None]):
    """The retry loop of a read."""

    def __init__(
        self,
        runtime: Runtime,
        keys: Keys,
        consume: Consumer | None = None,
        *,
        copy: bool,
    ) -> None:
        super().__init__(runtime, READ, keys, None, copy=copy)
        self._consume = consume
        self.count_bytes: Callable[[int], None] | None = None

    def read(
        self, indexes: list[int], outage_timeout: float | None, *, waits: bool = True
    ) -> Steps[list[ReadResult | Unanswered | None]]:
        """Run the call until each key has an answer, or the outage has lasted."""
        wait, keys = self.begin_wait(outage_timeout), self.keys
        missing = yield from self.try_once(self.run(indexes))
        while (
            missing and waits and (yield from wait.pause(keys[i][1] for i in missing))
        ):
            self.kind = READ
            missing = yield from self.try_once(
                self.start_over(missing, wait.find_end())
            )
        wait.record_success()
        for index in missing:
            self.results[index] = UNANSWERED
        self.runtime.upstreams.count_unserved(len(missing))
        if missing and waits:
            if not self.runtime.upstreams.has_cluster:
                self.cause = "this process has found no host of its cluster"
            report_unanswered(self.runtime, self.cause)
        if self._kept:
            return [a or b for a, b in zip(self._kept, self.results, strict=True)]
        return self.results

    def on_not_fetched(self, index: int) -> Steps[None]:
        """Give a key up: it may exist."""
        self.cause = "the host that is handing it over does not answer"
        self.abandoned.append(index)
        yield from ()

    def accept(
        self, part: PeerRequest, indexes: list[int], items: Sequence[ReplyItem]
    ) -> Iterable[IndexedItem]:
        """Record the hits and the misses."""
        pairs: Iterable[IndexedItem] = zip(indexes, items, strict=False)
        if self._consume is not None and part.kind == READ:
            pairs = self._consume(indexes, items)
        for index, item in pairs:
            if item[0] in {HIT, MISS}:
                if self.count_bytes is not None:
                    self.count_bytes(len(item[1]))
                self.results[index] = decode_hit(item)
            else:
                yield index, item

    def serve_locally(self, index: int) -> Steps[None]:
        """Read a key whose partition has moved to this host."""
        store, (key, hashed) = self.runtime.store, self.keys[index]
        stamp, now = store.stamp(hashed), monotonic()
        if now >= stamp.until:
            self.cause = "this host was paused, and has not caught up"
            self.abandoned.append(index)
        elif (entry := store.get(key, hashed, now)) is not None:
            value, version, expires = entry
            self.results[index] = ReadResult(value, expires, version, Tier.HOST, stamp)
        elif not store.lacks(key, hashed, now, is_fetched=key in self.fetched):
            if store.holds(hashed):
                self.cause = "a paused process is moving it, or it is damaged"
            self.retry([index])
        yield from ()
