"""Tell callers which hosts have the backups of their keys."""

from __future__ import annotations

from typing import final

from meshcache.engine.cluster.peers import Peers
from meshcache.engine.cluster.router import Router
from meshcache.engine.context import Context
from meshcache.engine.ops import BackupHosts, Backups, FindBackups, GuessBackups, Ticket
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.partitions.ownership import list_leavers, list_newcomers
from meshcache.hashing import partition_of
from meshcache.model import store_of


@final
class BackupFinder:
    """Answers from this node's own tables. Confined to the I/O thread."""

    def __init__(
        self, context: Context, manager: PartitionManager, peers: Peers, router: Router
    ) -> None:
        self._context = context
        self._ownership = manager.ownership
        self._outbox = manager.outbox
        self._peers = peers
        self._router = router

    def find_backups(self, ticket: Ticket, op: FindBackups) -> None:
        """Name each key's owner in the table, and that owner's backup host.

        The owner may have replaced a dead host without knowing it yet.
        """
        partitions = [*map(partition_of, op.hashes)]
        owners = [self._router.table.host_ids[partition] for partition in partitions]
        placements = {
            owner: self._ownership.place_backups(owner)
            for owner in dict.fromkeys(owners)
        }
        backup_hosts = [
            placements[self._router.table.host_ids[p]][p] for p in partitions
        ]
        self._context.complete(ticket, Backups((owners, backup_hosts)))

    def guess_backups(self, ticket: Ticket, op: GuessBackups) -> None:
        """Name each key's backup host, also without the hosts that have just changed.

        An owner that has died before it could follow has left its backups there.
        """
        ownership, partitions = self._ownership, [*map(partition_of, op.hashes)]
        new = list_newcomers(self._outbox, self._context.me.store, self._context.now)
        leavers = list_leavers(self._outbox, self._peers.list_holders())
        pairs = zip(
            ownership.find_backups(partitions),
            ownership.find_backups(partitions, new),
            strict=True,
        )
        stores = [
            [store_of(host) for host in dict.fromkeys([*pair, *leavers]) if host]
            for pair in pairs
        ]
        self._context.complete(ticket, BackupHosts(stores))
