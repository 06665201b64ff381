"""The rules for skipping a backup (`terms`) and for choosing one (`orphans`).

Each is a pure function of the evidence that those modules collect.
"""

from __future__ import annotations

from enum import Enum
from typing import NamedTuple

from meshcache.store.backups import BackupState
from meshcache.store.partitions import State
from meshcache.wire.replication import Writer


class SkipEvidence(NamedTuple):
    """What an owner knows once it has announced a term without a silent backup.

    Attributes:
        is_backup_at_fault: the term has failed, or no third host exists.
        has_heard_others: some third host has confirmed the term.
        needs_witness: the other hosts could have replaced this owner.
    """

    is_backup_at_fault: bool
    has_heard_others: bool
    needs_witness: bool


def may_skip_backup(evidence: SkipEvidence, writer: Writer) -> bool:
    """Return whether a write may return although its backup lacks it."""
    if evidence.is_backup_at_fault:
        return True
    if not evidence.has_heard_others and not evidence.needs_witness:
        return True  # The others share a zone or a machine, which has failed.
    if Writer.REMOTE in writer:
        return False  # The owner may be failing, and this writer would outlive it.
    if Writer.CONDITIONAL in writer and evidence.needs_witness:
        return evidence.has_heard_others and Writer.RETRIED in writer
    return True


class BackupRank(NamedTuple):
    """Orders the backups of one partition. The store id only breaks ties."""

    state: int
    term: int
    store: int


class Holding(NamedTuple):
    """What this host has of a partition, of which another has an orphaned backup.

    Attributes:
        rank: that of its own backup, if the same dead owner has sent it.
        is_later: whether it has received the partition since that owner served it.
        is_orphaned: whether its own backup has lost its owner.
        was_released: whether it has handed the partition to the dead owner.
        was_backup: whether it has released a backup, without having served it.
    """

    state: State
    rank: BackupRank | None
    is_later: bool
    is_orphaned: bool
    was_released: bool
    was_backup: bool = False


class Verdict(Enum):
    """What one host says about the orphaned backup of another."""

    USABLE = "this host has nothing that conflicts with it"
    OBSOLETE = "this host has something better"
    UNMERGED = "this host has older entries, which the dead owner may have deleted"


def judge_orphan(orphan: BackupRank, here: Holding) -> Verdict:
    """Return whether a dead owner's backup may take over, as far as this host knows."""
    if here.state is State.BACKUP:
        if here.rank is not None:
            is_better = here.rank > orphan
        else:
            is_better = here.is_later and here.is_orphaned
        return Verdict.OBSOLETE if is_better else Verdict.USABLE
    if here.state not in {State.HELD, State.LEAVING}:
        return Verdict.USABLE
    if here.was_backup and orphan.state > BackupState.COMPLETE:
        return Verdict.USABLE  # The dead owner's source has all that this backup had.
    if here.is_later:
        return Verdict.OBSOLETE
    has_writes = here.state is State.LEAVING and (here.was_released or here.was_backup)
    if has_writes and orphan.state == BackupState.FILLING:
        return Verdict.USABLE  # Every write of the dead owner has reached this host.
    return Verdict.UNMERGED
