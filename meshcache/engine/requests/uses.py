"""Count the reads of near entries and copies at their key's owner.

The owner's store does not see those reads, so it would evict the most-read entries
first. Each process notes the hashes of such keys, a near entry once a second, and its
engine passes the latest of them on with every heartbeat.

A report wakes its receiver, which has no use for it while it has plenty of room. Keys
are spread evenly, so a host whose own store is less than half full reports rarely.
"""

from __future__ import annotations

from collections import deque
from typing import Final, final

from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.context import Context
from meshcache.engine.dispatch import Dispatch
from meshcache.hashing import PARTITION_SHIFT
from meshcache.store.store import Store
from meshcache.wire.messages import MAX_REPORTED_READS, KeysRead

RARE_REPORT_INTERVAL: Final = 10.0


@final
class UseReports:
    """Sends and receives the reports. Confined to the I/O thread.

    Attributes:
        noted: the hashes of keys that were read. Any thread may append to it.
    """

    def __init__(
        self, context: Context, store: Store, cluster: Cluster, dispatch: Dispatch
    ) -> None:
        self._context = context
        self._store = store
        self._cluster = cluster
        self.noted: Final = deque[int](maxlen=MAX_REPORTED_READS)
        self._reported_at = context.now
        dispatch.on_message(KeysRead, lambda _, read: store.count_reads(read.hashes))
        context.heartbeat.append(self._report)

    def _report(self) -> None:
        routes, noted = self._cluster.router.routes.host_ids, self.noted
        me, now = self._context.me.host_id, self._context.now
        is_due = now >= self._reported_at + RARE_REPORT_INTERVAL
        if not noted or not (is_due or self._store.is_half_full()):
            return
        self._reported_at = now
        by_host: dict[bytes, list[int]] = {}
        for hashed in {noted.popleft() for _ in range(len(noted))}:
            host_id = (
                me if self._store.holds(hashed) else routes[hashed >> PARTITION_SHIFT]
            )
            by_host.setdefault(host_id, []).append(hashed)
        self._store.count_reads(by_host.pop(me, ()))
        for host_id, hashes in by_host.items():
            if peer := self._cluster.peers.find_usable(host_id):
                self._context.send(peer.member, KeysRead(tuple(hashes)))
