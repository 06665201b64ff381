"""No record of the outbox is left behind, however old it is or how many there are."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from meshcache.codec.envelope import Envelope
from meshcache.engine.invalidation.backlog import BATCH_RECORDS, Backlogs, take_batch
from meshcache.engine.invalidation.deletes import Deletes
from meshcache.engine.invalidation.incoming import (
    backdate,
)
from meshcache.engine.invalidation.replay import compile_records
from meshcache.engine.ops import Done, HandOverOutbox
from meshcache.engine.partitions.ownership import Ownership
from meshcache.errors import PeerUnavailable
from meshcache.store.partitions import State
from meshcache.store.recovery.cursors import Cursor
from meshcache.store.recovery.log import Log, Progress
from meshcache.store.recovery.outbox import Outbox, Word
from meshcache.wire.recovery import (
    MAX_BATCH_RECORDS,
    ApplyBacklog,
    ApplyInvalidations,
    Delivery,
    Extent,
    Invalidation,
    make_pattern_record,
)
from tests.engine.calls import call, settle
from tests.engine.stalls import fail_on_lock, returning

pytestmark = pytest.mark.slow


def test_a_batch_of_small_records_fits_into_one_message():
    log = Log(memoryview(bytearray(64 * MAX_BATCH_RECORDS)))
    for number in range(MAX_BATCH_RECORDS + 1):
        log.append(Invalidation(number, Extent.CACHE, b"c"), 0.0, Progress.PENDING)

    assert 0 < len(take_batch(log.read())) <= MAX_BATCH_RECORDS


CLEAR = Invalidation(1, Extent.CACHE, b"c")


@pytest.fixture
def lone(world):
    mesh = world()
    mesh.start(1, hosts=1)
    return mesh


@pytest.fixture
def pair(world):
    mesh = world()
    mesh.start(2, hosts=2)
    mesh.simulator.advance(0.5)
    return mesh


@pytest.fixture
def sent(pair, monkeypatch):
    """The receiver and the records of each batch, from now on."""
    send, batches = Backlogs.send, []

    def record(backlogs, peer, records, *how):
        batches.append((peer.member.host, records))
        return send(backlogs, peer, records, *how)

    monkeypatch.setattr(Backlogs, "send", record)
    return batches


def get_engine(mesh):
    return mesh.simulator.seats[0].machine


def deliver(mesh, seconds=2.0):
    get_engine(mesh).invalidations.replayer.wake(0.0)
    mesh.run_task(0, returning(None)())  # The simulator learns of the new timer.
    mesh.simulator.advance(seconds)


def hand_over(mesh):
    def stop(_seat):
        return (yield HandOverOutbox())

    return mesh.do(0, stop)


def send_backlog(mesh, **position):
    """Have host-0 send a backlog to host-1, as if that had the cursor *position*."""
    engine, store = get_engine(mesh), mesh.places["host-1"].store.shared.host
    cursors = engine.recovery.outbox.cursors
    cursors.write(cursors.read()[store]._replace(behind=True, **position))
    deliver(mesh, 0.5)


def list_extents(sent):
    return [record.extent for _, records in sent for record in records]


def test_a_shutdown_hands_over_a_pending_clear_that_was_scanned_already(pair, sent):
    outbox = get_engine(pair).recovery.outbox
    list(outbox.log([CLEAR], 0.0, Progress.PENDING))
    outbox.scanned = outbox.broadcasts.head

    assert Done() == hand_over(pair)
    assert ("host-1", [CLEAR]) in sent


@pytest.mark.parametrize("is_delivered", [False, True])
def test_a_new_host_gets_an_older_clear_only_until_that_is_delivered(
    pair, sent, is_delivered
):
    outbox = get_engine(pair).recovery.outbox
    list(outbox.log([CLEAR], 1.0, Progress.PENDING))
    if is_delivered:
        deliver(pair)
        sent.clear()

    send_backlog(pair, start=0, end=outbox.broadcasts.head, since=2.0)

    assert is_delivered != (Extent.CACHE in list_extents(sent))


def test_a_host_that_is_lost_again_needs_only_what_followed_its_first_backlog(world):
    mesh = world()
    mesh.start(1, hosts=1)
    outbox = mesh.simulator.seats[0].machine.recovery.outbox
    before, after = (Invalidation(n, Extent.CACHE, b"c") for n in (1, 2))
    list(outbox.log([before], 10.0, Progress.RECEIVED))
    outbox.track_hosts([7], lambda _: 10.0, 10.0)
    list(outbox.advance(outbox.cursors.read()[7], outbox.broadcasts.head))
    list(outbox.log([after], 11.0, Progress.RECEIVED))

    outbox.track_hosts([], lambda _: 11.0, 15.0)

    backlog = outbox.broadcasts.read(outbox.cursors.read()[7].start)
    assert [after] == [logged.record for logged in backlog]


def test_a_late_invalidation_ends_the_copies_of_other_hosts_values(world):
    mesh = world()
    mesh.start(2, hosts=2)
    engine = mesh.simulator.seats[0].machine
    record = Invalidation(1, Extent.TAGS, numbers=(5,))
    stamp = engine.manager.store.copies.make_stamp(mesh.hash(b"other\0key"))
    message = ApplyInvalidations(1, 0, 7, Delivery.BACKLOG, 0, (record,))
    assert stamp.is_current

    mesh.deliver(0, message)

    assert not stamp.is_current


@pytest.mark.parametrize(("offset", "known"), [(22, Extent), (23, Progress)])
def test_a_record_of_an_unknown_kind_counts_as_corrupt(offset, known):
    log = Log(memoryview(bytearray(256)))
    position = log.append(Invalidation(1, Extent.CACHE, b"c"), 0.0, Progress.PENDING)
    assert log.get(position)
    log._ring[position + offset] = len(known)

    assert None is log.get(position)


@pytest.fixture
def engine(lone):
    return get_engine(lone)


def test_the_node_that_delivers_makes_its_own_deferred_changes(lone, engine):
    made = []
    engine.recovery.outbox.deferred.append(lambda: made.append(True))

    deliver(lone)

    assert made


def test_a_delete_stays_queued_until_the_host_has_found_its_cluster(
    lone, engine, monkeypatch
):
    monkeypatch.setattr(Ownership, "has_cluster", False)
    list(engine.recovery.outbox.queue_keys([b"c\0key"], engine.context.clock))

    deliver(lone)

    assert engine.recovery.outbox.has_pending


@pytest.mark.parametrize("step", ["confirm_keys", "advance"])
def test_the_outbox_is_delivered_after_a_paused_process_has_held_its_lock(
    pair, monkeypatch, step
):
    engine = get_engine(pair)
    outbox = engine.recovery.outbox
    list(outbox.queue_keys([b"c\0key"], engine.context.clock))
    list(outbox.log([CLEAR], engine.context.now, Progress.PENDING))
    with monkeypatch.context() as patch:
        patch.setattr(Outbox, step, fail_on_lock)
        deliver(pair, 0.5)
        assert outbox.has_pending

    deliver(pair)

    assert not outbox.has_pending


def test_a_delivered_tag_is_not_applied_again_to_newer_entries(lone, engine):
    outbox, store = engine.recovery.outbox, engine.manager.store
    list(
        outbox.log([Invalidation(1, Extent.TAGS, numbers=(5,))], 1.0, Progress.PENDING)
    )
    deliver(lone, 0.1)
    version = store.new_version(engine.context.wall_ns)

    list(outbox.queue_keys([b"c\0key"], engine.context.clock))
    deliver(lone)

    assert not store.shared.tags.covers(version, [5])


def test_lost_invalidations_also_end_a_partition_that_is_not_served(lone, engine):
    list(engine.manager.release([5], 7, 0))
    engine.recovery.outbox.discard_all = 1

    deliver(lone, 0.001)

    assert State.AWAY is engine.manager.store.shared.get_state(5)


def test_a_shutdown_hands_its_outbox_to_a_host_that_stays(pair, sent):
    engine, newcomer = get_engine(pair), pair.add_worker("host-2")
    settle(pair)
    peer = engine.cluster.peers.get(newcomer.machine.me.node_id)
    peer.member = peer.member._replace(weight=0)
    list(engine.recovery.outbox.queue_keys([b"c\0key"], engine.context.clock))
    sent.clear()

    hand_over(pair)

    assert ["host-1"] == [host for host, _ in sent]


def test_records_that_were_overwritten_after_their_delivery_discard_nothing(pair, sent):
    outbox = get_engine(pair).recovery.outbox
    outbox.times[Word.OTHERS_LOST_AT] = get_engine(pair).context.now

    list(outbox.log([CLEAR], get_engine(pair).context.now, Progress.PENDING))
    deliver(pair)

    assert [Extent.CACHE] == list_extents(sent)


@pytest.mark.parametrize("was_lost", [False, True])
def test_a_backlog_ends_all_tags_only_if_one_was_overwritten(pair, sent, was_lost):
    outbox, now = get_engine(pair).recovery.outbox, get_engine(pair).context.now
    while not outbox.broadcasts.tail:
        list(
            outbox.log(
                [Invalidation(1, Extent.CACHE, bytes(200))] * 100,
                0.1,
                Progress.RECEIVED,
            )
        )
    outbox.times[Word.OTHERS_LOST_AT] = 0.0
    outbox.times[Word.TAGS_LOST_AT] = now * was_lost

    send_backlog(pair, start=0, end=outbox.broadcasts.head)

    assert was_lost == (Extent.ALL_TAGS in list_extents(sent))


def test_deletes_that_stay_unconfirmed_do_not_hold_up_later_ones(
    lone, engine, monkeypatch
):
    keys, tried = [b"c\0%d" % number for number in range(BATCH_RECORDS + 1)], set()
    list(engine.recovery.outbox.queue_keys(keys, engine.context.clock))

    def confirm_none(_deletes, batch):
        tried.update(batch)
        yield 0.0
        return set()

    monkeypatch.setattr(Deletes, "send", confirm_none)
    deliver(lone, 0.5)

    assert {*keys} == tried


@pytest.mark.parametrize("extent", [Extent.TAGS, Extent.CACHE])
@pytest.mark.parametrize("is_dated", [False, True])
def test_a_purge_repeats_only_the_invalidations_of_a_dated_backlog(extent, is_dated):
    log, tags = Log(memoryview(bytearray(256))), (5,) * (extent is Extent.TAGS)
    log.append(Invalidation(1, extent, b"c", tags), 0.0, Progress.RECEIVED)

    matches = compile_records(log.read(), log.head * is_dated)

    assert is_dated == matches((b"c\0key", Envelope(b"new", tags=(5,)).wrap(), 1, 1.0))


def test_a_missed_pattern_ends_a_replica_whose_source_may_lack_it_too(lone, engine):
    manager, outbox = engine.manager, engine.recovery.outbox
    list(manager.release([5], 7, 0))
    list(manager.drop([5]))
    list(manager.start_precopies([5]))
    list(outbox.log([make_pattern_record(b"c\0*")], 1.0, Progress.RECEIVED))
    list(outbox.queue_purge(0, is_dated=False))
    assert State.PRECOPY is engine.manager.store.shared.get_state(5)

    deliver(lone, 0.001)

    assert State.AWAY is engine.manager.store.shared.get_state(5)


@pytest.mark.parametrize(("met_at", "is_new"), [(50.0, False), (95.0, True)])
def test_missed_records_are_new_only_to_a_host_that_got_entries_since(
    engine, met_at, is_new
):
    manager = engine.manager
    manager.ownership.replication_enabled = True
    manager.outbox.cursors.write(Cursor(8, met_at=met_at, absent=False))
    manager.recovery.ledger.record_progress(met_at + 1)
    message = ApplyBacklog(1, 0, 7, Delivery.BACKLOG, 10_000, (), ())

    assert is_new == (100.0 == backdate(SimpleNamespace(now=100.0), manager, message))


@pytest.mark.parametrize(
    ("store", "synced", "is_new"),
    [(7, False, True), (7, True, False), (9, False, False)],
)
def test_missed_records_date_back_only_to_an_open_absence_of_their_sender(
    engine, store, synced, is_new
):
    """A host that takes them for new drops the valid entries that they cover."""
    manager = engine.manager
    manager.ownership.replication_enabled = True
    manager.outbox.cursors.write(Cursor(8, met_at=50.0, absent=False))
    manager.recovery.ledger.record_progress(51.0)
    returned = Cursor(store, lost_at=40.0, met_at=60.0, absent=False, synced=synced)
    manager.outbox.cursors.write(returned)
    message = ApplyBacklog(1, 0, 7, Delivery.BACKLOG, 10_000, (), ())

    assert is_new == (100.0 == backdate(SimpleNamespace(now=100.0), manager, message))


def test_a_reply_tells_how_far_back_a_backlog_must_reach(lone, engine):
    lone.simulator.advance(5.0)

    (reply,) = lone.deliver(0, ApplyInvalidations(1, 0, 7, Delivery.BACKLOG, 0, ()))

    uptime = engine.context.now - engine.recovery.outbox.created_at
    assert pytest.approx(1000 * uptime, abs=2) == reply.uptime_ms


def test_a_broadcast_fails_without_a_host_that_only_a_sibling_has_met(lone, engine):
    engine.manager.store.shared.write_hosts({engine.me.store: 1, 7: 1})

    with pytest.raises(PeerUnavailable):
        call(lone, "host-0", "aclear")
