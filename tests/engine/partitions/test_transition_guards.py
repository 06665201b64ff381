"""Rules of handovers and merges that only a rare order of events needs."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from meshcache.clock import version_at
from meshcache.codec.envelope import Envelope
from meshcache.engine.partitions.manager import PartitionManager
from meshcache.engine.partitions.ownership import list_newcomers
from meshcache.engine.replication.merging import (
    Merge,
    ReleasedPartitions,
    can_merge,
    encode_release,
)
from meshcache.hashing import PARTITIONS, key_hash, partition_of
from meshcache.host.recovery import map_recovery
from meshcache.host.stores import open_private_store
from meshcache.model import host_id_of
from meshcache.placement.placement import Placement
from meshcache.store.backups import BackupState, Rejoin
from meshcache.store.changes import Clock
from meshcache.store.partitions import State, pack
from meshcache.store.recovery import purge
from meshcache.store.recovery.cursors import Cursor
from meshcache.store.recovery.lineage import NO_WRITES, WriteHistory
from meshcache.store.recovery.log import Progress
from meshcache.store.recovery.state import RecoveryState
from meshcache.wire.messages import Change
from meshcache.wire.recovery import HistoryGap, make_pattern_record
from meshcache.wire.replication import SNAPSHOT_DONE, StreamCursor

OTHER_HOST, KEY, CLOCK = 7, b"c\0key", Clock(1000.0, 10**18)
HASHED = key_hash(KEY)
PARTITION = partition_of(HASHED)


def finish(steps):
    while True:
        try:
            next(steps)
        except StopIteration as end:
            return end.value


def make_manager():
    """Return that of an empty host, which knows another host."""
    store = open_private_store(2_000_000).store
    recovery = RecoveryState(store, map_recovery(store, None), 0.0)
    manager = PartitionManager(store, Placement(), recovery)
    finish(manager.update_hosts({store.shared.host: 1, OTHER_HOST: 1}, ()))
    store.track_hosts({store.shared.host, OTHER_HOST}, 0.0)
    return manager


@pytest.fixture
def manager():
    """That of a host that serves `KEY`."""
    manager = make_manager()
    finish(manager.open([PARTITION]))
    finish(manager.store.write(KEY, HASHED, b"old", 2000.0, *CLOCK))
    return manager


@pytest.fixture
def merge(manager):
    context = SimpleNamespace(now=CLOCK.now, clock=CLOCK, wall_offset_ns=0)
    return Merge(context, manager, host_id_of(OTHER_HOST))


def read(manager):
    entry = manager.store.get(KEY, HASHED, CLOCK.now)
    return entry and entry.value


def release_rewritten(manager):
    """Return the other host's side of the partition, where any key may have changed."""
    version = manager.store.new_version(CLOCK.wall_ns)
    return ReleasedPartitions({PARTITION: WriteHistory(version)}, (), version)


def find_assigned(manager, store):
    owners = manager.ownership.host_ids()
    others = (p for p in range(PARTITIONS) if p != PARTITION)
    return next(p for p in others if owners[p] == host_id_of(store))


def test_a_dormant_partition_wakes_without_what_another_host_has_written(
    manager, merge
):
    assert [PARTITION] == finish(manager.make_dormant(0))

    finish(merge.receive(release_rewritten(manager)))

    assert State.ARRIVING is manager.store.shared.get_state(PARTITION)
    assert read(manager) is None


def test_a_merge_between_equal_sides_discards_at_once(manager, merge):
    finish(merge.receive(release_rewritten(manager)))

    assert read(manager) is None


def test_a_merge_keeps_a_write_that_is_newer_than_the_release(manager, merge):
    release = release_rewritten(manager)
    gap = HistoryGap(
        version=release.version, store=8, missed=True, partitions=pack([PARTITION])
    )
    finish(manager.store.write(KEY, HASHED, b"new", 2000.0, 1000.0, 10**18 + 10**6))

    finish(merge.receive(release._replace(gaps=(gap,))))

    assert b"new" == read(manager)


@pytest.mark.parametrize(("seconds", "is_merged"), [(-2, False), (5, True)])
def test_a_dead_owner_does_not_refute_what_a_new_host_has_written_since(
    manager, merge, seconds, is_merged
):
    merge._context.me = SimpleNamespace(store=manager.store.shared.host)
    merge._context.wall_offset_ns = CLOCK.wall_ns - int(CLOCK.now * 1e9)
    manager.outbox.cursors.write(Cursor(OTHER_HOST, met_at=CLOCK.now, absent=False))
    manager.recovery.lineage.add_gap([PARTITION], version_at(CLOCK.wall_ns - 10**9), 8)
    finish(manager.discard([PARTITION], lambda _: True, lambda: CLOCK))
    written = version_at(CLOCK.wall_ns + seconds * 10**9)

    finish(merge.receive(ReleasedPartitions({PARTITION: NO_WRITES}, (), written)))

    assert is_merged == merge.accepts(KEY, b"theirs", written)


@pytest.mark.parametrize("is_behind", [False, True])
def test_a_merge_refuses_a_tag_whose_invalidation_the_sender_lacks(
    manager, merge, is_behind
):
    store, value = manager.store, Envelope(b"old", tags=(5,)).wrap()
    version = store.new_version(CLOCK.wall_ns)
    finish(store.invalidate_tags([5], CLOCK.wall_ns + 10**6))
    manager.outbox.cursors.write(Cursor(OTHER_HOST, behind=is_behind, absent=False))

    assert is_behind != merge.accepts(b"c\0tagged", value, version)


def test_a_partition_that_is_still_served_is_not_reported_as_released(manager):
    ledger = manager.recovery.ledger
    ours = find_assigned(manager, manager.store.shared.host)
    finish(manager.open([ours]))
    ledger.record_sender(ours, OTHER_HOST)  # It was that host's backup once.

    tokens = {ours: ledger.read_token(ours)}

    assert [] == finish(manager.release_replicated(tokens, OTHER_HOST))


@pytest.mark.parametrize("is_stranded", [False, True])
def test_an_abandoned_switch_drops_a_backup_that_was_reassigned(manager, is_stranded):
    ledger = manager.recovery.ledger
    theirs = find_assigned(manager, OTHER_HOST)
    finish(manager.start_backups([theirs], OTHER_HOST, lambda: True))
    ledger.mark_switching(theirs)
    if is_stranded:
        ledger.mark_stranded(theirs)

    finish(manager.drop_unpromoted([theirs]))

    expected = State.AWAY if is_stranded else State.BACKUP
    assert expected is manager.store.shared.get_state(theirs)


@pytest.mark.parametrize("is_claim", [False, True])
@pytest.mark.parametrize("is_stranded", [False, True])
def test_a_claim_ends_only_if_it_is_itself_declined_and_stranded(
    manager, is_claim, is_stranded
):
    """The decline of an earlier switch can come late, while the claimant serves."""
    ledger = manager.recovery.ledger
    assert [PARTITION] == finish(manager.release([PARTITION], OTHER_HOST, 0))
    if is_stranded:
        ledger.mark_stranded(PARTITION)

    finish(manager.take_back([PARTITION], OTHER_HOST, is_claim=is_claim))

    assert (is_claim and is_stranded) == ledger.is_dormant(PARTITION)


def test_no_replica_starts_of_a_partition_that_was_reassigned_meanwhile(
    manager, monkeypatch
):
    ours = find_assigned(manager, manager.store.shared.host)
    transition = manager._transition

    def withdraw_first(partitions, change):
        if partitions := [*partitions]:
            manager.store.shared.write_hosts({OTHER_HOST: 1})
        return transition(partitions, change)

    monkeypatch.setattr(manager, "_transition", withdraw_first)

    assert [] == finish(manager.start_precopies([ours]))


def test_a_precopy_that_comes_too_late_leaves_the_backup(manager):
    theirs = find_assigned(manager, OTHER_HOST)
    finish(manager.start_backups([theirs], OTHER_HOST, lambda: True))

    finish(manager.start_precopies([theirs]))

    assert State.BACKUP is manager.store.shared.get_state(theirs)


def test_a_precopy_leaves_a_backup_whose_sender_was_declared_dead_meanwhile(manager):
    theirs = find_assigned(manager, OTHER_HOST)
    manager.ownership.replication_enabled = True
    finish(manager.start_backups([theirs], OTHER_HOST, lambda: True))
    finish(manager.orphan_backups(OTHER_HOST, 1, CLOCK.wall_ns, has_heard_others=True))
    finish(manager.update_hosts({}, [OTHER_HOST]))

    assert [] == finish(manager.start_precopies([theirs]))
    assert State.BACKUP is manager.store.shared.get_state(theirs)


def test_a_released_partition_no_longer_waits_for_a_check(manager):
    manager.store.backups.unchecked[PARTITION] = True

    assert [PARTITION] == finish(manager.release([PARTITION], OTHER_HOST, 0))
    assert [] == manager.ownership.review().unchecked


def test_a_backup_that_a_sibling_has_released_is_not_orphaned_again(
    manager, monkeypatch
):
    theirs, transition = find_assigned(manager, OTHER_HOST), manager._transition
    finish(manager.start_backups([theirs], OTHER_HOST, lambda: True))

    def release_first(partitions, change):
        monkeypatch.undo()
        finish(manager.release([theirs], 8, 0, backups=[theirs]))
        return transition(partitions, change)

    monkeypatch.setattr(manager, "_transition", release_first)
    finish(manager.orphan_backups(OTHER_HOST, 1, CLOCK.wall_ns, has_heard_others=True))

    assert State.LEAVING is manager.store.shared.get_state(theirs)
    assert [] == manager.ownership.review().unchecked


def test_a_partition_whose_receiver_died_is_served_again_after_its_check(manager):
    finish(manager.release([PARTITION], OTHER_HOST, 0))
    manager.store.backups.unchecked[PARTITION] = True

    finish(manager.finish_check([PARTITION], (), (), 0))
    finish(manager.open([PARTITION]))

    assert b"old" == read(manager)


def test_an_abandoned_switch_drops_a_precopy(manager):
    ours = find_assigned(manager, manager.store.shared.host)
    assert [ours] == finish(manager.start_precopies([ours]))
    manager.recovery.ledger.mark_switching(ours)

    assert [ours] == finish(manager.drop_unpromoted([ours]))


def test_a_dormant_partition_that_no_host_has_taken_keeps_its_backup(manager):
    table, ledger = manager.store.backups, manager.recovery.ledger
    manager.ownership.replication_enabled = True
    table.set_backup(PARTITION, table.find_row(OTHER_HOST), BackupState.COMPLETE)
    token = ledger.read_token(PARTITION)
    finish(manager.make_dormant(0))

    assert [PARTITION] == finish(manager.open([PARTITION]))
    assert token == ledger.read_token(PARTITION)


def test_a_partition_is_not_received_before_its_old_entries_are_swept(
    manager, monkeypatch
):
    def drop_meanwhile(_partitions):
        yield from manager.release([PARTITION], OTHER_HOST, 0)
        yield from manager.drop([PARTITION])

    monkeypatch.setattr(manager, "_prepare_arrival", drop_meanwhile)

    assert [] == finish(manager.receive([PARTITION], 1))


def test_a_writer_can_tell_where_a_backup_is_without_its_owner(manager):
    ours = find_assigned(manager, manager.store.shared.host)

    assert [host_id_of(OTHER_HOST)] == manager.ownership.find_backups([ours])


def test_a_host_that_is_gone_does_not_hide_the_last_join(manager):
    for store, met_at in (7, 1.0), (8, 100.0), (9, 103.0):
        manager.outbox.cursors.write(Cursor(store, met_at=met_at, absent=store == 9))

    assert {8} == list_newcomers(manager.outbox, 1, 103.0)


@pytest.mark.parametrize("is_synced", [False, True])
def test_a_host_merges_only_after_the_invalidations_that_it_has_missed(
    manager, is_synced
):
    cursor = Cursor(OTHER_HOST, behind=False, absent=False, synced=is_synced)
    manager.outbox.cursors.write(cursor)

    assert is_synced == can_merge(SimpleNamespace(count_waited=lambda _: 0), manager)


def test_a_merge_withholds_what_this_host_wrote_in_its_absence(manager, merge):
    absence = HistoryGap(1, manager.store.shared.host, False, pack([PARTITION]))

    finish(merge.receive(release_rewritten(manager)._replace(gaps=(absence,))))

    assert read(manager) is None
    assert b"old" == merge.withheld[KEY][1]


def test_the_loads_of_an_absence_are_removed_from_the_whole_index(manager, monkeypatch):
    store, everything = manager.store, range(PARTITIONS)
    monkeypatch.setattr(purge, "STEP_SLOTS", 8)
    finish(manager.open(everything))
    keys = [b"c\0%d" % number for number in range(100)]
    for key in keys:
        finish(store.write(key, key_hash(key), b"loaded", 2000.0, *CLOCK))
    lineage = SimpleNamespace(get=lambda _: NO_WRITES)

    finish(purge.remove_loads(store, lineage, everything, 0))

    assert not any(store.get(key, key_hash(key), CLOCK.now) for key in keys)


@pytest.mark.parametrize("is_late", [False, True])
def test_a_backup_stores_no_value_that_comes_late(manager, is_late):
    store = manager.store
    finish(manager.release([PARTITION], OTHER_HOST, 0))
    change = Change(KEY, b"new", 1000, when=store.new_version(CLOCK.wall_ns + 10**6))

    finish(purge.accept_changes(store, OTHER_HOST, [change], CLOCK, is_late=is_late))

    assert is_late == (store.read_version(KEY, HASHED) < change.when)


def start_backup(manager):
    theirs = find_assigned(manager, OTHER_HOST)
    finish(manager.start_backups([theirs], OTHER_HOST, lambda: True))
    return theirs


def test_a_check_drops_no_backup_that_was_started_since(manager):
    theirs = start_backup(manager)

    assert [] == finish(manager.finish_check([theirs], [theirs], (), 0))


def test_a_checked_backup_refutes_the_entries_of_a_host_that_has_not_merged(manager):
    theirs = start_backup(manager)
    manager.store.backups.unchecked[theirs] = True

    finish(manager.finish_check([theirs], (), [theirs], 99))

    assert manager.recovery.lineage.get(theirs).may_supersede(HASHED, 99)


def test_a_restart_that_a_sibling_has_handled_leaves_the_gaps(manager):
    theirs, lineage = start_backup(manager), manager.recovery.lineage
    lineage.add_gap([theirs], 99, 8)

    finish(manager.orphan_forgotten(OTHER_HOST, lambda: False))
    assert lineage.list_gaps([theirs], lambda *_: True)

    finish(manager.orphan_forgotten(OTHER_HOST, lambda: True))
    assert not lineage.list_gaps([theirs], lambda *_: True)


def test_a_backup_that_its_owner_still_feeds_is_not_released(manager):
    assert [] == finish(manager.release([start_backup(manager)], 8, 0))


def test_a_new_backup_replaces_that_of_an_earlier_owner(manager):
    theirs, ledger = start_backup(manager), manager.recovery.ledger
    ledger.record_sender(theirs, 8)

    start_backup(manager)

    assert ledger.is_sender(theirs, OTHER_HOST)


def test_a_partition_that_was_streamed_to_its_owner_stays_as_the_backup(manager):
    theirs = find_assigned(manager, OTHER_HOST)
    finish(manager.open([theirs]))
    tokens = {theirs: manager.recovery.ledger.read_token(theirs)}
    finish(manager.release_replicated(tokens, OTHER_HOST))

    assert [theirs] == finish(manager.keep_as_backups([theirs], OTHER_HOST))


def test_a_partition_arrives_until_its_last_sender_has_finished(manager):
    finish(manager.receive([PARTITION], 1))

    finish(manager.finish_arrival({PARTITION: NO_WRITES}, unfinished=[PARTITION]))

    assert State.ARRIVING is manager.store.shared.get_state(PARTITION)


def test_a_finished_merge_keeps_the_writes_of_both_sides(manager, merge):
    release, lineage = release_rewritten(manager), manager.recovery.lineage
    finish(merge.receive(release))
    assert lineage.has_unfinished_merge(PARTITION)

    finish(manager.finish_arrival(release.histories))

    assert not lineage.has_unfinished_merge(PARTITION)
    assert lineage.get(PARTITION).may_supersede(HASHED + 1, release.version)


def test_a_side_without_writes_leaves_no_unfinished_merge(manager, merge):
    other = make_manager()
    finish(other.open([PARTITION]))
    reply = encode_release(CLOCK, other, 1, 8, [PARTITION], refused=b"")

    finish(merge.receive(ReleasedPartitions.decode(reply)))

    assert not manager.recovery.lineage.has_unfinished_merge(PARTITION)


def test_a_deferred_merge_keeps_an_entry_that_the_sender_has_too(manager, merge):
    manager.store.backups.find_row(OTHER_HOST).rejoin = Rejoin.AT_FAULT
    finish(merge.receive(release_rewritten(manager)))

    merge.record_entry(HASHED, manager.store.read_version(KEY, HASHED))
    finish(merge.finish([PARTITION]))

    assert b"old" == read(manager)


@pytest.mark.parametrize("was_met", [False, True])
def test_the_new_keys_of_a_lost_host_count_only_if_it_gets_a_backlog(
    manager, merge, was_met
):
    merge._context.me = SimpleNamespace(store=manager.store.shared.host)
    finish(manager.discard([PARTITION], bool, lambda: CLOCK))
    manager.recovery.lineage.add_gap([PARTITION], 1, OTHER_HOST)
    manager.outbox.cursors.write(Cursor(OTHER_HOST, met_at=was_met * CLOCK.now))
    written = version_at(CLOCK.wall_ns + 10**9)

    finish(merge.receive(ReleasedPartitions({PARTITION: NO_WRITES}, (), written)))

    assert was_met == merge.accepts(KEY, b"theirs", written)


def test_any_entry_of_a_host_that_is_not_listed_may_date_from_its_absence(
    manager, merge
):
    manager.outbox.cursors.write(Cursor(OTHER_HOST, met_at=1.0, absent=True))

    assert version_at(CLOCK.wall_ns) < merge._find_return_version()


@pytest.mark.parametrize(("at", "is_merged"), [(4.0, True), (5.0, False)])
def test_a_merge_refuses_a_pattern_from_the_first_moment_of_an_absence(
    manager, merge, at, is_merged
):
    """A backlog's records can be logged with exactly that time."""
    finish(manager.outbox.log([make_pattern_record(b"c\0*")], at, Progress.RECEIVED))
    manager.outbox.cursors.write(Cursor(OTHER_HOST, since=5.0, absent=False))

    assert is_merged == merge.accepts(b"c\0theirs", b"old", 99)


def test_a_resumed_merge_restores_no_key_that_this_host_has_deleted(manager, merge):
    version = manager.store.read_version(KEY, HASHED)
    finish(manager.store.write(KEY, HASHED, None, 0.0, *CLOCK))
    manager.recovery.lineage.begin_merge(PARTITION)

    finish(merge.receive(release_rewritten(manager)))

    assert not merge.accepts(KEY, b"old", version)


def test_a_resumed_merge_restores_no_key_that_a_third_host_has_deleted(manager, merge):
    version = manager.store.read_version(KEY, HASHED)
    third = Merge(merge._context, manager, host_id_of(8))
    finish(third.receive(release_rewritten(manager)))
    finish(merge.receive(release_rewritten(manager)))
    assert merge.accepts(KEY, b"old", version)

    merge.inherit(third)

    assert not merge.accepts(KEY, b"old", version)


def test_a_change_for_the_backup_does_not_replace_a_value_that_is_served(manager):
    finish(manager.receive([PARTITION], 1))
    version = manager.store.new_version(CLOCK.wall_ns + 10**6)

    finish(purge.update_backup(manager.store, Change(KEY, b"", 0, when=version), CLOCK))

    assert b"old" == read(manager)


@pytest.mark.parametrize("was_parted", [False, True])
@pytest.mark.parametrize(("has_company", "kept"), [(True, b"old"), (False, None)])
def test_only_a_host_with_company_keeps_its_entries_until_a_merge_ends(
    manager, merge, was_parted, has_company, kept
):
    me, release = manager.store.shared.host, release_rewritten(manager)
    manager.ownership.replication_enabled = True
    finish(manager.update_hosts({8: 1} if has_company else {}, ()))
    gaps = tuple(
        HistoryGap(version=1, store=lost, missed=True, partitions=pack([PARTITION]))
        for lost in (me, 8) * was_parted
    )

    finish(merge.receive(release._replace(gaps=gaps)))

    assert kept == read(manager)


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
    manager.ownership.replication_enabled = True
    cursors = [StreamCursor(1, 0, 0, SNAPSHOT_DONE)] * len(manager.store.segments)
    backup = PARTITION, ledger.read_token(PARTITION), OTHER_HOST
    ledger.record_resumable([PARTITION], [backup], cursors)

    def find_resumable():
        tokens = {PARTITION: ledger.read_token(PARTITION)}
        return ledger.find_resumable(OTHER_HOST, tokens)[0]

    assert {PARTITION} == find_resumable()

    finish(manager.make_dormant(0))
    finish(manager.open([PARTITION]))

    assert State.HELD is manager.store.shared.get_state(PARTITION)
    assert set() == find_resumable()
