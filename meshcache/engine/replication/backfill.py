"""Fill partitions that this host already serves, from the host that released them.

The old holder takes no more writes, so its snapshot is all that is needed. Entries are
merged by version. A key that a request needs before it has arrived is fetched at once.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, cast, final

from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.context import Context
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.replication.follower import (
    RETRY_DELAY,
    Bandwidth,
    Follower,
    Lane,
    store_blocks,
)
from meshcache.engine.replication.merging import Merge, ReleasedPartitions
from meshcache.engine.roles import HeldRole
from meshcache.engine.tasks import Task
from meshcache.hashing import key_hash
from meshcache.store.backups import BackupState
from meshcache.store.layout import SEGMENTS
from meshcache.store.partitions import State, split_by_segment
from meshcache.store.record import MAX_KEY_BYTES
from meshcache.store.segment import Code
from meshcache.store.store import LockUnavailable, StoreSteps
from meshcache.wire.blocks import LOGGED, OVERSIZED, BlockRecord, decode_block
from meshcache.wire.fields import expiry_of
from meshcache.wire.handover import Carried, CarriedEntry, FetchLeft
from meshcache.wire.replication import SNAPSHOT_DONE, StreamCursor, StreamData

RECORDS_PER_TURN: Final = 512
TURN_PAUSE: Final = 0.0001


@final
class Backfill(Follower):
    """The partitions that are arriving from one host. Confined to the I/O thread.

    *backfills* is a live view of all that are in progress. *on_finished* is run when
    nothing more will arrive. *on_rejected* gets the versions of the entries that were
    not merged, which the source must not keep as a backup.
    """

    def __init__(  # noqa: PLR0913
        self,
        context: Context,
        manager: PartitionManager,
        cluster: Cluster,
        host_id: bytes,
        *,
        backfills: Iterable[Backfill],
        on_finished: Callable[[], Task[None]],
        on_rejected: Callable[[dict[bytes, int]], object],
        role: HeldRole,
        bandwidth: Bandwidth,
    ) -> None:
        super().__init__(
            context, manager, cluster, host_id, role=role, bandwidth=bandwidth
        )
        self.merge: Final = Merge(context, manager, host_id, self._list_other_merges)
        self._backfills = backfills
        self._on_finished = on_finished
        self._on_rejected = on_rejected
        self._is_contested = False
        self.failed: Final[set[int]] = set()

    def _list_other_merges(self) -> list[Merge]:
        return [other.merge for other in self._backfills if other is not self]

    def receive(self, release: ReleasedPartitions) -> StoreSteps[list[int]]:
        """Start serving the released partitions, and return those that are new here.

        This stops as soon as a sibling is the mover. It would discard the entries that
        the sibling has fetched, and neither node would fetch them again.
        """
        steps = self._begin_merge(release)
        while self.is_mover():
            try:
                pause = next(steps)
            except StopIteration as end:
                return cast("list[int]", end.value)
            yield pause
        raise LockUnavailable

    def _begin_merge(self, release: ReleasedPartitions) -> StoreSteps[list[int]]:
        if self._manager.outbox.is_catching_up:
            raise LockUnavailable  # The claim has crossed a backlog, and is repeated.
        released = release.histories.keys()
        orphans = yield from self._manager.prepare_orphans_for_merge(released)
        self._is_contested |= any(map(self._store.shared.is_served, released))
        self._is_contested |= bool(self._manager.list_dormant(released))
        for other in self._backfills:
            if not released.isdisjoint(other.merge.partitions):
                self._is_contested = other._is_contested = True  # noqa: SLF001
        keeper = yield from self.find_keeper(
            BackupState.INHERITED if self._is_contested else BackupState.COMPLETE
        )
        return (yield from self.merge.receive(release, orphans, keeper))

    def add(self, partitions: Iterable[int]) -> None:
        """Fetch the entries of more partitions."""
        for group in split_by_segment(partitions, SEGMENTS).values():
            self.lanes.append(Lane(group, State.ARRIVING))
        self.advance()

    def apply(self, lane: Lane, data: StreamData) -> StoreSteps[None]:
        """Store a batch, and finish the lane after its last one."""
        yield from self.store(data.blocks)
        if data.cursor.scan == SNAPSHOT_DONE:
            lane.partitions = []

    def on_lane_closed(self, lane: Lane) -> None:
        """Finish after the last lane. Whatever has arrived is kept."""
        self.failed.update(lane.partitions)
        if not self.lanes:
            self._context.run(self._on_finished())

    def confirm_backed_up(self, partitions: Collection[int]) -> Task[None]:
        """Let the source drop partitions, once their backups have the merged entries.

        If that takes long, the source offers them again, and is answered then.
        """
        context, stream = self._context, self._manager.stream
        heads = [*map(stream.read_head, range(len(self._store.segments)))]
        is_needed = self._is_contested and self._manager.ownership.replication_enabled
        until = context.now + context.config.request_timeout
        self._store.request_push()
        while is_needed and not self._is_backed_up(heads):
            if context.now >= until:
                return
            yield RETRY_DELAY
        self.confirm_taken(partitions)

    def _is_backed_up(self, heads: list[StreamCursor]) -> bool:
        pairs = zip(self._recovery.ledger.read_cursors(), heads, strict=False)
        return all(
            at.log_id != head.log_id
            or (at.small >= head.small and at.main >= head.main)
            for at, head in pairs
        )

    def store(self, blocks: Sequence[bytes]) -> StoreSteps[None]:
        """Merge blocks: whole, unless a split requires checking each entry."""
        is_plain = self._is_plain
        if is_plain():
            stored = yield from store_blocks(
                self._context, self._manager, blocks, State.ARRIVING, is_plain
            )
            self._context.counters.entries_arrived += stored
            return
        try:
            yield from self._store_checked(b"".join(blocks))
        except ValueError as error:
            raise LockUnavailable from error

    def fetch(self, keys: tuple[bytes, ...]) -> Task[tuple[bytes, ...]]:
        """Fetch *keys* ahead of the stream, and return them if that fails."""
        if keys and (peer := self._peers.choose(self.host_id)):
            request = partial(FetchLeft, keys=keys)
            reply = yield from self._calls.ask(peer, request, avoided_too=True)
            if isinstance(reply, Carried) and self in self._backfills:
                with suppress(LockUnavailable):
                    yield from self._store_entries(reply.entries)
                    return ()
        return keys

    def _store_entries(self, entries: Iterable[CarriedEntry]) -> StoreSteps[None]:
        records = (
            BlockRecord(key, value, version, expiry_of(ttl_ms, 0.0), LOGGED)
            for key, value, ttl_ms, version in entries
            if len(key) <= MAX_KEY_BYTES
        )
        return self.store([b"".join(record.encode() for record in records)])

    def _is_plain(self) -> bool:
        """Return whether the store's own checks are all that `Merge.accepts` does."""
        return self.is_mover() and not (self._is_contested or self.merge.find_backlog())

    def _store_checked(self, block: bytes) -> StoreSteps[None]:
        context, rejected = self._context, dict[bytes, int]()
        received_at, held = context.now, dict[bytes, int]()
        for index, record in enumerate(decode_block(block), 1):
            if not self.is_mover():
                raise LockUnavailable
            is_wanted = self._store.accepts_writes(key_hash(record.key))
            if record.flags & OVERSIZED:
                context.counters.entries_skipped += 1
            elif is_wanted and not (
                yield from self._merge_record(record, received_at, held)
            ):
                rejected[record.key] = record.version
            if not index % RECORDS_PER_TURN:
                yield TURN_PAUSE
        context.counters.replication_bytes_received += len(block)
        self._on_rejected(rejected)
        self._manager.on_purged(held)

    def _merge_record(
        self, record: BlockRecord, received_at: float, held: dict[bytes, int]
    ) -> StoreSteps[bool]:
        """Merge an entry, or add it to those *held* back; False if it is rejected."""
        context, (key, value, version, ttl, _, _) = self._context, record
        self.merge.record_entry(hashed := key_hash(key), version)
        stored = self._store.get(key, hashed, context.now)
        if stored is not None and stored.version >= version:
            return True
        expires, own = received_at + ttl, self.merge.withheld.pop(key, None)
        if own is not None and own[2] > version:
            _, value, version, expires = own
        if not self.merge.accepts(key, value, version):
            return False
        entry = key, value, version, expires
        if (yield from self.merge.hold_back(entry)):
            held[key] = version
            return True
        code = yield from self._store.merge(entry, *context.clock)
        context.counters.entries_arrived += code >= Code.VERSION
        context.counters.entries_skipped += code == Code.TOO_LARGE
        return code >= Code.VERSION
