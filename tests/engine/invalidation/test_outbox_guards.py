"""No record of the outbox is left behind, however old it is or how many there are."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from meshcache.engine.invalidation.backlog import Backlogs, take_batch
from meshcache.engine.invalidation.broadcast import _apply_backlog
from meshcache.store.partitions import State
from meshcache.store.recovery.cursors import Cursor
from meshcache.store.recovery.log import Log, Progress
from meshcache.store.recovery.outbox import Word
from meshcache.wire.recovery import (
    MAX_BATCH_RECORDS,
    ApplyInvalidations,
    Delivery,
    Invalidation,
    Scope,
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

    list(_apply_backlog(engine._context, engine._manager, None, message))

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
