"""Decide when an owner pushes its log to a complete backup, and which changes it sends.

Writers send most changes to the backup themselves. The owner only *checks* those, at
intervals: it sends their keys and versions, and then the values that the backup lacks.

So does the caller of a loader, if the owner is stable and the value is small.

Any other change is *unsent*, such as a write that does not wait. Whoever stores one
counts it in `Shared.unsent`, and the owner pushes at once. A writer that learns only
afterwards that it cannot send its change asks the owner for a push.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import ceil
from typing import Final, final

from meshcache.engine import ops
from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.context import HEARTBEAT_INTERVAL, Context
from meshcache.engine.dispatch import Dispatch
from meshcache.model import Member, State, host_id_of
from meshcache.store.layout import MAX_UNSENT
from meshcache.store.store import Store
from meshcache.wire.replication import RequestPush

MIN_CHECK_INTERVAL: Final = 10.0
MAX_CHECK_INTERVAL: Final = 20.0
"""Below the default `link_idle`, so that a check needs no new connection."""

CHECK_BYTES_PER_RECORD: Final = 100
ROUND_TRIP_BYTES: Final = 32 << 10
"""The bytes that are as cheap to send as it is to check a record, and to ask twice."""

REQUEST_DELAY: Final = 0.02
"""Seconds in which a process's requests to one owner become one."""


def choose_checks(checked_at: Mapping[bytes, float], now: float) -> list[bytes]:
    """Return the backup hosts whose turn it is at this heartbeat; mostly one."""
    count = ceil(len(checked_at) * HEARTBEAT_INTERVAL / MAX_CHECK_INTERVAL)
    chosen: list[bytes] = []
    for host_id in sorted(checked_at, key=checked_at.__getitem__)[:count]:
        interval = MAX_CHECK_INTERVAL if chosen else MIN_CHECK_INTERVAL
        if checked_at[host_id] < now - interval + HEARTBEAT_INTERVAL / 2:
            chosen.append(host_id)
    return chosen


def is_worth_checking(size: int, records: int, unsent: int) -> bool:
    """Return whether to check a batch first, of whose *records* some are *unsent*."""
    if unsent >= min(records, MAX_UNSENT):
        return False
    saved_bytes = (size / records - CHECK_BYTES_PER_RECORD) * (records - unsent)
    return saved_bytes > (ROUND_TRIP_BYTES if unsent else 0)


@final
class PushRequests:
    """Starts the pushes for writers that have failed. Confined to the I/O thread."""

    def __init__(
        self, context: Context, store: Store, cluster: Cluster, dispatch: Dispatch
    ) -> None:
        self._context = context
        self._store = store
        self._peers = cluster.peers
        self._owners: set[int] = set()
        dispatch.on_operation(ops.RequestPush, self._ask_later)
        dispatch.on_message(RequestPush, lambda _route, _message: store.request_push())
        cluster.member_gone.connect(self._push_after_death)

    def _push_after_death(self, member: Member) -> None:
        if member.state is State.DEAD:  # It may have been in the middle of a write.
            self._store.request_push()

    def _ask_later(self, _ticket: ops.Ticket, op: ops.RequestPush) -> None:
        if not self._owners:
            self._context.timers.at(self._context.now + REQUEST_DELAY, self._ask)
        self._owners.add(op.owner)

    def _ask(self, _now: float) -> None:
        owners, self._owners = self._owners, set()
        for peer in map(self._peers.choose, map(host_id_of, sorted(owners))):
            if peer is not None:
                self._context.send(peer.member, RequestPush(self._store.shared.host))
