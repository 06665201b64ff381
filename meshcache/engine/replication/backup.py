"""An owner's record of the backups that one other host keeps for it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import final

from meshcache.clock import NEVER
from meshcache.engine.replication.flow import FlowControl
from meshcache.engine.replication.read_ahead import ReadAhead
from meshcache.store.partitions import pack, split_by_segment
from meshcache.wire.replication import SNAPSHOT_DONE, StreamCursor


@final
@dataclass(slots=True, eq=False)
class Backup:
    """The backups on one host.

    Attributes:
        segments: the number of segments in the owner's store.
        wanted: the tokens of the partitions that the host should keep.
        kept: those of them that it has agreed to keep.
        incomplete: those of them whose snapshot has not ended.
        cursors: the acknowledged position in each segment that has kept partitions.
        sent: the positions after the batch that is in flight.
        ahead: the log after those positions, if the host is slow.
        agreed: whether the host keeps exactly the wanted partitions.
        changed: whether the complete partitions differ from those in the ledger.
        max_bytes, max_value: the host's limits; 0 until it has reported them.
        busy: whether a request or a timer is pending.
        idle: whether the last check, too, found nothing to send.
        doubted_at: when the host may have restarted, which drops its backups.
        behind_since: when it was first found to be behind.
    """

    host_id: bytes
    segments: int
    flow: FlowControl
    wanted: dict[int, int] = field(default_factory=dict)
    kept: set[int] = field(default_factory=set)
    kept_bits: bytes = b""
    incomplete: set[int] = field(default_factory=set)
    incomplete_bits: bytes = b""
    cursors: dict[int, StreamCursor] = field(default_factory=dict)
    sent: dict[int, StreamCursor] = field(default_factory=dict)
    ahead: ReadAhead = field(default_factory=ReadAhead)
    agreed: bool = False
    changed: bool = False
    max_bytes: int = 0
    max_value: int = 0
    busy: bool = False
    idle: bool = False
    assigned_at: float = -NEVER
    replied_at: float = -NEVER
    doubted_at: float = -NEVER
    behind_since: float = NEVER

    @property
    def store(self) -> int:
        """The id of the host's store."""
        return int.from_bytes(self.host_id[:8])

    @property
    def confirmed(self) -> int:
        """The number of partitions that are known to be complete at the host."""
        is_current = self.agreed and self.replied_at != -NEVER
        return len(self.kept) - len(self.incomplete) if is_current else 0

    def set_wanted(self, wanted: dict[int, int]) -> None:
        """Change the assignment. A partition with a new token starts over."""
        if wanted != self.wanted:
            same = {p for p in self.kept if wanted.get(p) == self.wanted[p]}
            self.behind_since = self.behind_since if self.wanted else NEVER
            self.wanted = wanted
            self.set_kept(same)
            self.agreed = False

    def set_kept(self, kept: set[int], empty: Iterable[int] = ()) -> None:
        """Record what the host keeps; the *empty* partitions need a snapshot."""
        for segment in split_by_segment(self.kept - kept, self.segments):
            self.ahead.discard(segment)  # It must not reach a backup that starts over.
        self.kept, self.kept_bits = kept, pack(kept)
        self.agreed = len(kept) == len(self.wanted)
        self._set_incomplete(self.incomplete.union(empty) & kept)
        segments = split_by_segment(kept, self.segments)
        self.cursors = {n: self.cursors.get(n, StreamCursor()) for n in segments}
        for segment in split_by_segment(kept.intersection(empty), self.segments):
            self.cursors[segment] = self.cursors[segment]._replace(scan=0)

    def restart(self, segment: int) -> None:
        """Start a segment over, because its log was lost."""
        lost = split_by_segment(self.kept, self.segments).get(segment, ())
        self.set_kept(self.kept.difference(lost))

    def acknowledge(self, cursors: dict[int, StreamCursor]) -> None:
        """Record that the host has applied everything before *cursors*."""
        for segment in cursors.keys() & self.cursors.keys():
            if cursors[segment].scan == SNAPSHOT_DONE != self.cursors[segment].scan:
                done = split_by_segment(self.incomplete, self.segments).get(segment, ())
                self._set_incomplete(self.incomplete.difference(done))
            self.cursors[segment] = cursors[segment]

    def _set_incomplete(self, partitions: set[int]) -> None:
        self.incomplete, self.incomplete_bits = partitions, pack(partitions)
        self.changed = True
