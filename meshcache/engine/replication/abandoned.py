"""Drop the backups of a host that runs on without a node that keeps them up.

That is so once a deploy has turned backups off. They would miss its later deletes, and
bring old values back if it died. The hosts that have them notice, even if its last
such node was killed.

A mistake costs a new snapshot, which the owner sends as soon as it hears of the loss.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final, final

from meshcache.engine.cluster.calls import Loss
from meshcache.engine.cluster.cluster import Cluster
from meshcache.engine.cluster.router import MEETING_SECONDS
from meshcache.engine.context import Context
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.tasks import Task, Until
from meshcache.membership.stances import Stance, read_stance
from meshcache.model import Member, host_id_of
from meshcache.sets import members
from meshcache.store.access import LockUnavailable

RETRY_DELAY: Final = 0.25


@final
class AbandonedBackups:
    """Watches the hosts whose backups this one has. Confined to the I/O thread."""

    def __init__(
        self, context: Context, manager: PartitionManager, cluster: Cluster
    ) -> None:
        self._context = context
        self._manager = manager
        self._store = manager.store
        self._peers = cluster.peers
        self._calls = cluster.calls
        self._watched: set[int] = set()
        cluster.member_changed.connect(self._check_host)

    def _check_host(self, member: Member) -> None:
        is_left = member.state or read_stance(member) is Stance.NO_BACKUPS
        if is_left and member.store not in self._watched:
            row = self._store.backups.find_row(member.store)
            if row is not None and row.term:
                self._watched.add(member.store)
                self._context.run(self._watch(member.store))

    def _watch(self, store: int) -> Task[None]:
        yield 0.0  # The peers do not have the change yet.
        while self._list_abandoned(store):
            with suppress(LockUnavailable):
                yield from self._drop_if_running(store)
            yield RETRY_DELAY
        self._watched.discard(store)

    def _drop_if_running(self, store: int) -> Task[None]:
        """Ask for a sign of life, since a dead host's nodes go one after the other."""
        peer = self._peers.choose(host_id_of(store))
        if peer is None or isinstance(
            (yield from self._calls.ping(peer, avoided_too=True, may_be_slow=True)),
            Loss,
        ):
            return
        # A node that has just started may not have met the others there.
        yield Until(max(self._context.started_at + MEETING_SECONDS, self._context.now))
        abandoned = self._list_abandoned(store)
        yield from self._manager.drop_backups(abandoned, lambda: True)

    def _list_abandoned(self, store: int) -> list[int]:
        nodes = self._peers.list_on_host(host_id_of(store))
        if {read_stance(node.member) for node in nodes} != {Stance.NO_BACKUPS}:
            return []
        return members(self._manager.ownership.find_backups_of([store]))
