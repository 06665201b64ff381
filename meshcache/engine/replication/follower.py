"""Pull the replication stream from another host.

The stream has one *lane* for each of the source's segments, and each lane has at most
one request in flight. `ACTIVE_LANES` of them fetch their snapshots at a time, so that
the source reads while this host applies. The others only keep up with the log.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, final

from meshcache.clock import NEVER
from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.cluster.liveness import extend_if_busy
from meshcache.engine.cluster.peers import Peer
from meshcache.engine.cluster.queues import Queue
from meshcache.engine.context import Context
from meshcache.engine.partitions.manager import Keeper, PartitionManager
from meshcache.engine.roles import HeldRole
from meshcache.engine.tasks import Task
from meshcache.store.backups import BackupState
from meshcache.store.displaced import count_evictions, record_displaced
from meshcache.store.partitions import State, encode_words, pack, split_by_segment
from meshcache.store.store import LockUnavailable, StoreSteps
from meshcache.store.stream import COLD_PASS, PASS_SHIFT, apply_blocks
from meshcache.wire.blocks import LOGGED
from meshcache.wire.messages import PartitionsTaken
from meshcache.wire.replication import (
    SNAPSHOT_DONE,
    ReadStream,
    StreamCursor,
    StreamData,
)

ACTIVE_LANES: Final = 2

POLL_INTERVAL: Final = 0.01
"""Seconds between log requests of waiting lanes, over all lanes of a stream."""

RETRY_DELAY: Final = 0.05

MAX_FAILURES: Final = 3
FAILURE_TIMEOUT: Final = 10.0
"""A lane is abandoned after this many failures in a row, over this many seconds."""


@final
@dataclass(slots=True, eq=False)
class Lane:
    """The stream of some partitions, which have the same state at this host.

    Attributes:
        release: the tokens of the partitions that the next request takes over.
        remaining: the source's estimate of the bytes to come; None before a reply.
        failures: the times of the failures since the last success.
        is_hot_only: whether the snapshot ends after the reserved and read entries.
    """

    partitions: list[int]
    state: State
    cursor: StreamCursor = field(default_factory=StreamCursor)
    bits: bytes = b""
    release: dict[int, int] = field(default_factory=dict)
    remaining: int | None = None
    is_hot_only: bool = False
    busy: bool = False
    caught_up: bool = True
    asked_at: float = 0.0
    retry_at: float = 0.0
    failures: list[float] = field(default_factory=list)

    @property
    def has_snapshot(self) -> bool:
        """Whether the snapshot has ended."""
        return self.cursor.scan == SNAPSHOT_DONE

    @property
    def priority(self) -> int:
        """Lower runs first: finished snapshots, then those with better entries left."""
        return -1 if self.has_snapshot else self.cursor.scan >> PASS_SHIFT

    def remove(self, partitions: Iterable[int]) -> None:
        """Stop streaming *partitions*."""
        self.partitions = sorted(set(self.partitions).difference(partitions))
        self.bits = b""


class Follower(ABC):
    """The lanes from one host. Confined to the I/O thread."""

    def __init__(
        self,
        context: Context,
        manager: PartitionManager,
        cluster: Cluster,
        host_id: bytes,
        *,
        role: HeldRole,
        bandwidth: Bandwidth,
    ) -> None:
        self._context = context
        self._store = manager.store
        self._recovery = manager.recovery
        self._peers = cluster.peers
        self._calls = cluster.calls
        self._manager = manager
        self._role, self._term = role, role.term
        self._bandwidth = bandwidth
        self.host_id: Final = host_id
        self.lanes: Final[list[Lane]] = []
        self._flow = FlowControl(context, bandwidth)
        self._peer: Peer | None = None
        self._is_polling = False
        self._reported_bytes = self._lane_bytes = 0

    @abstractmethod
    def apply(self, lane: Lane, data: StreamData) -> StoreSteps[None]:
        """Store a batch, and remove the partitions that are finished from *lane*."""

    @abstractmethod
    def on_lane_closed(self, lane: Lane) -> None:
        """Handle the end of a lane. The partitions that it still has have failed."""

    def is_mover(self) -> bool:
        """Return whether this node still moves partitions; a sibling may take over."""
        return self._role.is_held and self._role.term == self._term

    def find_keeper(
        self, state: BackupState = BackupState.COMPLETE
    ) -> StoreSteps[Keeper | None]:
        """Return the source, if it can keep what it releases as a backup."""
        peers, store = self._peers.list_on_host(self.host_id), self._store
        if not (self._context.replicas and peers):
            return None
        source = peers[0].member

        def add_row() -> None:
            store.backups.add_row(source.store, store.shared.list_hosts())

        if store.coherence.is_active and not store.backups.find_row(source.store):
            # It was already shutting down when this host started.
            yield from store.with_shared_lock(add_row)
        row = store.backups.find_row(source.store)
        return (row, state) if row else None

    def confirm_taken(self, partitions: Iterable[int]) -> None:
        """Let the source drop partitions, unless it is to keep them as backups."""
        confirm_taken(self._context, self._manager, self._peer, partitions)

    def advance(self) -> None:
        """Send the requests that are due."""
        context = self._context
        lanes = sorted(self.lanes, key=lambda lane: lane.priority)
        peers = self._peers.list_on_host(self.host_id)
        if self._peer not in peers:
            self._peer = self._peers.choose(self.host_id)
        is_draining = not any(peer.member.weight for peer in peers)
        allowed = self._flow.batch_bytes if is_draining else self._flow.snapshot_bytes
        for index, lane in enumerate(lanes):
            is_held = lane.release and self._manager.outbox.is_catching_up
            if lane.busy or is_held or context.now < lane.retry_at:
                continue
            if self._peer is None or not self.is_mover():
                self._close(lane)
            elif index < ACTIVE_LANES and (allowed or lane.has_snapshot):
                context.run(
                    self._read(self._peer, lane, allowed, is_limited=not is_draining)
                )
            elif self._is_log_due(lane):
                context.run(self._read(self._peer, lane, 0, is_limited=False))
        self._report_remaining()
        if self.lanes and not self._is_polling:
            self._is_polling = True
            context.timers.at(context.now + 2 * POLL_INTERVAL, self._poll)

    def _poll(self, _now: float) -> None:
        self._is_polling = False
        self.advance()

    def _is_log_due(self, lane: Lane) -> bool:
        if lane.state is State.ARRIVING or not lane.cursor.log_id:
            return False
        due = lane.asked_at + POLL_INTERVAL * len(self.lanes)
        return not lane.caught_up or self._context.now >= due

    def _report_remaining(self) -> None:
        """Publish the bytes to come. Unstarted lanes count like the others."""
        lanes = self.lanes
        total = sum(
            self._lane_bytes if lane.remaining is None else lane.remaining
            for lane in lanes
        )
        self._bandwidth.incoming_bytes += total - self._reported_bytes
        self._reported_bytes = total
        self._recovery.ledger.incoming_bytes = min(
            self._bandwidth.incoming_bytes, 2**63
        )

    def _read(
        self, peer: Peer, lane: Lane, size: int, *, is_limited: bool
    ) -> Task[None]:
        """Fetch and apply a lane's next batch, with *size* bytes of its snapshot."""
        lane.busy, lane.asked_at = True, self._context.now
        lane.bits = lane.bits or pack(lane.partitions)
        request = partial(self._build_request, lane, size)
        data = yield from self._calls.ask(
            peer, request, avoided_too=True, queue=Queue.PARTITIONS
        )
        if not isinstance(data, StreamData):
            self._flow.record_round_trip(lane.asked_at, 0)
            self._peer = self._peers.choose(self.host_id, avoid=peer)
            self._retry(lane)
            return
        received = sum(map(len, data.blocks))
        self._flow.record_round_trip(lane.asked_at, received, is_busy=peer.is_busy)
        self._flow.charge(received if is_limited else 0)
        yield from self._receive(lane, data)

    def _build_request(self, lane: Lane, size: int, rid: int, epoch: int) -> ReadStream:
        lane.asked_at = self._context.now
        return ReadStream(
            rid,
            epoch,
            self._store.shared.host,
            lane.bits,
            lane.cursor,
            follow=lane.state is not State.ARRIVING,
            max_bytes=self._flow.batch_bytes,
            snapshot_bytes=size,
            max_value=self._context.config.max_value_bytes,
            release=pack(lane.release) if lane.release else b"",
            tokens=encode_words(lane.release.values()),
        )

    def _receive(self, lane: Lane, data: StreamData) -> Task[None]:
        if not data.cursor.log_id or not self.is_mover():
            self._close(lane)
            return
        self._recovery.ledger.record_progress(self._context.now)
        if not lane.cursor.log_id:
            _, *others = split_by_segment(lane.partitions, data.segments).values()
            for partitions in others:
                lane.remove(partitions)
                self.lanes.append(Lane(partitions, lane.state))
            self._lane_bytes = data.remaining
        try:
            yield from self.apply(lane, data)
        except LockUnavailable:
            self._retry(lane)
            return
        lane.cursor, lane.caught_up = data.cursor, data.caught_up
        if lane.is_hot_only and lane.priority >= COLD_PASS:
            lane.cursor = lane.cursor._replace(scan=SNAPSHOT_DONE)
        lane.busy, lane.remaining, lane.failures = False, data.remaining, []
        if not lane.partitions:
            self._close(lane)
        self.advance()

    def _retry(self, lane: Lane) -> None:
        now, failures = self._context.now, lane.failures
        lane.busy, lane.retry_at = False, now + RETRY_DELAY
        failures.append(now)
        waited = self._context.count_waited(failures[0])
        timeout = extend_if_busy(FAILURE_TIMEOUT, self._peer)
        if len(failures) >= MAX_FAILURES and waited > timeout:
            self._close(lane)

    def _close(self, lane: Lane) -> None:
        lane.busy = True
        self.lanes.remove(lane)
        self.on_lane_closed(lane)


def confirm_taken(
    context: Context,
    manager: PartitionManager,
    source: Peer | None,
    partitions: Iterable[int],
) -> None:
    """Let a host drop partitions that it has handed over, unless they are inherited."""
    store = manager.store
    store.request_push()  # The backups must follow.
    if source is not None:
        row = store.backups.find_row(source.member.store)
        is_kept = store.backups.has_entries_at
        if taken := [p for p in partitions if row is None or not is_kept(p, row)]:
            context.send(source.member, PartitionsTaken(store.shared.host, pack(taken)))


# --- Flow control: the size of the next batch, and the optional bandwidth limit -----
#
# A batch is sent only when the one before it has been applied, so a stream runs at the
# speed of its slowest part.

MIN_BATCH_BYTES: Final = 16 << 10
FIRST_BATCH_BYTES: Final = 256 << 10
MAX_BATCH_BYTES: Final = 1 << 20

FAST_REPLY: Final = 0.2
SLOW_REPLY: Final = 0.5
"""Fractions of the request timeout below and above which the batch size changes."""

BURST_SECONDS: Final = 0.1


@final
@dataclass(slots=True)
class Bandwidth:
    """The limit and the backlog that all streams of a node share."""

    snapshots_resume_at: float = -NEVER
    incoming_bytes: int = 0


@final
class FlowControl:
    """The batch size for one host, adapted so that a slow link causes no timeouts."""

    def __init__(self, context: Context, bandwidth: Bandwidth) -> None:
        self._context = context
        self._bandwidth = bandwidth
        self._limit = min(MAX_BATCH_BYTES, context.config.max_batch_bytes)
        self.batch_bytes = min(FIRST_BATCH_BYTES, self._limit)

    def record_round_trip(
        self, sent_at: float, size: int, *, is_busy: bool = False
    ) -> None:
        """Adapt to a request that has ended, with or without a reply.

        If the other node *is_busy*, or this one, smaller batches would be no faster.
        """
        if is_busy or self._context.is_overloaded:
            return
        share = (self._context.now - sent_at) / self._context.config.request_timeout
        if share > SLOW_REPLY:
            self.batch_bytes = max(self.batch_bytes // 2, MIN_BATCH_BYTES)
        elif share < FAST_REPLY and 2 * size > self.batch_bytes:
            self.batch_bytes = min(2 * self.batch_bytes, self._limit)

    @property
    def snapshot_bytes(self) -> int:
        """The bytes of snapshot that the bandwidth limit allows now.

        The log is never held back, because a follower that loses it has to start over.
        """
        rate = self._context.config.replication_bandwidth
        if rate is None:
            return self.batch_bytes
        if self._context.now < self._bandwidth.snapshots_resume_at:
            return 0
        return min(int(rate * BURST_SECONDS), self.batch_bytes)

    def charge(self, size: int) -> None:
        """Count bytes against the limit, which all streams of the node share."""
        rate = self._context.config.replication_bandwidth
        if rate is not None:
            start = max(
                self._bandwidth.snapshots_resume_at, self._context.now - BURST_SECONDS
            )
            self._bandwidth.snapshots_resume_at = start + size / rate


# --- Apply received blocks to this host's store -------------------------------------


def store_blocks(
    context: Context,
    manager: PartitionManager,
    blocks: Sequence[bytes],
    state: State,
    may_continue: Callable[[], bool] = lambda: True,
    *,
    read_at: Sequence[int] = (),
) -> StoreSteps[int]:
    """Store the records of partitions in *state*, and return how many were stored.

    Raises:
        LockUnavailable: also for a malformed block, or if *may_continue* returned False
            after a pause. The batch must not be acknowledged.
        OutdatedBatch: see `apply_blocks`.
    """
    steps = apply_blocks(manager.store, blocks, state, context.clock, read_at)
    evictions = count_evictions(manager.store)
    try:
        while may_continue():
            yield next(steps)
    except StopIteration as end:
        stored: int = end.value[0]
        context.counters.entries_skipped += end.value[1]
        context.counters.replication_bytes_received += sum(map(len, blocks))
        if blocks and blocks[-1] and not blocks[-1][0] & LOGGED:  # Part of a snapshot.
            record_displaced(manager.store, evictions, context.now)
        return stored
    except ValueError as error:
        raise LockUnavailable from error
    raise LockUnavailable
