"""A host that receives both sides of a partition, in every order of their steps."""

from __future__ import annotations

from itertools import combinations
from unittest.mock import Mock

import pytest

from meshcache import Config
from meshcache.engine.counters import EngineCounters
from meshcache.engine.replication.backfill import Backfill
from meshcache.engine.replication.merging import Merge, ReleasedPartitions
from meshcache.model import host_id_of
from meshcache.store.recovery.lineage import WriteHistory
from meshcache.wire.blocks import LOGGED, BlockRecord
from tests.engine.partitions.test_transition_guards import (
    CLOCK,
    KEY,
    PARTITION,
    finish,
    make_manager,
    read,
)

pytestmark = pytest.mark.slow

OLD = 10**15
NEW, RELEASED = OLD + 1, OLD + 2


def send(manager, backfills, rejected, store, version):
    """Yield after the release, the entry and the end of one sender's handover."""
    context = Mock(now=CLOCK.now, clock=CLOCK, wall_offset_ns=0, replicas=0)
    context.config, context.counters = Config(), EngineCounters()
    backfill = Backfill(
        *(context, manager, Mock(), host_id_of(store)),
        backfills=backfills,
        on_finished=None,
        on_rejected=rejected.update,
        role=Mock(),
        bandwidth=None,
    )
    backfills.append(backfill)
    histories = {PARTITION: WriteHistory(RELEASED)}  # It may have written any key.
    yield finish(backfill.receive(ReleasedPartitions(histories, (), RELEASED)))

    record = BlockRecord(KEY, b"%d" % version, version, 60.0, LOGGED)
    yield finish(backfill.store([record.encode()] if version else []))

    finish(backfill.merge.finish([PARTITION]))
    backfills.remove(backfill)
    for other in backfills:
        other.merge.inherit(backfill.merge)
    unfinished = [PARTITION] if backfills else []
    yield finish(manager.finish_arrival(histories, unfinished=unfinished))


def merge_in_every_order(*versions):
    """Yield the version that is left, and whether the backups were to remove it."""
    for turns in combinations(range(6), 3):
        manager, backfills, rejected = make_manager(), [], {}
        first, second = (
            send(manager, backfills, rejected, *each) for each in enumerate(versions, 8)
        )
        for turn in range(6):
            next(first if turn in turns else second)
        yield int(read(manager) or 0), KEY in rejected


def test_a_key_that_both_senders_have_is_kept():
    assert {(OLD, False)} == {*merge_in_every_order(OLD, OLD)}


def test_a_key_that_one_sender_has_deleted_does_not_return():
    assert {0} == {left for left, _ in merge_in_every_order(OLD, 0)}


def test_a_new_host_keeps_the_newer_of_two_values(monkeypatch):
    monkeypatch.setattr(Merge, "_has_joined_others", lambda *_: True)

    assert {(NEW, False)} == {*merge_in_every_order(OLD, NEW)}
