"""A partition that is opened brings back no old entries, here or from a backup."""

from __future__ import annotations

import pytest

from meshcache.store.partitions import State
from meshcache.wire.replication import SNAPSHOT_DONE, StreamCursor
from tests.engine.partitions.test_transition_guards import (
    CLOCK,
    HASHED,
    KEY,
    OTHER_HOST,
    PARTITION,
    finish,
    make_manager,
    read,
)


@pytest.fixture
def manager():
    """That of a host that serves `KEY`."""
    manager = make_manager()
    finish(manager.open([PARTITION]))
    finish(manager.store.write(KEY, HASHED, b"old", 2000.0, *CLOCK))
    return manager


@pytest.mark.parametrize("is_dropped", [False, True])
def test_a_partition_that_a_sibling_releases_meanwhile_is_not_opened_again(
    manager, monkeypatch, is_dropped
):
    def release_meanwhile(_store, _partitions):
        monkeypatch.undo()
        yield from manager.release([PARTITION], OTHER_HOST, 0)
        if is_dropped:
            yield from manager.drop([PARTITION])

    monkeypatch.setattr(type(manager.store), "detach_loads", release_meanwhile)

    opened = finish(manager.open([PARTITION]))

    assert (None, []) == (read(manager), opened)


def test_a_backup_that_is_no_longer_listed_is_not_resumed_after_a_dormancy(manager):
    """A restart empties the list, which also told what the backup had missed."""
    ledger = manager.recovery.ledger
    manager.ownership.has_two_holders = True
    cursors = [StreamCursor(1, 0, 0, SNAPSHOT_DONE)] * len(manager.store.segments)
    backup = PARTITION, ledger.read_token(PARTITION), OTHER_HOST
    ledger.record_backups([PARTITION], [backup], cursors)

    def find_resumable():
        tokens = {PARTITION: ledger.read_token(PARTITION)}
        return ledger.find_backups(OTHER_HOST, tokens)[0]

    assert {PARTITION} == find_resumable()

    finish(manager.make_dormant(0))
    finish(manager.open([PARTITION]))

    assert State.HELD is manager.store.shared.get_state(PARTITION)
    assert set() == find_resumable()
