"""The retry-and-redirect loop of every read, write and load of a remote key.

An attempt groups the keys by owner, and sends all requests before it waits for any.
Each key then has a result, or is in one of these cases:

    left out of a full reply     sent again at once
    redirected                   sent to the new owner at once
    not served yet               sent again after a growing delay
    connection lost              sent again, unless that could apply a write twice
    a sibling answered first     sent to that one, with the same exception
    no reply in time             abandoned; the engine checks whether the node lives

Retries end after one `request_timeout`. Writes, and reads without a loader, then start
over for as long as `operations.outages` allows.

The first attempts use a request that the owner answers immediately. If the owner has to
wait, for a lock, a load or an entry that is still being handed over, the call switches
to the waiting form of the same request.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Container, Iterable, Mapping, Sequence
from typing import (
    ClassVar,
    Final,
    Generic,
    NamedTuple,
    TypeAlias,
    TypeVar,
    cast,
)

from meshcache.clock import NEVER, monotonic
from meshcache.config import Config
from meshcache.engine.cluster.peers import PATIENCE_SHARE
from meshcache.engine.cluster.upstreams import Upstream
from meshcache.engine.ops import (
    FetchArriving,
    Fetched,
    SelectUpstreams,
    Unresponsive,
)
from meshcache.hashing import PARTITION_SHIFT
from meshcache.model import State
from meshcache.operations.lookups import Keys, KeysByHost, group_keys
from meshcache.operations.outages import OutageWait, Turns
from meshcache.operations.steps import Replies, Steps
from meshcache.runtime.client import Call
from meshcache.runtime.runtime import Runtime
from meshcache.store.changes import may_arrive
from meshcache.transport.streams import PeerRequest
from meshcache.wire.requests import (
    AWAY,
    COPYING_FORM,
    HIT,
    MAX_STRINGS,
    WAITING_FORM,
    ReplyItem,
)

Result = TypeVar("Result")

IndexedItem: TypeAlias = tuple[int, ReplyItem]
"""A key's position in the batch, and the reply for it."""

HostKeys: TypeAlias = tuple[list[int], list[bytes]]
"""The positions of the keys that go to one host, and those keys."""

NO_OWNER: Final = "no host serves its partition yet"

MIN_RETRY_DELAY: Final = 0.0005
MAX_RETRY_DELAY: Final = 0.02

MIN_BYTES_PER_SECOND: Final = 4e6
"""A request gets more time for its transfer, at this rate."""

SLICE_KEYS: Final = 1000
"""A batch is done in slices of this many keys, each with its own deadlines."""

OWNER_SWITCH_TIME: Final = 0.02
"""Seconds that a partition normally needs to change owner. A call that is still being
redirected after that uses the waiting form."""

_PLAIN_FORM: Final = {copying: kind for kind, copying in COPYING_FORM.items()}


class Attempt(NamedTuple):
    """A request that was sent, its deadline, and its reply if there was one.

    A read stops waiting at `turns_at`, if that is earlier, and turns to the backup.
    """

    part: PeerRequest
    deadline: float
    items: Sequence[ReplyItem] | None
    turns_at: float = NEVER

    @property
    def upstream(self) -> Upstream:
        """The node that it was sent to."""
        return cast("Upstream", self.part.upstream)


FailedAttempts: TypeAlias = Sequence[tuple[Attempt, list[int]]]
"""The first attempts of a call, each with the positions of its keys."""


def find_patience(runtime: Runtime, upstream: Upstream) -> float:
    """Return the seconds for which a read waits for one of a key's two hosts."""
    timeout = runtime.config.request_timeout
    return min(max(PATIENCE_SHARE * timeout, upstream.patience), timeout)


def find_busy_deadline(runtime: Runtime) -> float:
    """Return the deadline of a request that is worth waiting for while its node lives.

    The engine ends the wait for a silent node sooner, after `request_timeout`.
    """
    config = runtime.config
    return monotonic() + max(config.request_timeout, config.outage_timeout)


def find_turn(runtime: Runtime, parts: Iterable[PeerRequest], started: float) -> float:
    """Return when a read that has sent *parts* stops waiting, or turns to backups."""
    if not runtime.ownership.replication_enabled:
        return started + runtime.config.request_timeout
    upstreams = (cast("Upstream", part.upstream) for part in parts)
    return started + max(find_patience(runtime, upstream) for upstream in upstreams)


def list_attempts(
    call: Call, replies: Replies, deadline: float, turns_at: float = NEVER
) -> FailedAttempts:
    """Return the attempts of a compiled call that its *replies* have not completed.

    It has kept their leases and copies, so each counts as a plain request.
    """
    attempts = []
    for part, items in zip(call.parts, replies, strict=True):
        if (kind := _PLAIN_FORM.get(part.kind)) is None:
            attempts.append(Attempt(part, deadline, items, turns_at))
        else:
            plain = PeerRequest(part.upstream, kind, part.strings[:-1])
            attempts.append(Attempt(plain, deadline, items and [*items][:-1], turns_at))
    return [*zip(attempts, call.list_positions(), strict=True)]


class RemoteCall(ABC, Generic[Result]):
    """One operation on a batch of keys. Subclasses encode requests and use replies.

    Attributes:
        kind: the kind of request that the next attempt sends.
        results: one for each key; *default* until it is served.
        abandoned: the positions of the keys that no host has served.
        cause: why the last of those was abandoned.
        fetched: the keys that this attempt has asked their previous owner for.
    """

    MIN_TIMEOUT_SHARE: ClassVar[float] = 0.25
    """The part of `request_timeout` that an attempt gets however late it starts."""

    def __init__(
        self, runtime: Runtime, kind: int, keys: Keys, default: Result
    ) -> None:
        self.runtime = runtime
        self.kind = kind
        self.keys = keys
        self.results = [default] * len(keys)
        self.abandoned: list[int] = []
        self.cause = NO_OWNER
        self.fetched: Container[bytes] = ()
        self.deadline = monotonic() + runtime.config.request_timeout
        self._end = NEVER
        self._failed_attempts: FailedAttempts = ()
        self._pending: list[int] = []
        self._redirected: set[tuple[int, int]] = set()
        self._must_pause = False
        self._is_retrying = False
        self._has_switched = False

    # --- for subclasses ----------------------------------------------------------

    @abstractmethod
    def exchange(
        self, requests: list[tuple[PeerRequest, list[int]]], deadline: float
    ) -> Steps[None]:
        """Send requests, each with its keys' positions, and call `handle_reply`."""

    @abstractmethod
    def accept(
        self, part: PeerRequest, indexes: list[int], items: Sequence[ReplyItem]
    ) -> Iterable[IndexedItem]:
        """Record the results in a reply; return the items that are not results."""

    @abstractmethod
    def serve_locally(self, index: int) -> Steps[None]:
        """Serve a key whose partition has moved to this host."""

    def encode(self, indexes: list[int], keys: list[bytes]) -> list[bytes]:
        """Return one string of the request for each key."""
        return keys

    def build_request(self, upstream: Upstream, strings: list[bytes]) -> PeerRequest:
        """Return the request for the encoded keys."""
        return PeerRequest(upstream, self.kind, strings)

    def group_by_host(self, indexes: list[int]) -> KeysByHost:
        """Group keys by the host to send them to."""
        return group_keys(self.keys, indexes, self.runtime.routes)

    def needs_stored_value(self, index: int) -> bool:
        """Return whether the result for a key depends on its current value."""
        return True

    def can_wait_for_owner(self, index: int) -> bool:
        """Return whether to retry a key that no host serves at the moment."""
        return not self.runtime.searching

    def on_unreachable(self, indexes: list[int], address: str | None) -> None:
        """Handle keys of a host without an upstream.

        *address* is an unresponsive node of that host, or None if the host has left.
        """
        runtime, hashed = self.runtime, self.keys[indexes[0]][1]
        has_route = runtime.routes[hashed >> PARTITION_SHIFT]
        self.cause = f"{address} does not answer" if address else NO_OWNER
        if address is not None or has_route or runtime.upstreams.is_orphaned(hashed):
            self.abandoned += indexes
        else:
            # A new worker on a running host has not met the other hosts yet.
            self.wait_for_owner(indexes)

    def on_no_reply(self, attempt: Attempt, indexes: list[int]) -> None:
        """Handle a request that may or may not have been executed."""
        if self.report_no_reply(attempt):
            self.retry(indexes)
        else:
            self.abandoned += indexes

    def report_no_reply(self, attempt: Attempt) -> bool:
        """Report a silent node; return whether the attempt ended early, for another."""
        upstream, is_early = attempt.upstream, monotonic() < attempt.deadline
        self.cause = f"{upstream.address} does not answer"
        if is_early and upstream.is_replaced:
            self._has_switched = True  # Every node of an overloaded host is slow.
            return True
        if upstream.gone:
            return is_early
        upstream.report_silence(monotonic(), is_late=True)
        return False

    def on_not_fetched(self, index: int) -> Steps[None]:
        """Handle a key of this host that its previous owner may still have."""
        return self.serve_locally(index)

    def on_must_wait(self, index: int) -> None:
        """Handle a key that its owner cannot serve immediately."""
        self.kind = WAITING_FORM.get(self.kind, self.kind)
        self.retry([index])

    def retry(self, indexes: Iterable[int]) -> None:
        """Send these keys again. Only the first retry is immediate."""
        self._pending += indexes
        self._must_pause |= self._is_retrying

    def wait_for_owner(self, indexes: Iterable[int]) -> None:
        """Send these keys again after a delay, if they can wait."""
        for index in indexes:
            if self.can_wait_for_owner(index):
                self._pending.append(index)
                self._must_pause = True
            else:
                self.abandoned.append(index)

    # --- the loop ----------------------------------------------------------------

    def resume(self, failed_attempts: FailedAttempts) -> list[int]:
        """Let `run` continue after some *failed_attempts*; return their keys."""
        self._failed_attempts = failed_attempts
        self.deadline = failed_attempts[0][0].deadline
        return [index for _, indexes in failed_attempts for index in indexes]

    def run(self, indexes: list[int]) -> Steps[None]:
        """Serve or abandon each key."""
        failed_attempts, self._failed_attempts = self._failed_attempts, ()
        for attempt in failed_attempts:
            self.handle_reply(*attempt)
        if not failed_attempts:
            yield from self.send(indexes)
        runtime, delay = self.runtime, MIN_RETRY_DELAY
        self._is_retrying = True
        self.deadline = min(monotonic() + runtime.config.request_timeout, self._end)
        turns: Turns | None = None
        while self._pending:
            indexes, self._pending = sorted(self._pending), []
            if runtime.closed or monotonic() >= self.deadline:
                self.abandoned += indexes
                break
            if self._must_pause and delay < MAX_RETRY_DELAY:
                yield delay
                delay *= 2
            elif self._must_pause:
                turns, hosts = turns or Turns(), frozenset(self.group_by_host(indexes))
                yield from turns.wait(hosts, MAX_RETRY_DELAY, self.deadline)
            self._must_pause = False
            if indexes := (yield from self._serve_local_keys(indexes)):
                yield from self.send(indexes)
        if turns is not None:
            turns.leave()

    def start_over(self, indexes: list[int], end: float) -> Steps[None]:
        """Run the call again for keys that it has abandoned.

        After the time *end*, it neither retries nor waits long for a connection.
        """
        self.abandoned, self._is_retrying, self._end = [], False, end
        self._redirected.clear()
        self.deadline = monotonic() + self.runtime.config.request_timeout
        return self.run(indexes)

    def begin_wait(self, timeout: float | None, since: float = NEVER) -> OutageWait:
        """Return the wait for this call. Call this before `run`.

        It counts from *since*, if that is before the first attempt.
        """
        started = min(since, self.deadline - self.runtime.config.request_timeout)
        return OutageWait(self.runtime, started, timeout)

    def send(self, indexes: list[int]) -> Steps[None]:
        """Make one attempt."""
        by_host = yield from self._route(indexes)
        requests = self._build_requests(by_host)
        if requests:
            yield from self.exchange(requests, self.compute_reply_deadline())

    def compute_reply_deadline(self) -> float:
        """Return until when the next attempt waits for its replies."""
        least = self.MIN_TIMEOUT_SHARE * self.runtime.config.request_timeout
        return max(self.deadline, monotonic() + least)

    def handle_reply(self, attempt: Attempt, indexes: list[int]) -> None:
        """Record the results of an attempt, and decide which keys to retry."""
        part, items = attempt.part, attempt.items
        if items is None:
            self.on_no_reply(attempt, indexes)
            return
        if not items:  # Nothing was executed.
            self.retry(indexes)
            return
        if len(items) < len(indexes):
            self._pending += indexes[len(items) :]
            if items[0][0] == HIT:  # Progress is not a retry, so it has its own time.
                renewed = monotonic() + self.runtime.config.request_timeout
                self.deadline = max(self.deadline, renewed)
        for index, (status, _, owner, _, _) in self.accept(part, indexes, items):
            if status == AWAY:
                self._follow_redirect(attempt, index, owner)
            else:
                self.on_must_wait(index)

    def _follow_redirect(self, attempt: Attempt, index: int, owner: int) -> None:
        runtime, host_id = self.runtime, attempt.upstream.peer.member.host_id
        # Hosts with outdated routes may name each other. The table ends such a circle.
        self._redirected.add((index, attempt.upstream.peer.member.store))
        if (index, owner) in self._redirected and host_id != self._find_assigned(index):
            owner = int.from_bytes(self._find_assigned(index)[:8])
        has_moved = runtime.follow_redirect(self.keys[index][1], host_id, owner)
        elapsed = monotonic() + runtime.config.request_timeout - self.deadline
        is_overdue = self._is_retrying and elapsed > OWNER_SWITCH_TIME
        if attempt.part.kind in WAITING_FORM and (
            is_overdue or not (owner or has_moved)
        ):
            self.on_must_wait(index)
        elif has_moved:
            self.retry([index])
        else:
            self.wait_for_owner([index])

    def _find_assigned(self, index: int) -> bytes:
        return self.runtime.table.host_ids[self.keys[index][1] >> PARTITION_SHIFT]

    # --- routing -----------------------------------------------------------------

    def _route(self, indexes: list[int]) -> Steps[list[tuple[Upstream, HostKeys]]]:
        """Find an upstream for each key, and set aside the keys that have none."""
        runtime, by_host = self.runtime, self.group_by_host(indexes)
        local, upstreams = runtime.me.host_id, runtime.upstreams.by_host
        silent = _find_silent(runtime, by_host) if runtime.has_slow_hosts else {}
        missing = tuple(
            host
            for host in by_host
            if host != local and ((known := upstreams.get(host)) is None or known.gone)
            if host not in silent
        )
        unresponsive: Mapping[bytes, str] = {}
        if missing:
            left = max(self._end - monotonic(), MAX_RETRY_DELAY)
            outcome = yield SelectUpstreams(missing, None if left == NEVER else left)
            if not isinstance(outcome, Unresponsive):  # This node is stopping or busy.
                outcome = Unresponsive(dict.fromkeys(missing, ""))
            unresponsive, by_host = outcome.addresses, self.group_by_host(indexes)
        routed = []
        for host, keys in by_host.items():
            upstream = upstreams.get(host)
            if host in silent:
                self.on_unreachable(keys[0], silent[host])
            elif upstream is not None and not upstream.gone:
                upstream.used = True
                routed.append((upstream, keys))
            elif host == local:
                self._route_locally(keys[0])
            elif host in missing:
                self.on_unreachable(keys[0], unresponsive.get(host))
            else:  # The route or the upstream has only just changed.
                self.retry(keys[0])
        return routed

    def _route_locally(self, indexes: list[int]) -> None:
        for index in indexes:
            runtime, hashed = self.runtime, self.keys[index][1]
            if runtime.store.accepts_writes(hashed):
                self.retry([index])
            else:
                runtime.router.correct_route(hashed >> PARTITION_SHIFT)
                self.wait_for_owner([index])

    def _serve_local_keys(self, indexes: list[int]) -> Steps[list[int]]:
        """Serve the keys that this host owns by now, and return the others."""
        store, keys, now = self.runtime.store, self.keys, monotonic()
        local, remote = list[int](), list[int]()
        for index in indexes:
            (local if store.accepts_writes(keys[index][1]) else remote).append(index)
        arriving = tuple(
            keys[index][0]
            for index in local
            if may_arrive(store, *keys[index], now) and self.needs_stored_value(index)
        )
        self.fetched = frozenset(arriving)
        outcome = (yield FetchArriving(arriving)) if arriving else Fetched(frozenset())
        for index in local:
            if not isinstance(outcome, Fetched):
                self.retry([index])
            elif keys[index][0] in outcome.failed:
                yield from self.on_not_fetched(index)
            else:
                yield from self.serve_locally(index)
        return remote

    def _build_requests(
        self, routed: list[tuple[Upstream, HostKeys]]
    ) -> list[tuple[PeerRequest, list[int]]]:
        config, requests = self.runtime.config, []
        for upstream, (indexes, keys) in routed:
            strings = self.encode(indexes, keys)
            for batch in split_batches(config, strings):
                part = self.build_request(upstream, strings[batch])
                part.may_switch = not self._has_switched
                requests.append((part, indexes[batch]))
        return requests


def _find_silent(runtime: Runtime, host_ids: Iterable[bytes]) -> dict[bytes, str]:
    """Return an address of each of these hosts that this host knows to be silent."""
    silent = {h for h in host_ids if runtime.is_silent(int.from_bytes(h[:8]))}
    members = (
        (m for m in runtime.members() if m.state <= State.SUSPECT) if silent else ()
    )
    return {m.host_id: m.data_address for m in members if m.host_id in silent}


def split_batches(config: Config, strings: list[bytes]) -> list[slice]:
    """Divide strings into batches within the limits, of at least one string each."""
    max_count = min(config.max_batch_keys, MAX_STRINGS - 2)
    max_bytes = config.max_batch_bytes
    if len(strings) <= max_count and sum(map(len, strings)) <= max_bytes:
        return [slice(None)]
    batches, first, remaining = [], 0, max_bytes
    for index, string in enumerate(strings):
        remaining -= len(string)
        if index > first and (remaining < 0 or index - first == max_count):
            batches.append(slice(first, index))
            first, remaining = index, max_bytes - len(string)
    return [*batches, slice(first, None)]
