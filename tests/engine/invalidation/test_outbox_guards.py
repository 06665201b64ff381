"""No record of the outbox is left behind, however old it is or how many there are."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from meshcache.codec.envelope import Envelope
from meshcache.engine.invalidation.backlog import BATCH_RECORDS, Backlogs, take_batch
from meshcache.engine.invalidation.broadcast import BroadcastCall
from meshcache.engine.invalidation.incoming import (
    _acknowledge,
    _apply_backlog,
    _backdate,
)
from meshcache.engine.invalidation.replay import _compile_records
from meshcache.engine.ops import Broadcast
from meshcache.model import host_id_of
from meshcache.store.partitions import State
from meshcache.store.recovery.cursors import Cursor
from meshcache.store.recovery.log import Log, Progress
from meshcache.store.recovery.outbox import Word
from meshcache.wire.recovery import (
    MAX_BATCH_RECORDS,
    ApplyBacklog,
    ApplyInvalidations,
    Delivery,
    Invalidation,
    Scope,
    make_pattern_record,
)


def test_a_batch_of_small_records_fits_into_one_message():
    log = Log(memoryview(bytearray(64 * MAX_BATCH_RECORDS)))
    for number in range(MAX_BATCH_RECORDS + 1):
        log.append(Invalidation(number, Scope.CACHE, b"c"), 0.0, Progress.PENDING)

    assert 0 < len(take_batch(log.read())) <= MAX_BATCH_RECORDS


def test_a_shutdown_hands_over_a_pending_clear_that_was_scanned_already(world):
    mesh = world()
    mesh.start(1, hosts=1)
    engine, clear = mesh.simulator.seats[0].machine, Invalidation(1, Scope.CACHE, b"c")
    outbox = engine.recovery.outbox
    list(outbox.log([clear], 0.0, Progress.PENDING))
    outbox.scanned = outbox.broadcasts.head

    undelivered = engine._invalidations.replayer._read_undelivered()

    assert [clear] == [logged.record for logged in undelivered]


def test_a_new_host_gets_an_older_clear_only_until_that_is_delivered(world):
    mesh = world()
    mesh.start(1, hosts=1)
    engine, clear = mesh.simulator.seats[0].machine, Invalidation(1, Scope.CACHE, b"c")
    outbox, backlogs = engine.recovery.outbox, engine._invalidations.replayer._backlogs
    list(outbox.log([clear], 1.0, Progress.PENDING))
    (logged,) = outbox.broadcasts.read()
    assert backlogs._is_needed(logged, Cursor(7), since=2.0)

    list(outbox.release_broadcasts())

    assert not backlogs._is_needed(logged, Cursor(7), since=2.0)


def test_a_host_that_is_lost_again_needs_only_what_followed_its_first_backlog(world):
    mesh = world()
    mesh.start(1, hosts=1)
    outbox = mesh.simulator.seats[0].machine.recovery.outbox
    before, after = (Invalidation(n, Scope.CACHE, b"c") for n in (1, 2))
    list(outbox.log([before], 10.0, Progress.RECEIVED))
    outbox.track_hosts([7], lambda _: 10.0, 10.0)
    list(outbox.advance(outbox.cursors.read()[7], outbox.broadcasts.head))
    list(outbox.log([after], 11.0, Progress.RECEIVED))

    outbox.track_hosts([], lambda _: 11.0, 15.0)

    backlog = outbox.broadcasts.read(outbox.cursors.read()[7].start)
    assert [after] == [logged.record for logged in backlog]


@pytest.mark.slow
def test_a_late_invalidation_ends_the_copies_of_other_hosts_values(world):
    mesh = world()
    mesh.start(2, hosts=2)
    engine = mesh.simulator.seats[0].machine
    record = Invalidation(1, Scope.TAGS, numbers=(5,))
    stamp = engine._manager.store.copies.make_stamp(mesh.hash(b"other\0key"))
    message = ApplyInvalidations(1, 0, 7, Delivery.BACKLOG, 0, (record,))
    assert stamp.is_current

    list(_apply_backlog(engine._context, engine._manager, message))

    assert not stamp.is_current


@pytest.mark.parametrize(("offset", "known"), [(22, Scope), (23, Progress)])
def test_a_record_of_an_unknown_kind_counts_as_corrupt(offset, known):
    log = Log(memoryview(bytearray(256)))
    position = log.append(Invalidation(1, Scope.CACHE, b"c"), 0.0, Progress.PENDING)
    assert log.get(position)
    log._ring[position + offset] = len(known)

    assert None is log.get(position)


@pytest.fixture
def lone(world):
    mesh = world()
    mesh.start(1, hosts=1)
    return mesh


@pytest.fixture
def replayer(lone):
    return lone.simulator.seats[0].machine._invalidations.replayer


def test_the_node_that_delivers_makes_its_own_deferred_changes(lone, replayer):
    made = []
    replayer._outbox.deferred.append(lambda: made.append(True))

    replayer.wake(0.0)
    lone.simulator.advance(2.0)

    assert made


def test_a_delete_stays_queued_until_the_host_has_found_its_cluster(
    lone, replayer, monkeypatch
):
    monkeypatch.setattr(type(replayer._ownership), "has_cluster", False)
    list(replayer._outbox.queue_keys([b"c\0key"], replayer._context.clock))

    replayer.wake(0.0)
    lone.simulator.advance(2.0)

    assert replayer._outbox.has_pending


def test_a_delivered_tag_is_not_applied_again_to_newer_entries(lone, replayer):
    outbox, tags = replayer._outbox, replayer._store.shared.tags
    list(outbox.log([Invalidation(1, Scope.TAGS, numbers=(5,))], 1.0, Progress.PENDING))
    list(replayer._release_broadcasts())
    lone.simulator.advance(0.1)
    version = replayer._store.new_version(replayer._context.wall_ns)

    list(replayer._release_broadcasts())

    assert not tags.covers(version, [5])


def test_lost_invalidations_also_end_a_partition_that_is_not_served(replayer):
    list(replayer._manager.release([5], 7, 0))
    replayer._outbox.discard_all = 1

    list(replayer._discard_entries())

    assert State.AWAY is replayer._store.shared.get_state(5)


@pytest.fixture
def sent(monkeypatch):
    """The peer and the records of each batch."""
    batches = []
    monkeypatch.setattr(Backlogs, "send", lambda _, *args: batches.append(args[:2]))
    return batches


def test_a_shutdown_hands_its_outbox_to_a_host_that_stays(replayer, sent):
    replayer._peers = [
        SimpleNamespace(usable=True, member=SimpleNamespace(weight=weight, host_id=b""))
        for weight in (0, 1, 0)
    ]
    list(replayer._outbox.queue_keys([b"c\0key"], replayer._context.clock))

    replayer.hand_over(None)

    assert [1] == [peer.member.weight for peer, _ in sent]


def test_records_that_were_overwritten_after_their_delivery_discard_nothing(
    replayer, sent
):
    replayer._outbox.times[Word.OTHERS_LOST_AT] = 1.0

    replayer._backlogs._send_next(Cursor(7), None)

    assert [(None, [])] == sent


@pytest.mark.parametrize(("lost_at", "scopes"), [(0.0, []), (1.0, [Scope.ALL_TAGS])])
def test_a_backlog_ends_all_tags_only_if_one_was_overwritten(replayer, lost_at, scopes):
    replayer._outbox.times[Word.TAGS_LOST_AT] = lost_at

    assert scopes == [each.scope for each in replayer._backlogs._list_overwritten(0.0)]


def test_deletes_that_stay_unconfirmed_do_not_hold_up_later_ones(replayer):
    keys, tried = [b"c\0%d" % number for number in range(BATCH_RECORDS + 1)], []
    list(replayer._outbox.queue_keys(keys, replayer._context.clock))
    replayer._deletes.send = lambda batch, done: tried.extend(batch) or done(set())

    replayer._delete_keys()
    replayer._delete_keys()

    assert keys == tried


@pytest.mark.parametrize("scope", [Scope.TAGS, Scope.CACHE])
@pytest.mark.parametrize("is_dated", [False, True])
def test_a_purge_repeats_only_the_invalidations_of_a_dated_backlog(scope, is_dated):
    log, tags = Log(memoryview(bytearray(256))), (5,) * (scope is Scope.TAGS)
    log.append(Invalidation(1, scope, b"c", tags), 0.0, Progress.RECEIVED)

    matches = _compile_records(log.read(), log.head * is_dated)

    assert is_dated == matches((b"c\0key", Envelope(b"new", tags=(5,)).wrap(), 1, 1.0))


def test_a_missed_pattern_ends_a_replica_whose_source_may_lack_it_too(replayer):
    manager, outbox = replayer._manager, replayer._outbox
    list(manager.release([5], 7, 0))
    list(manager.drop([5]))
    list(manager.start_precopies([5]))
    list(outbox.log([make_pattern_record(b"c\0*")], 1.0, Progress.RECEIVED))
    list(outbox.queue_purge(0, is_dated=False))
    assert State.PRECOPY is replayer._store.shared.get_state(5)

    list(replayer._maintain())

    assert State.AWAY is replayer._store.shared.get_state(5)


@pytest.mark.parametrize(("met_at", "is_new"), [(50.0, False), (95.0, True)])
def test_missed_records_are_new_only_to_a_host_that_got_entries_since(
    replayer, met_at, is_new
):
    manager = replayer._manager
    manager.ownership.replication_enabled = True
    manager.outbox.cursors.write(Cursor(8, met_at=met_at, absent=False))
    manager.recovery.ledger.record_progress(met_at + 1)
    message = ApplyBacklog(1, 0, 7, Delivery.BACKLOG, 10_000, (), ())

    assert is_new == (100.0 == _backdate(SimpleNamespace(now=100.0), manager, message))


@pytest.mark.parametrize(
    ("store", "synced", "is_new"),
    [(7, False, True), (7, True, False), (9, False, False)],
)
def test_missed_records_date_back_only_to_an_open_absence_of_their_sender(
    replayer, store, synced, is_new
):
    """A host that takes them for new drops the valid entries that they cover."""
    manager = replayer._manager
    manager.ownership.replication_enabled = True
    manager.outbox.cursors.write(Cursor(8, met_at=50.0, absent=False))
    manager.recovery.ledger.record_progress(51.0)
    returned = Cursor(store, lost_at=40.0, met_at=60.0, absent=False, synced=synced)
    manager.outbox.cursors.write(returned)
    message = ApplyBacklog(1, 0, 7, Delivery.BACKLOG, 10_000, (), ())

    assert is_new == (100.0 == _backdate(SimpleNamespace(now=100.0), manager, message))


def test_a_reply_tells_how_far_back_a_backlog_must_reach(replayer):
    replies, now = [], replayer._outbox.created_at + 60
    context = SimpleNamespace(now=now, wall_ns=0, reply=lambda _, r: replies.append(r))

    _acknowledge(context, replayer._manager, None, 1, 7)

    assert pytest.approx(60_000, abs=2) == replies[0].uptime_ms


def test_a_broadcast_fails_without_a_host_that_only_a_sibling_has_met(lone):
    engine = lone.simulator.seats[0].machine
    parts = engine._context, engine._manager, engine._cluster
    broadcast = BroadcastCall(*parts, None, Broadcast((), True))
    engine._manager.store.shared.write_hosts({engine.me.store: 1, 7: 1})

    assert broadcast._can_serve(host_id_of(7))
    assert not broadcast._can_serve(host_id_of(8))
