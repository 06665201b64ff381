"""An owner's record of the backups that one other host keeps for it.

Each partition's backup on that host is in one of these states:

    state       its sets                    entered by
    unlisted    none                        `accept`, once the host has dropped it
    forgotten   listed                      `forget`: it must start empty
    offered     listed, offered             `offer`: the host has it from before
    following   listed, kept, unsent        `accept`, if it is not a target
    filling     those three, incomplete     `accept` or `lose_log`, if it is a target
    finished    listed, kept                `acknowledge` of its snapshot, or `resume`

Only the methods of these classes assign their fields. `BackupHost.list_violations`
states how the fields relate, and the simulator checks that.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from typing import Final, NamedTuple, final
from zlib import crc32

from meshcache.clock import NEVER
from meshcache.engine.replication.follower import FlowControl
from meshcache.engine.replication.terms import Announcement
from meshcache.model import store_of
from meshcache.store.backups import BackupState, BackupTable, HostRow, Lag
from meshcache.store.partitions import pack, split_by_segment, unpack
from meshcache.store.stream import StreamBatch
from meshcache.wire.replication import SNAPSHOT_DONE, BackupApplied, StreamCursor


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
@dataclass(slots=True)
class Replies:
    """What a host's replies to batches have shown.

    Attributes:
        has_replied: whether it has answered a batch that was sent after `doubted_at`.
        doubted_at: when it may have restarted, which drops its backups.
        is_checked: whether it has answered a batch since it last needed a check.
        checked_at: when it last had its turn at a check.
        max_bytes, max_value: its limits; 0 until it has reported them.
    """

    has_replied: bool = False
    doubted_at: float = -NEVER
    is_checked: bool = False
    checked_at: float = -NEVER
    max_bytes: int = 0
    max_value: int = 0

    @property
    def is_check_due(self) -> bool:
        """Whether the host must answer a batch, even an empty one."""
        return not (self.has_replied and self.is_checked)

    def doubt(self, now: float) -> None:
        """Disregard the replies to all batches that were sent until *now*."""
        self.has_replied, self.doubted_at = False, now

    def require_check(self) -> None:
        """Ask for a check outside the host's turn."""
        self.is_checked = False

    def begin_turn(self, now: float) -> None:
        """Ask for the host's regular check."""
        self.is_checked, self.checked_at = False, now

    def record(self, reply: BackupApplied, sent_at: float) -> None:
        """Record the reply to a batch."""
        self.has_replied = sent_at >= self.doubted_at
        self.is_checked = True
        self.max_bytes, self.max_value = reply.max_bytes, reply.max_value


@final
@dataclass(slots=True)
class Backlog:
    """The changes in the log that a host may lack.

    Attributes:
        is_push_due: whether the log has had to be read since it was last looked at.
        unsent_changes: about how many changes in it no writer has sent.
        behind_since: when the host was first found to be behind.
    """

    is_push_due: bool = True
    unsent_changes: int = 0
    behind_since: float = NEVER

    @property
    def is_behind(self) -> bool:
        """Whether the host lacks something that no writer will send."""
        return self.behind_since != NEVER

    def add_changes(self, count: int, now: float) -> None:
        """Record changes that cannot wait for the host's next check."""
        self.require_push()
        self.unsent_changes += count
        self.mark_behind(now)

    def clear_changes(self) -> None:
        """Record that the log has been read to its end."""
        self.unsent_changes = 0

    def require_push(self) -> None:
        """Have the log read again, even if a batch in flight has reached its end."""
        self.is_push_due = True

    def begin_push(self) -> None:
        """Record that the log is being looked at."""
        self.is_push_due = False

    def finish_push(self, now: float) -> None:
        """Record that the host has everything from before `begin_push`."""
        self.behind_since = now if self.is_push_due else NEVER

    def mark_behind(self, now: float) -> None:
        """Start measuring the host's lag, unless it is behind already."""
        self.behind_since = min(self.behind_since, now)

    def mark_caught_up(self) -> None:
        """Stop measuring the host's lag."""
        self.behind_since = NEVER


@final
@dataclass(slots=True)
class Notices:
    """What a host must be told about its backups, and what it has confirmed.

    Attributes:
        announced: the last term that it has confirmed, and whether it was current.
        description: what it should be told.
        described, described_term: what it has confirmed, and in which term.
    """

    announced: Announcement = field(default_factory=Announcement)
    description: Description = field(default_factory=Description)
    described: Description | None = None
    described_term: int = 0

    def confirm_announcement(self, announcement: Announcement) -> None:
        """Record the reply to an `AnnounceTerm`."""
        self.announced = announcement

    def confirm_description(self, description: Description, term: int) -> None:
        """Record the reply to a `DescribeBackups`."""
        self.described, self.described_term = description, term

    def require_announcement(self) -> None:
        """Have the term announced again."""
        self.announced = Announcement()

    def require_description(self) -> None:
        """Have the backups described again."""
        self.described = None

    def set_description(self, description: Description) -> None:
        """Change the description. An equal one stays, so identities can be compared."""
        if description != self.description:
            self.description = description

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
        listed: the partitions for which writers are sent to the host.
        offered: those that it has from before, and can keep without starting over.
        kept: those that it has agreed to keep, and that follow the log.
        complete, inherited: the offered or kept ones with that `BackupState`.
        unsent: the kept ones whose snapshot has not been sent.
        incomplete: those of the unsent ones that are targets, and so get it now.
        assigned, assigned_at: the wanted partitions and time of the last assignment.
        invalid: the partitions that were forgotten since then.
        agreed: whether the host keeps exactly the wanted partitions.
        has_others: whether it also keeps backups from before this host's restart.
        digest: that of the partitions that it has reported.
        busy: whether a request or a timer is pending.
        cursors: the acknowledged position in each segment that has kept partitions.
        sent: the positions after the batch that is in flight.
        ahead: the log after those positions, if the host is slow.
        changed: whether the sender must review all backups because of these.
        has_progressed: whether the ledger lacks the start or the end of a snapshot.
    """

    host_id: bytes
    table: BackupTable
    row: HostRow
    segments: int
    flow: FlowControl
    replies: Replies = field(default_factory=Replies)
    backlog: Backlog = field(default_factory=Backlog)
    notices: Notices = field(default_factory=Notices)
    # The partitions.
    wanted: set[int] = field(default_factory=set)
    targets: set[int] = field(default_factory=set)
    listed: set[int] = field(default_factory=set)
    offered: set[int] = field(default_factory=set)
    kept: set[int] = field(default_factory=set)
    kept_bits: bytes = b""
    complete: set[int] = field(default_factory=set)
    inherited: set[int] = field(default_factory=set)
    unsent: set[int] = field(default_factory=set)
    incomplete: set[int] = field(default_factory=set)
    incomplete_bits: bytes = b""
    # The assignment.
    assigned: set[int] | None = None
    assigned_at: float = -NEVER
    invalid: set[int] = field(default_factory=set)
    agreed: bool = False
    has_others: bool = False
    digest: int = 0
    # The stream.
    busy: bool = False
    cursors: dict[int, StreamCursor] = field(default_factory=dict)
    sent: dict[int, StreamCursor] = field(default_factory=dict)
    ahead: ReadAhead = field(default_factory=lambda: ReadAhead())  # noqa: PLW0108
    # What the sender has yet to record.
    changed: bool = False
    has_progressed: bool = False

    def list_violations(self) -> list[str]:
        """Return the broken invariants. All hold between an engine's inputs."""
        kept, wanted, cursors = self.kept, self.wanted, self.cursors
        usable = kept | self.offered if self.offered else kept
        filling = split_by_segment(self.incomplete, self.segments)
        invariants = {
            "targets are wanted": self.targets is wanted or self.targets <= wanted,
            "kept and offered backups are wanted": usable <= wanted,
            "writers are sent to kept and offered backups": usable <= self.listed,
            "no backup is both kept and offered": kept.isdisjoint(self.offered),
            "complete backups are kept or offered": self.complete <= usable,
            "inherited backups are kept or offered": self.inherited <= usable,
            "no complete backup is inherited": self.complete.isdisjoint(self.inherited),
            "only kept backups await a snapshot": self.unsent <= kept,
            "only unsent backups get a snapshot": self.incomplete <= self.unsent,
            "an agreed host keeps all that is wanted or listed": (
                not self.agreed or len(kept) == len(wanted) == len(self.listed)
            ),
            "an agreed host gets the snapshots of exactly its targets": (
                not self.agreed or self.incomplete == self.unsent & self.targets
            ),
            "exactly the segments with kept backups have a cursor": (
                cursors.keys() == split_by_segment(kept, self.segments).keys()
            ),
            "a segment with incomplete backups is being scanned": all(
                at.scan != SNAPSHOT_DONE for n, at in cursors.items() if n in filling
            ),
            "a batch is in flight only during an exchange": self.busy or not self.sent,
            "the bitmaps match their sets": (
                self.kept_bits == pack(kept)
                and self.incomplete_bits == pack(self.incomplete)
            ),
        }
        return [name for name, holds in invariants.items() if not holds]

    @property
    def store_id(self) -> int:
        """The id of the host's store."""
        return store_of(self.host_id)

    @property
    def is_current(self) -> bool:
        """Whether the host has replied since it started, and has missed no write."""
        return self.replies.has_replied and not self.row.lag

    @property
    def is_steady(self) -> bool:
        """Whether it has all its backups, and writers send it their changes."""
        return self.agreed and not self.incomplete and not self.row.lag

    def count_finished(self) -> int:
        """Return how many targets have had their snapshot; 0 until it has agreed."""
        if self.notices.description.among:  # A repeated snapshot does not count.
            return len(self.targets)
        return len(self.targets) - len(self.incomplete) if self.agreed else 0

    # --- the sender's work ---------------------------------------------------------

    def mark_busy(self) -> None:
        """Start an exchange with the host. There is one at a time."""
        self.busy = True

    def mark_idle(self) -> None:
        """End an exchange, and the pause after it."""
        self.busy = False

    def require_review(self) -> None:
        """Have the sender choose and count the backups of all hosts again."""
        self.changed = True

    def finish_review(self, description: Description) -> None:
        """Record that the sender has counted these backups."""
        self.changed = False
        self.notices.set_description(description)

    def mark_recorded(self) -> None:
        """Record that the ledger knows which snapshots have been sent."""
        self.has_progressed = False

    def suspect_restart(self, now: float) -> None:
        """Rely on nothing that the host has confirmed, because it has a new node."""
        self.replies.doubt(now)
        self.notices.require_announcement()
        self.notices.require_description()

    def begin_repair(self) -> None:
        """Send writers to a skipped host again, while the log brings what it lacks."""
        self.row.lag = Lag.REPAIRING

    @property
    def may_finish_repair(self) -> bool:
        """Whether it lacks only the log, and has dropped the backups that get none."""
        return self.row.lag == Lag.REPAIRING and self.agreed

    def finish_repair(self) -> None:
        """Record that the host has the writes that it had missed."""
        self.row.lag = Lag.NONE
        self.require_review()

    # --- the assignment ------------------------------------------------------------

    def require_assignment(self) -> None:
        """Record that the host may keep other backups than the wanted ones."""
        self.agreed = False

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
        self.require_assignment()
        self.require_review()

    def forget(self, partitions: set[int]) -> None:
        """Record that the host must start these backups again, if they are wanted."""
        self.invalid |= partitions
        if known := partitions & self.listed:
            self.set_state(known, BackupState.FILLING)
            self.offered -= known
            self._set_kept(self.kept - known)
            self.require_assignment()

    def set_wanted(self, wanted: set[int], targets: set[int]) -> None:
        """Change the assignment."""
        self.forget((self.kept | self.offered) - wanted)
        if (wanted, targets) != (self.wanted, self.targets):
            if not self.wanted:
                self.backlog.mark_caught_up()
            self.wanted, self.targets = wanted, targets
            self.require_assignment()
            self.require_review()

    def begin_assignment(self, now: float) -> Assignment:
        """Record that the wanted partitions are being sent to the host."""
        self.assigned, self.assigned_at = self.wanted, now
        self.invalid = set()
        empty = self.wanted - self.kept - self.offered
        return Assignment(empty, self.offered.copy(), self.listed.copy())

    def accept(
        self,
        reported: bytes,
        assignment: Assignment,
        expected: set[int],
        read_head: Callable[[int], StreamCursor],
    ) -> None:
        """Record the bitmap of backups that the host has after an *assignment*.

        It may also keep those of the *expected* partitions, which have yet to arrive.
        """
        present = {*unpack(reported)}
        self._keep_present(present, assignment)
        for segment in split_by_segment(self.kept, self.segments):
            if segment not in self.cursors:
                # After the listing, so that each write is either sent or in the log.
                self.cursors[segment] = read_head(segment)._replace(scan=SNAPSHOT_DONE)
        self._start_snapshots()
        others = present - self.kept
        self.digest, self.has_others = crc32(reported), bool(others)
        self.agreed = (
            self.kept == self.wanted and self.listed <= self.kept and others <= expected
        )
        if assignment.empty or assignment.offered or not self.agreed:
            self.notices.require_description()
            self.replies.require_check()  # Its next reply has its limits.

    def _keep_present(self, present: set[int], assignment: Assignment) -> None:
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

    # --- the stream ----------------------------------------------------------------

    def begin_batch(self, cursors: dict[int, StreamCursor]) -> None:
        """Record that the changes before *cursors* are in flight."""
        self.sent = cursors

    def end_batch(self) -> None:
        """Record that the batch in flight has been answered or lost."""
        self.sent = {}

    def record_reply(self, reply: BackupApplied, sent_at: float) -> None:
        """Record what the reply to a batch says about the host and its backups."""
        was_reliable = self.is_current and self.agreed
        self.replies.record(reply, sent_at)
        if reply.digest != self.digest:
            self.require_assignment()
        if was_reliable != (self.is_current and self.agreed):
            self.require_review()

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
                    self.require_review()
                self.unsent -= done
                self._set_incomplete(self.incomplete - done)
            self.cursors[segment] = cursors[segment]

    def _set_kept(self, kept: set[int]) -> None:
        for segment in split_by_segment(self.kept ^ kept, self.segments):
            self.ahead.discard(segment)  # It was read for other partitions.
        self.kept, self.kept_bits = kept, pack(kept)
        self.require_review()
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
        if not (self.notices.description.among and partitions <= self.complete):
            self.require_review()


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
