"""An owner's record of the backups that one other host keeps for it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import Final, NamedTuple, final

from meshcache.clock import NEVER
from meshcache.engine.replication.follower import FlowControl
from meshcache.engine.replication.terms import Announcement
from meshcache.model import store_of
from meshcache.store.backups import BackupState, BackupTable, HostRow
from meshcache.store.partitions import pack, split_by_segment
from meshcache.store.stream import StreamBatch
from meshcache.wire.replication import SNAPSHOT_DONE, StreamCursor


class Description(NamedTuple):
    """What a `DescribeBackups` tells a host."""

    among: int = 0
    served: AbstractSet[int] = frozenset()
    complete: AbstractSet[int] = frozenset()


class Assignment(NamedTuple):
    """The backups that an `AssignBackups` empties, and those of its `BackupHost`."""

    empty: set[int]
    offered: set[int]
    listed: set[int]


@final
@dataclass(slots=True, eq=False)
class BackupHost:
    """The backups on one host.

    The shared `table` is the record of which are complete. `complete` and `inherited`
    only index it for set operations: a partition enters them after the table has it.

    Attributes:
        segments: the number of segments in the owner's store.
        wanted: the partitions that the host should keep.
        targets: those of them for which it is the final backup host.
        offered: those that it has from before, and can keep without starting over.
        kept: those that it has agreed to keep, and that follow the log.
        complete, inherited: the offered or kept ones with that `BackupState`.
        unsent: those of them whose snapshot has not been sent.
        incomplete: those of the unsent ones that are targets, and so get it now.
        invalid: those that were forgotten since the last assignment was sent.
        listed: the partitions for which writers are sent to the host.
        cursors: the acknowledged position in each segment that has kept partitions.
        sent: the positions after the batch that is in flight.
        ahead: the log after those positions, if the host is slow.
        assigned: the wanted partitions of the last assignment.
        agreed: whether the host keeps exactly the wanted partitions.
        has_others: whether it also keeps backups from before this host's restart.
        digest: that of the partitions that it has reported.
        changed: whether the complete partitions differ from those in the ledger.
        has_progressed: whether the ledger lacks the start or the end of a snapshot.
        announced: the last term that it has confirmed, and whether it was current.
        description: what it should be told.
        described, described_term: what it has confirmed, and in which term.
        is_checked: whether it has answered a batch since it last needed a check.
        checked_at: when it last had its turn at one.
        max_bytes, max_value: the host's limits; 0 until it has reported them.
        busy: whether a request or a timer is pending.
        is_push_due: whether its log must be read now, and not at the next check.
        unsent_changes: about how many changes in that log no writer has sent.
        doubted_at: when the host may have restarted, which drops its backups.
        behind_since: when it was first found to be behind.
    """

    host_id: bytes
    table: BackupTable
    row: HostRow
    segments: int
    flow: FlowControl
    wanted: set[int] = field(default_factory=set)
    targets: set[int] = field(default_factory=set)
    offered: set[int] = field(default_factory=set)
    kept: set[int] = field(default_factory=set)
    complete: set[int] = field(default_factory=set)
    inherited: set[int] = field(default_factory=set)
    kept_bits: bytes = b""
    unsent: set[int] = field(default_factory=set)
    incomplete: set[int] = field(default_factory=set)
    incomplete_bits: bytes = b""
    invalid: set[int] = field(default_factory=set)
    listed: set[int] = field(default_factory=set)
    cursors: dict[int, StreamCursor] = field(default_factory=dict)
    sent: dict[int, StreamCursor] = field(default_factory=dict)
    ahead: ReadAhead = field(default_factory=lambda: ReadAhead())  # noqa: PLW0108
    assigned: set[int] | None = None
    agreed: bool = False
    has_others: bool = False
    digest: int = 0
    changed: bool = False
    has_progressed: bool = False
    announced: Announcement = field(default_factory=Announcement)
    description: Description = field(default_factory=Description)
    described: Description | None = None
    described_term: int = 0
    is_checked: bool = False
    checked_at: float = -NEVER
    max_bytes: int = 0
    max_value: int = 0
    busy: bool = False
    is_push_due: bool = True
    unsent_changes: int = 0
    assigned_at: float = -NEVER
    replied_at: float = -NEVER
    doubted_at: float = -NEVER
    behind_since: float = NEVER

    @property
    def store(self) -> int:
        """The id of the host's store."""
        return store_of(self.host_id)

    @property
    def is_current(self) -> bool:
        """Whether the host has replied since it started, and has missed no write."""
        return self.replied_at != -NEVER and not self.row.lag

    @property
    def is_steady(self) -> bool:
        """Whether it has all its backups, and writers send it their changes."""
        return self.agreed and not self.incomplete and not self.row.lag

    def needs_description(self, term: int) -> bool:
        """Return whether it has yet to hear of something that it has gained."""
        new, told = self.description, self.described
        if told is None or self.described_term != term or new.among != told.among:
            return True
        if new is told:
            return False
        if not (new.served <= told.served and new.complete <= told.complete):
            return True
        self.described = new
        return False

    def count_finished(self) -> int:
        """Return how many targets have had their snapshot; 0 until it has agreed."""
        if self.description.among:  # A repeated snapshot does not count.
            return len(self.targets)
        return len(self.targets) - len(self.incomplete) if self.agreed else 0

    def set_state(self, partitions: Iterable[int], state: BackupState) -> set[int]:
        """List backups in the table; return those for which it had a free slot."""
        listed = {p for p in partitions if self.table.set_backup(p, self.row, state)}
        self._index(listed, state)
        return listed

    def _index(self, listed: set[int], state: BackupState) -> None:
        self.listed |= listed
        self.complete -= listed
        self.inherited -= listed
        if state is BackupState.COMPLETE:
            self.complete |= listed
        elif state is BackupState.INHERITED:
            self.inherited |= listed

    def offer(self, partitions: Iterable[int], state: BackupState) -> None:
        """Let the host keep backups that the table lists in this *state*."""
        self._index(listed := {*partitions}, state)
        if state is not BackupState.FILLING:
            self.offered |= listed
        self.agreed, self.changed = False, True

    def forget(self, partitions: set[int]) -> None:
        """Record that the host must start these backups again, if they are wanted."""
        self.invalid |= partitions
        if known := partitions & self.listed:
            self.set_state(known, BackupState.FILLING)
            self.offered -= known
            self._set_kept(self.kept - known)
            self.agreed = False

    def set_wanted(self, wanted: set[int], targets: set[int]) -> None:
        """Change the assignment."""
        self.forget((self.kept | self.offered) - wanted)
        if (wanted, targets) != (self.wanted, self.targets):
            self.behind_since = self.behind_since if self.wanted else NEVER
            self.wanted, self.targets, self.agreed = wanted, targets, False
            self.changed = True

    def accept(
        self,
        present: set[int],
        assignment: Assignment,
        read_head: Callable[[int], StreamCursor],
    ) -> None:
        """Record that the host has the backups *present* after an *assignment*."""
        # 1. The assignment is sent. 2. The host hands a partition over, and stays its
        # backup. 3. The reply arrives, and lacks that backup. So it does not count.
        renewed = (self.offered & self.invalid) - present
        gone = assignment.listed - present - renewed
        self.table.remove_backups(gone, self.row)
        self.listed -= gone
        self.forget((assignment.empty - renewed) & self.offered)
        valid = (present & self.wanted) - self.invalid
        started = assignment.offered & self.offered & valid
        started |= self.set_state(assignment.empty & valid, BackupState.FILLING)
        self.offered -= (assignment.offered - renewed) | gone
        self.listed |= started
        self.unsent |= started
        self.incomplete -= started
        self._set_kept(self.kept & present | started)
        for segment in split_by_segment(self.kept, self.segments):
            if segment not in self.cursors:
                # After the listing, so that each write is either sent or in the log.
                self.cursors[segment] = read_head(segment)._replace(scan=SNAPSHOT_DONE)
        self._start_snapshots()
        self.has_others = not present <= self.kept
        self.agreed = self.kept == self.wanted and self.listed <= self.kept

    def rewind(self, segment: int, head: StreamCursor) -> None:
        """Follow a segment's log from *head*, if that is earlier."""
        at = self.cursors[segment]
        if at.log_id == head.log_id:
            small, main = min(at.small, head.small), min(at.main, head.main)
            self.cursors[segment] = at._replace(small=small, main=main)

    def resume(self, finished: set[int], cursors: list[StreamCursor]) -> None:
        """Continue the backups that a sibling has sent, from its positions."""
        kept = finished & self.offered
        self.offered -= kept
        self.cursors = dict(enumerate(cursors))
        self._set_kept(kept)

    def lose_log(self, heads: dict[int, StreamCursor], *, has_removals: bool) -> None:
        """Send the snapshots of segments again, because their logs were overwritten.

        The backups start empty, unless writers have sent the host all removals. In that
        case they go on from *heads*: an assignment could outlast the log once more.
        """
        kept = split_by_segment(self.kept, self.segments)
        lost = {partition for segment in heads for partition in kept.get(segment, ())}
        if not has_removals:
            self.forget(lost)
            return
        for segment in heads.keys() & kept.keys():
            scan = SNAPSHOT_DONE if self.targets.isdisjoint(kept[segment]) else 0
            self.cursors[segment] = heads[segment]._replace(scan=scan)
        self.unsent |= lost
        self._set_incomplete((self.incomplete - lost) | (lost & self.targets))

    def acknowledge(self, cursors: dict[int, StreamCursor]) -> None:
        """Record that the host has applied everything before *cursors*."""
        for segment in cursors.keys() & self.cursors.keys():
            if cursors[segment].scan == SNAPSHOT_DONE != self.cursors[segment].scan:
                done = {
                    *split_by_segment(self.incomplete, self.segments).get(segment, ())
                }
                if self.set_state(done - self.complete, BackupState.COMPLETE):
                    self.changed = True
                self.unsent -= done
                self._set_incomplete(self.incomplete - done)
            self.cursors[segment] = cursors[segment]

    def _set_kept(self, kept: set[int]) -> None:
        for segment in split_by_segment(self.kept ^ kept, self.segments):
            self.ahead.discard(segment)  # It was read for other partitions.
        self.kept, self.kept_bits, self.changed = kept, pack(kept), True
        self.unsent &= kept
        self.complete &= kept | self.offered
        self.inherited &= kept | self.offered
        self._set_incomplete(self.incomplete & kept)
        segments = split_by_segment(kept, self.segments)
        self.cursors = {n: at for n, at in self.cursors.items() if n in segments}

    def _start_snapshots(self) -> None:
        due = self.unsent & self.targets
        for segment in split_by_segment(due - self.incomplete, self.segments):
            self.cursors[segment] = self.cursors[segment]._replace(scan=0)
        self._set_incomplete(due)

    def _set_incomplete(self, partitions: set[int]) -> None:
        self.incomplete, self.incomplete_bits = partitions, pack(partitions)
        self.has_progressed = True
        # After a lost log, a review of all backups could outlast the next one.
        self.changed |= not (self.description.among and partitions <= self.complete)


# --- Keep the log for a backup in memory while that host has not replied yet --------
#
# A ring can be overwritten within one slow round trip. The restart that follows is
# slower still, so without this a busy host would lose one segment's log after another.

MAX_CHUNKS: Final = 64
"""A chunk has up to two blocks, and a message has at most 512."""


class _Chunk(NamedTuple):
    """The changes between two positions."""

    start: StreamCursor
    end: StreamCursor
    batch: StreamBatch


@final
class ReadAhead:
    """Consecutive parts of each segment's log. Confined to the I/O thread."""

    def __init__(self) -> None:
        self._chunks: dict[int, deque[_Chunk]] = {}

    def has_room(self, max_bytes: int) -> bool:
        """Return whether another chunk may be added."""
        sizes = [c.batch.size for chunks in self._chunks.values() for c in chunks]
        return len(sizes) < MAX_CHUNKS and sum(sizes) < max_bytes

    def find_end(self, segment: int, cursor: StreamCursor) -> StreamCursor:
        """Return the position up to which the changes after *cursor* are here."""
        chunks = self._follow(segment, cursor)
        return chunks[-1].end if chunks else cursor

    def add(
        self, segment: int, start: StreamCursor, end: StreamCursor, batch: StreamBatch
    ) -> None:
        """Keep the changes between a result of `find_end` and *end*."""
        self._chunks.setdefault(segment, deque()).append(_Chunk(start, end, batch))

    def discard(self, segment: int) -> None:
        """Forget a segment's changes."""
        self._chunks.pop(segment, None)

    def take(
        self, batch: StreamBatch, segment: int, cursor: StreamCursor, oldest: float
    ) -> StreamCursor:
        """Move the changes after *cursor* to *batch*, and return the next cursor.

        Those that were read before the time *oldest* are not used, as their times to
        live are too long by now. If some do not fit, *batch* is full afterwards.
        """
        chunks = self._follow(segment, cursor)
        if chunks and chunks[0].batch.now < oldest:
            chunks.clear()
        while chunks and (not batch.size or chunks[0].batch.size <= batch.budget):
            _, end, part = chunks.popleft()
            batch.extend(part)
            cursor = cursor._replace(small=end.small, main=end.main)
        if chunks:
            batch.budget, batch.caught_up = 0, False
        return cursor

    def _follow(self, segment: int, cursor: StreamCursor) -> deque[_Chunk]:
        """Return the chunks that follow *cursor*, and drop any others."""
        chunks = self._chunks.get(segment, deque())
        if chunks and chunks[0].start.log_position != cursor.log_position:
            chunks.clear()
        return chunks
