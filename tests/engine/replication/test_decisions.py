"""The rules for skipping a backup, and for choosing one after a death."""

from __future__ import annotations

import pytest

from meshcache.engine.replication.decisions import (
    BackupRank,
    Holding,
    SkipEvidence,
    Verdict,
    judge_orphan,
    may_skip_backup,
)
from meshcache.store.backups import BackupState
from meshcache.store.partitions import State
from meshcache.wire.replication import Writer

CUT_OFF = SkipEvidence(False, has_heard_others=False, needs_witness=True)
HEARD = CUT_OFF._replace(has_heard_others=True)
COMPLETE = BackupRank(BackupState.COMPLETE, term=5, store=1)
SOURCE = COMPLETE._replace(state=COMPLETE.state + 1)  # It was released to the owner.
FILLING = BackupRank(BackupState.FILLING, term=9, store=2)


@pytest.mark.parametrize(
    ("evidence", "writer", "may_skip"),
    [
        (HEARD._replace(is_backup_at_fault=True), Writer.REMOTE, True),
        (CUT_OFF._replace(needs_witness=False), Writer.REMOTE, True),
        (HEARD, Writer.REMOTE | Writer.RETRIED, False),
        (HEARD, Writer.CONDITIONAL, False),
        (HEARD, Writer.CONDITIONAL | Writer.RETRIED, True),
        (CUT_OFF, Writer.CONDITIONAL | Writer.RETRIED, False),
        (CUT_OFF, Writer.LOCAL, True),
    ],
)
def test_an_owner_in_doubt_lets_only_its_own_writers_skip(evidence, writer, may_skip):
    assert may_skip == may_skip_backup(evidence, writer)


@pytest.mark.parametrize(
    ("orphan", "state", "facts", "verdict"),
    [
        (FILLING, State.BACKUP, {"rank": COMPLETE}, "OBSOLETE"),
        (COMPLETE, State.BACKUP, {"rank": FILLING}, "USABLE"),
        (COMPLETE, State.BACKUP, {"rank": COMPLETE._replace(term=6)}, "OBSOLETE"),
        (COMPLETE, State.BACKUP, {"is_later": True}, "USABLE"),
        (COMPLETE, State.BACKUP, {"is_later": True, "is_orphaned": True}, "OBSOLETE"),
        (COMPLETE, State.AWAY, {"is_later": True}, "USABLE"),
        (COMPLETE, State.HELD, {"is_later": True}, "OBSOLETE"),
        (COMPLETE, State.HELD, {}, "UNMERGED"),
        (COMPLETE, State.LEAVING, {"was_released": True}, "UNMERGED"),
        (FILLING, State.LEAVING, {"was_released": True}, "USABLE"),
        (FILLING, State.LEAVING, {"was_backup": True}, "USABLE"),
        (SOURCE, State.LEAVING, {"is_later": True}, "OBSOLETE"),
        (SOURCE, State.LEAVING, {"is_later": True, "was_backup": True}, "USABLE"),
    ],
)
def test_only_the_best_backup_of_a_dead_owner_is_kept(orphan, state, facts, verdict):
    here = Holding(state, None, False, False, False)._replace(**facts)

    assert Verdict[verdict] is judge_orphan(orphan, here)
