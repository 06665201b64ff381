"""Ask the other hosts for partitions, one round at a time.

A host whose list of hosts differs refuses, and keeps serving. That is a *standoff*. It
alone is asked again until its answer changes, and then all are, because only one whole
round can show that no host has a partition.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple, final

from meshcache.engine.cluster.calls import Answer, Loss
from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.cluster.liveness import extend_if_busy
from meshcache.engine.cluster.peers import Peer
from meshcache.engine.cluster.queues import Queue
from meshcache.engine.context import Context
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.replication.backfills import Backfills
from meshcache.engine.replication.deferrals import Deferrals
from meshcache.engine.replication.merging import ReleasedPartitions
from meshcache.engine.replication.promotion import Promotions
from meshcache.engine.tasks import Future, Task
from meshcache.store.partitions import pack, unpack
from meshcache.wire.handover import ClaimMissing
from meshcache.wire.messages import ClaimPartitions
from meshcache.wire.recovery import PartitionsReleased

SILENCE_TIMEOUT: Final = 10.0
"""Seconds of unanswered claims, one after the other, until a host counts as empty."""


class Standoff(NamedTuple):
    """What a round of claims has left: the hosts asked, and what each has refused."""

    hosts: set[bytes]
    refusals: dict[bytes, set[int]]
    until: float

    def is_about(self, partitions: set[int], hosts: set[bytes]) -> bool:
        """Return whether exactly these *partitions* were refused among *hosts*."""
        refused = set[int]().union(*self.refusals.values())
        return bool(refused) and (refused, self.hosts) == (partitions, hosts)


class Answers(NamedTuple):
    """What each host has refused, and which of the releases were merged before."""

    refusals: dict[bytes, set[int]]
    merged: set[int]


@dataclass(slots=True)
class _Round:
    """One claim to each host, and their releases by store id."""

    unanswered: int
    lost: list[int]
    releases: dict[int, PartitionsReleased] = field(default_factory=dict)
    merged: set[int] = field(default_factory=set)
    end: Future[None] = field(default_factory=Future)

    def record(self, store: int, answer: Answer | Loss) -> None:
        if isinstance(answer, PartitionsReleased):
            self.releases[store] = answer
        self.unanswered -= 1
        if not self.unanswered:
            self.end.set(None)


@final
class Claims:
    """This node's claims, and the silences after them. Confined to the I/O thread.

    Attributes:
        unanswered: what each silent host may have released in a reply that was lost.
    """

    def __init__(
        self,
        context: Context,
        manager: PartitionManager,
        cluster: Cluster,
        *,
        promotions: Promotions,
        backfills: Backfills,
        deferrals: Deferrals,
    ) -> None:
        self._context = context
        self._manager = manager
        self._store = manager.store
        self._ownership = manager.ownership
        self._peers = cluster.peers
        self._calls = cluster.calls
        self._promotions = promotions
        self._backfills = backfills
        self._deferrals = deferrals
        self._silences: dict[bytes, tuple[float, float]] = {}
        self.unanswered: dict[bytes, set[int]] = {}

    def forget_departed(self) -> None:
        """Forget the silences of hosts that are no longer members."""
        for host_id in self._silences.keys() - self._peers.host_ids.keys():
            del self._silences[host_id]
        for host_id in self.unanswered.keys() - self._silences.keys():
            del self.unanswered[host_id]

    def is_silent(self, host_id: bytes) -> bool:
        """Return whether the last claim to a host went unanswered."""
        return host_id in self._silences

    def claim_from_all(
        self, asked: set[int], merging: set[bytes], standoff: Standoff | None
    ) -> Task[Answers]:
        """Claim partitions from every host, or only from those of a *standoff*.

        The *merging* hosts are asked for their side of all of this host's partitions.
        """
        unanswered, self.unanswered = self.unanswered, {}
        peers = self._peers.choose_on_other_holders(self._context.me.host_id)
        if standoff or not asked:
            chosen = {*merging, *unanswered, *(standoff.refusals if standoff else ())}
            peers = [peer for peer in peers if peer.member.host_id in chosen]
        assigned = (
            {*self._ownership.list_assigned()} if merging or unanswered else set()
        )
        review, ours = self._ownership.review(), asked
        if merging:
            busy = self._promotions.in_progress.union(review.stranded, review.unchecked)
            ours = assigned - busy
        together, claims = (
            _Round(len(peers), self._list_lost(asked) if peers else []),
            [],
        )
        for peer in peers:
            wanted = asked
            if peer.member.host_id in merging:
                wanted = ours - self._backfills.list_unfinished(peer)
            # 1. The peer releases partitions, and its reply is lost.
            # 2. They are reassigned, but only this host may claim them. So it does.
            wanted = wanted | unanswered.get(peer.member.host_id, set()) - assigned
            claims.append(self._claim(peer, wanted, together))
        pairs = zip(peers, (yield from self._context.run_all(claims)), strict=True)
        refusals = {p.member.host_id: r & asked for p, r in pairs if r & asked}
        return Answers(refusals, together.merged)

    def _claim(self, peer: Peer, wanted: set[int], together: _Round) -> Task[set[int]]:
        """Ask a host for partitions, and return those that it refuses."""
        host_id, store, sent_at = (
            peer.member.host_id,
            peer.member.store,
            self._context.now,
        )
        postponed = wanted & self._promotions.list_postponed(store)
        request = partial(self._build_claim, wanted - postponed, together.lost)
        answer = yield from self._calls.ask(
            peer, request, avoided_too=True, queue=Queue.PARTITIONS
        )
        if isinstance(answer, PartitionsReleased):
            accepting = self._context.start(self._accept(peer, answer, together))
            together.record(store, answer)
            return postponed | (yield from accepting.wait())
        if isinstance(answer, Loss):
            # It may be slow and still serve them. Membership removes a dead host.
            timeout = extend_if_busy(SILENCE_TIMEOUT, peer)
            if self._extend_silence(host_id, sent_at) >= timeout:
                wanted = set()
            elif wanted and self._ownership.replication_enabled:
                self.unanswered[host_id] = wanted - postponed
        else:  # The process is leaving, or was replaced.
            self._silences.pop(host_id, None)
        together.record(store, answer)
        return wanted

    def _build_claim(
        self, wanted: set[int], lost: list[int], rid: int, epoch: int
    ) -> ClaimPartitions | ClaimMissing:
        fields = rid, epoch, self._store.shared.host, pack(wanted)
        return ClaimMissing(*fields, pack(lost)) if lost else ClaimPartitions(*fields)

    def _accept(
        self, peer: Peer, answer: PartitionsReleased, together: _Round
    ) -> Task[set[int]]:
        """Take what a host has released, and return what counts as refused."""
        host_id = peer.member.host_id
        if self._deferrals.list_unfamiliar(answer):
            yield from together.end.wait()
            answer = self._deferrals.defer(host_id, answer, together.releases)
        self._silences.pop(host_id, None)
        release, refused = ReleasedPartitions.decode(answer), {*unpack(answer.refused)}
        repeated = self._backfills.confirm_repeated(peer, release)
        together.merged |= repeated
        return refused | (
            yield from self._backfills.accept(host_id, release, refused | repeated)
        )

    def _list_lost(self, partitions: Iterable[int]) -> list[int]:
        """Return the partitions that may have backups of which this host is unaware.

        A host that has restarted before it was declared dead is still their sender.
        Even if it has kept its entries, it merges with them: a new backup would start
        empty, and leave it with the only copy.
        """
        if not self._context.replicas:
            return []
        table, ledger = self._store.backups, self._manager.recovery.ledger
        return [
            p for p in partitions if not (table.has_backups(p) or ledger.is_orphaned(p))
        ]

    def _extend_silence(self, host_id: bytes, sent_at: float) -> float:
        """Record an unanswered claim; return for how long all have been."""
        now = self._context.now
        first, last = self._silences.get(host_id, (now, now))
        if sent_at > last + self._calls.queues.timers.claim_gap:
            first = now
        self._silences[host_id] = first, now
        return self._context.count_waited(first)
