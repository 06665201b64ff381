"""Send clears and tag invalidations to every host while the caller waits.

Callers come here when direct requests cannot do it (`operations/remote/broadcasts.py`).
There are two rounds. During the first, a host that has applied the invalidation may
still read a stale value from one that has not, and cache it. The second round removes
those copies. It carries the greatest version of any host, so that it also covers
entries on their way from a host whose clock is ahead. If the first round missed a host,
the second asks the others to deliver the record too.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final, final

from meshcache.engine.cluster.calls import Answer, Loss
from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.context import Context
from meshcache.engine.invalidation.receiver import apply_record
from meshcache.engine.ops import Broadcast, Ticket, WriteResults
from meshcache.engine.partitions.transitions import PartitionManager
from meshcache.engine.partitions.turnover import list_leavers
from meshcache.engine.tasks import Gather
from meshcache.results import Unreached
from meshcache.store.changes import DONE
from meshcache.store.store import StoreSteps
from meshcache.wire.messages import Data
from meshcache.wire.recovery import (
    ApplyInvalidations,
    Delivery,
    InvalidationsApplied,
)

__all__ = ["BroadcastCall"]

RETRY_DELAY: Final = 0.02


@final
class BroadcastCall:
    """One broadcast in progress. Confined to the I/O thread."""

    def __init__(
        self,
        context: Context,
        manager: PartitionManager,
        cluster: Cluster,
        ticket: Ticket,
        op: Broadcast,
    ) -> None:
        self._context = context
        self._manager = manager
        self._store = manager.store
        self._ownership = manager.ownership
        self._peers = cluster.peers
        self._calls = cluster.calls
        self._upstreams = cluster.upstreams
        self._ticket = ticket
        self._patient = op.patient
        self._until = op.until
        self._records = op.records
        self._delivery = Delivery.LIVE
        self._version = manager.store.new_version(context.wall_ns)
        self._deadline = 0.0
        self._missed: dict[bytes, Unreached] = {}

    def start(self) -> None:
        """Run both rounds, and complete the ticket with the hosts that were missed."""
        if self._ownership.has_cluster:
            self._upstreams.connect_all()  # The next call can then do without this one.
            self._run_round(self._start_second_round)
        else:
            unknown = Unreached("the cluster (no seed has answered)", unknown=False)
            self._context.complete(self._ticket, WriteResults((unknown,)))

    def _start_second_round(self) -> None:
        if self._list_failures():
            self._delivery = Delivery.RELAY
        else:
            self._records = tuple(record._replace(id=0) for record in self._records)
        self._context.run(self._apply_again(), lambda _: self._run_round(self._finish))

    def _apply_again(self) -> StoreSteps[None]:
        for record in self._records:
            yield from apply_record(self._context, self._manager, record, self._version)

    def _finish(self) -> None:
        self._context.complete(
            self._ticket, WriteResults((*self._list_failures(), DONE))
        )

    def _list_failures(self) -> list[Unreached]:
        return [why for host_id, why in self._missed.items() if self._is_owner(host_id)]

    def _is_owner(self, host_id: bytes) -> bool:
        """Return whether a host must confirm. One that has gone gets a backlog."""
        if any(peer.member.weight for peer in self._peers.list_on_host(host_id)):
            return True
        if host_id in list_leavers(self._manager.outbox, self._peers.host_ids):
            return True  # It serves the partitions that it has yet to hand over.
        return int.from_bytes(host_id[:8]) in self._ownership.hosts()

    def _run_round(self, done: Callable[[], None]) -> None:
        context = self._context
        host_ids = self._upstreams.list_other_hosts() - self._missed.keys()
        if not host_ids:
            done()
            return
        gather = Gather[None](len(host_ids), None, lambda _: done())
        self._deadline = context.now + context.config.request_timeout
        for index, host_id in enumerate(sorted(host_ids)):
            self._send(host_id, partial(gather.put, index, None), unsure=False)

    def _send(self, host_id: bytes, done: Callable[[], None], *, unsure: bool) -> None:
        """Send to one node of a host, and retry with any of them until the deadline."""
        context = self._context
        peer = self._peers.choose(host_id)

        def answered(answer: Answer | Loss) -> None:
            if isinstance(answer, InvalidationsApplied):
                self._version = max(self._version, answer.version)
                done()
            else:
                lost(answer if isinstance(answer, Loss) else Loss.AVOIDED)

        def lost(why: Loss) -> None:
            unknown, peers = (
                unsure or why is not Loss.AVOIDED,
                self._peers.list_on_host(host_id),
            )
            waits = self._patient or not peers or not all(p.avoided for p in peers)
            end = max(
                self._deadline if waits else 0.0,
                0.0 if self._upstreams.is_cut_off(host_id) else self._until,
            )
            if context.now + RETRY_DELAY < end and self._is_owner(host_id):
                retry = partial(self._send, host_id, done, unsure=unknown)
                context.timers.at(context.now + RETRY_DELAY, lambda _now: retry())
                return
            address = "" if peer is None else peer.member.data_address
            self._missed[host_id] = Unreached(address, unknown)
            done()

        if peer is None:
            lost(Loss.AVOIDED)
        else:
            left = max(self._deadline, self._until) - context.now
            timeout = min(left, context.config.request_timeout)
            self._calls.request(peer, self._make_message, answered, timeout=timeout)

    def _make_message(self, rid: int, epoch: int) -> Data:
        terms = self._store.shared.host, self._delivery, self._version
        return ApplyInvalidations(rid, epoch, *terms, self._records)
