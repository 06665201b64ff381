"""No host answers for a partition before it has the entries, or from a bad backup."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from meshcache.engine.replication import arrivals
from meshcache.engine.replication.backfill import Backfill
from meshcache.engine.replication.follower import Follower
from meshcache.engine.replication.merging import encode_release
from meshcache.engine.replication.promotion import Promotions
from meshcache.engine.replication.source import (
    RECEIVER_STALL_TIMEOUT,
    Departures,
    StreamSource,
)
from meshcache.hashing import PARTITIONS, partition_of
from meshcache.runtime.runtime import Outage
from meshcache.store.partitions import State, pack, unpack
from meshcache.store.recovery.cursors import Cursor
from meshcache.store.recovery.outbox import Outbox
from meshcache.store.recovery.purge import remove_keys
from meshcache.wire.blocks import BlockRecord
from meshcache.wire.messages import ClaimPartitions, Status, Verb, When
from meshcache.wire.replication import SNAPSHOT_DONE
from tests.engine.calls import settle, start
from tests.engine.invalidation.test_outbox import split

KEYS = [b"c\0%d" % number for number in range(20)]


@pytest.fixture
def lone(world, monkeypatch):
    """One host with entries. The next one claims its share before it is copied."""
    monkeypatch.setattr(Promotions, "start", lambda _self, _all, _peers, then: then())
    mesh = world()
    mesh.start(1, hosts=1)
    for key in KEYS:
        mesh.do(0, mesh.write, key, b"old")
    return mesh


def join(mesh):
    mesh.simulator.start(1, hosts=2)
    mesh.find_each_other()


@pytest.mark.slow
def test_a_host_does_not_open_the_partitions_that_it_is_refused(lone, monkeypatch):
    release, claims = Departures._release, []

    def refuse(departures, request):
        claims.append(request)
        reply = yield from release(departures, request._replace(partitions=b""))
        return reply._replace(refused=request.partitions)

    monkeypatch.setattr(Departures, "_release", refuse)
    join(lone)
    lone.simulator.advance_until(lambda: len(claims) > 1, within=10.0)

    assert 0 == lone.held("host-1")
    assert {b"old"} == {lone.do(1, lone.read, key) for key in KEYS}


def test_a_host_refuses_a_claim_to_a_partition_that_it_still_owns(lone):
    engine = lone.simulator.seats[0].machine
    departures = Departures(engine._context, engine._manager, engine._cluster)

    with pytest.raises(StopIteration) as end:
        next(departures._release(ClaimPartitions(1, 0, 7, pack([5]))))

    assert ([], [5]) == (unpack(end.value.value.given), unpack(end.value.value.refused))


@pytest.fixture
def arriving(lone, monkeypatch):
    """A key that host-1 has taken over, and that no stream brings."""
    monkeypatch.setattr(Follower, "advance", lambda _: None)
    join(lone)
    lone.simulator.advance_until(
        lambda: lone.states("host-1")[State.ARRIVING], within=10.0
    )
    store = lone.places["host-1"].store
    return next(key for key in KEYS if store.accepts_writes(lone.hash(key)))


@pytest.mark.slow
def test_a_conditional_write_uses_the_value_of_the_previous_owner(lone, arriving):
    added = lone.do(1, lone.write, arriving, b"new", Verb.SET, When.NOTHING)

    assert Status.MISS is added.status
    assert b"old" == lone.do(1, lone.read, arriving)


@pytest.mark.slow
def test_a_delete_does_not_need_the_previous_owner(lone, arriving, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(Backfill, "fetch", lambda _, keys, done: done(keys))
        deleted = lone.do(1, lone.write, arriving, b"", Verb.DELETE)

    assert deleted.status in {Status.HIT, Status.MISS}
    assert lone.do(1, lone.read, arriving) is None


@pytest.mark.slow
def test_a_former_sender_does_not_overwrite_the_progress_of_a_sibling(world):
    mesh = world(replicas=1)
    mesh.start(2, hosts=2)
    sibling = mesh.add_worker("host-0")
    mesh.simulator.advance(1.0)
    shared = mesh.places["host-0"].store.shared
    (idle,) = (
        sender
        for seat in (mesh.simulator.seats[0], sibling)
        if not (sender := seat.machine._replication.backups)._role.is_held
    )
    before = shared.backed_up, bytes(idle._recovery.ledger._backups)

    idle._plan.record_progress(changed=True)

    assert before[0] > 0
    assert before == (shared.backed_up, bytes(idle._recovery.ledger._backups))


def test_a_stranded_partition_is_dropped_when_its_handover_stalls(lone):
    manager = lone.simulator.seats[0].machine._manager
    list(manager.release([5], 7, 0))  # That host never fetches it.
    manager.recovery.ledger.mark_stranded(5)

    lone.simulator.advance(RECEIVER_STALL_TIMEOUT + 3.0)

    assert State.HELD is manager.store.shared.get_state(5)


@pytest.mark.slow
@pytest.mark.parametrize(
    "replication_enabled", [True, pytest.param(False, marks=pytest.mark.release)]
)
def test_a_backup_is_reused_without_its_log_only_if_writers_reach_it(
    world, replication_enabled
):
    mesh = world(replicas=1)
    mesh.start(2, hosts=2)
    mesh.simulator.advance(1.0)
    engine = mesh.simulator.seats[0].machine
    source = StreamSource(engine._context, engine._manager, engine._cluster)
    engine._manager.ownership.replication_enabled = replication_enabled

    reused = source._list_useful(mesh.places["host-1"].store.shared.host)

    assert replication_enabled * mesh.held("host-0") == len(reused)


@pytest.mark.slow
def test_every_partition_has_a_backup_while_a_host_joins(world):
    mesh = world(replicas=1)
    mesh.start(2, hosts=2)
    mesh.simulator.advance(1.0)
    tables = [place.store.backups for place in mesh.places.values()]
    assert PARTITIONS == sum(table.protected for table in tables)
    mesh.simulator.start(1, hosts=3)
    mesh.find_each_other()

    def count_holders():
        states = [*map(mesh.states, mesh.places)]
        return sum(PARTITIONS - each[State.AWAY] for each in states)

    for _ in range(25):
        mesh.simulator.advance(0.01)
        assert count_holders() >= 2 * PARTITIONS


@pytest.mark.slow
def test_deletes_hold_if_their_owner_dies_as_a_split_heals(world):
    mesh = start(world)
    for key in KEYS:
        mesh.do(0, mesh.write, key, b"old")
    mesh.simulator.partition([2], [0, 1])
    mesh.simulator.advance_until(
        lambda: mesh.held("host-0") + mesh.held("host-1") == mesh.held("host-2"),
        within=60.0,
        every=0.5,
    )
    for key in KEYS:
        mesh.do(0, mesh.write, key, b"", Verb.DELETE)
    mesh.stop_host("host-1", silent=True)
    mesh.simulator.heal()
    mesh.find_each_other()
    settle(mesh)

    assert {None} == {mesh.do(0, mesh.read, key) for key in KEYS}


@pytest.mark.slow
def test_dormant_partitions_wait_for_the_invalidations_of_an_absence(
    world, monkeypatch
):
    mesh = start(world)
    mesh.do(0, mesh.write, mesh.key_on("host-2"), b"old")
    mesh.stop_host("host-2")
    settle(mesh)
    monkeypatch.setattr(arrivals, "can_merge", lambda *_: False)
    mesh.add_worker("host-2")
    shared = mesh.places["host-2"].store.shared
    mesh.simulator.advance_until(lambda: not shared.is_restarting, within=5, every=0.01)

    mesh.simulator.advance(1.0)
    assert {State.AWAY, State.LEAVING} == mesh.states("host-2").keys()

    monkeypatch.undo()
    settle(mesh)
    assert mesh.held("host-2")


def test_a_partition_whose_mover_and_source_are_gone_stops_arriving(lone):
    manager = lone.simulator.seats[0].machine._manager
    list(manager.release([5], 7, 0))
    list(manager.drop([5]))
    list(manager.receive([5], 1))
    assert State.ARRIVING is manager.store.shared.get_state(5)

    lone.simulator.advance(2.0)

    assert State.HELD is manager.store.shared.get_state(5)


@pytest.mark.slow
def test_other_merges_know_of_a_backfill_before_it_waits_for_a_lock(lone, monkeypatch):
    receive, are_known = Backfill.receive, []

    def record(backfill, release):
        are_known.append(backfill in backfill._backfills)
        return receive(backfill, release)

    monkeypatch.setattr(Backfill, "receive", record)
    join(lone)
    lone.simulator.advance_until(lambda: bool(are_known), within=10.0)

    assert all(are_known)


@pytest.mark.slow
def test_an_answered_claim_ends_the_silence_of_a_host(world):
    mesh = world()
    mesh.start(2, hosts=2)
    engine = mesh.simulator.seats[0].machine
    claimant, context = engine._replication.arrivals, engine._context
    (peer,) = claimant._list_hosts()
    claimant._extend_silence(peer.member.host_id, context.now)
    claimant._claim(peer, set(), [], lambda _refused: None)
    mesh.simulator.advance(1.5)

    assert 0 == claimant._extend_silence(peer.member.host_id, context.now)


@pytest.mark.slow
def test_a_replica_that_has_lost_the_log_does_not_keep_deleted_keys(world, monkeypatch):
    mesh, read_log, lost = world(), StreamSource._read_log, set()
    mesh.start(1, hosts=1)
    for key in KEYS:
        mesh.do(0, mesh.write, key, b"old")

    def lose_deletes(source, request, batch, segment, bits):
        if request.cursor.scan != SNAPSHOT_DONE or segment in lost:
            return (yield from read_log(source, request, batch, segment, bits))
        lost.add(segment)
        store = source._store
        keys = [key for key in KEYS if mesh.hash(key) >> store.shift == segment]
        return (yield from remove_keys(store, keys, source._context.clock))

    monkeypatch.setattr(StreamSource, "_read_log", lose_deletes)
    join(mesh)
    settle(mesh)

    assert lost
    assert {None} == {mesh.do(1, mesh.read, key) for key in KEYS}


@pytest.mark.slow
def test_a_host_repeats_its_offer_quickly_after_a_split(world, monkeypatch):
    offers = []
    monkeypatch.setattr(
        arrivals.Arrivals, "on_offered", lambda self, *_: offers.append(self)
    )
    mesh = world()
    mesh.start(2, hosts=2)
    split(mesh)
    mesh.simulator.heal()
    mesh.find_each_other()
    mesh.simulator.advance_until(lambda: bool(offers), within=10.0, every=0.01)
    mesh.simulator.advance(1.0)

    assert 8 <= offers.count(offers[0])


@pytest.mark.slow
def test_a_host_takes_no_partition_while_it_purges(lone, monkeypatch):
    first = lone.places["host-0"].store.shared.host
    is_second = property(lambda outbox: outbox._store.shared.host != first)
    monkeypatch.setattr(Outbox, "is_catching_up", is_second)

    join(lone)
    lone.simulator.advance(2.0)

    assert PARTITIONS == lone.held("host-0")


@pytest.mark.slow
@pytest.mark.parametrize(
    "is_valid", [False, pytest.param(True, marks=pytest.mark.release)]
)
def test_only_a_refused_entry_is_left_out_and_removed_from_the_backup(
    lone, arriving, monkeypatch, is_valid
):
    engine = lone.simulator.seats[1].machine
    (backfill,) = engine._replication.arrivals._backfills.values()
    version, rejected = backfill.merge.version, {}
    record = BlockRecord(arriving, b"theirs", version, 60.0, 0, 0)
    monkeypatch.setattr(f"{Backfill.__module__}.decode_block", lambda _: [record])
    backfill.merge.accepts = lambda *_: is_valid
    backfill._on_rejected = rejected.update

    list(backfill._store_checked(b""))

    stored = backfill._store.read_version(arriving, lone.hash(arriving))
    assert is_valid == (stored == version)
    assert is_valid == (arriving not in rejected)


@pytest.fixture
def claimant(lone):
    return lone.simulator.seats[0].machine._replication.arrivals


@pytest.mark.slow
def test_a_release_that_crosses_a_purge_is_claimed_again(lone, arriving, monkeypatch):
    source, receiver = (seat.machine for seat in lone.simulator.seats)
    claimant, refused = receiver._replication.arrivals, set()
    (peer,), running = claimant._list_hosts(), claimant._backfills.copy()
    more = source._manager.ownership.list_assigned()[:1]
    reply = encode_release(source._context, source._manager, 1, 7, more, refused=b"")
    monkeypatch.setattr(Outbox, "is_catching_up", True)

    claimant._on_released(peer, reply, refused.update)

    assert ({*more}, running) == (refused, claimant._backfills)


@pytest.mark.slow
def test_a_second_release_joins_the_backfill_that_is_running(lone, arriving):
    source, receiver = (seat.machine for seat in lone.simulator.seats)
    claimant = receiver._replication.arrivals
    (peer,) = claimant._list_hosts()
    more = source._manager.ownership.list_assigned()[:1]
    reply = encode_release(source._context, source._manager, 1, 7, more, refused=b"")

    claimant._on_released(peer, reply, lambda _refused: None)

    (backfill,) = claimant._backfills.values()
    assert {*more, partition_of(lone.hash(arriving))} <= {*backfill.merge.partitions}
    assert [] == backfill._list_other_merges()


@pytest.mark.parametrize(("lost_at", "waiting"), [(0.0, {5}), (1.0, set())])
def test_only_the_merge_with_a_stranger_waits_for_other_arrivals(
    claimant, lost_at, waiting
):
    peer = Mock(member=Mock(store=7))
    claimant._ownership.replication_enabled, claimant._finishing = True, {5}
    claimant._outbox.cursors.write(Cursor(7, lost_at=lost_at))

    assert waiting == claimant._list_unfinished(peer)


def test_a_partition_whose_stream_has_failed_can_be_claimed(claimant):
    promotions = claimant._promotions
    promotions.in_progress.update([5, 6])

    promotions.abandon([5])

    assert {6} == promotions.in_progress


@pytest.mark.slow
def test_a_host_is_not_taken_for_empty_because_one_of_its_workers_is_silent(
    world, monkeypatch
):
    claim, asked = Departures.claim, []

    def ignore_at_one_worker(departures, route, request):
        asked.append(departures)
        if departures is not asked[0]:
            claim(departures, route, request)

    monkeypatch.setattr(Departures, "claim", ignore_at_one_worker)
    monkeypatch.setattr(Promotions, "start", lambda _self, _all, _peers, then: then())
    monkeypatch.setattr(arrivals, "SILENCE_TIMEOUT", 2.0)
    mesh = world()
    mesh.start(2, hosts=1)
    for key in KEYS:
        mesh.do(0, mesh.write, key, b"old")

    mesh.add_worker("host-1")
    mesh.simulator.advance_until(lambda: mesh.held("host-1"), within=10.0, every=0.01)

    assert {b"old"} == {mesh.do(2, mesh.read, key) for key in KEYS}


@pytest.mark.slow
def test_calls_wait_afresh_once_their_host_has_taken_partitions_over(
    world, monkeypatch
):
    mesh = world()
    mesh.start(1, hosts=1)
    mesh.do(0, mesh.write, KEYS[0], b"old")
    with monkeypatch.context() as patch:
        patch.setattr(f"{StreamSource.__module__}._owes_backlog", lambda *_: True)
        join(mesh)
        mesh.simulator.advance(1.5)
    outages = mesh.runtime(mesh.simulator.seats[1]).outages
    outages[mesh.config.outage_timeout] = Outage(0.0, 0.0)

    mesh.simulator.advance_until(lambda: mesh.held("host-1"), within=2.0, every=0.005)

    assert {} == outages


@pytest.mark.slow
def test_a_new_host_waits_one_timeout_for_refused_partitions_before_it_opens(
    lone, monkeypatch
):
    monkeypatch.setattr(f"{StreamSource.__module__}._owes_backlog", lambda *_: True)
    join(lone)
    shared = lone.places["host-1"].store.shared

    lone.simulator.advance(0.8 * lone.config.request_timeout)
    assert not shared.is_opened

    lone.simulator.advance_until(lambda: shared.is_opened, within=2.0)
