"""No host answers for a partition before it has the entries, or from a bad backup."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from meshcache.engine.replication import arrivals, claims
from meshcache.engine.replication.backfill import Backfill
from meshcache.engine.replication.follower import Follower
from meshcache.engine.replication.merging import ReleasedPartitions, encode_release
from meshcache.engine.replication.source import (
    RECEIVER_STALL_TIMEOUT,
    Departures,
    StreamSource,
)
from meshcache.engine.replication.terms import Terms
from meshcache.hashing import PARTITIONS, partition_of
from meshcache.runtime.runtime import Outage
from meshcache.store.partitions import State, pack, unpack
from meshcache.store.recovery.cursors import Cursor
from meshcache.store.recovery.outbox import Outbox
from meshcache.store.recovery.purge import remove_keys
from meshcache.wire.blocks import LOGGED, BlockRecord
from meshcache.wire.messages import ClaimPartitions, Status, Verb, When
from meshcache.wire.replication import SNAPSHOT_DONE
from tests.engine.calls import settle, start
from tests.engine.invalidation.test_outbox import split
from tests.engine.stalls import claim_without_copying, returning
from tests.engine.sweep import Hold

KEYS = [b"c\0%d" % number for number in range(20)]


@pytest.fixture
def lone(world, monkeypatch):
    """One host with entries. The next one claims its share before it is copied."""
    claim_without_copying(monkeypatch)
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
    departures = Departures(engine.context, engine.manager, engine.cluster)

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
        patch.setattr(Backfill, "fetch", returning((arriving,)))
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
    engines = mesh.simulator.seats[0].machine, sibling.machine
    (idle,) = (each for each in engines if not each.replication.sender_role.is_held)
    before = shared.backed_up, bytes(idle.recovery.ledger._backups)

    idle.replication.backups.plan.record_progress(changed=True)

    assert before[0] > 0
    assert before == (shared.backed_up, bytes(idle.recovery.ledger._backups))


def test_a_stranded_partition_is_dropped_when_its_handover_stalls(lone):
    manager = lone.simulator.seats[0].machine.manager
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
    source = StreamSource(engine.context, engine.manager, engine.cluster)
    engine.manager.ownership.replication_enabled = replication_enabled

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
    manager = lone.simulator.seats[0].machine.manager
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
        backfills = lone.simulator.seats[1].machine.replication.arrivals.backfills
        are_known.append(backfill in backfills.running.values())
        return receive(backfill, release)

    monkeypatch.setattr(Backfill, "receive", record)
    join(lone)
    lone.simulator.advance_until(lambda: bool(are_known), within=10.0)

    assert all(are_known)


@pytest.mark.slow
def test_an_answered_claim_ends_the_silence_of_a_host(world, monkeypatch):
    monkeypatch.setattr(claims, "SILENCE_TIMEOUT", 2.0)
    mesh = world()
    mesh.start(2, hosts=2)
    engine = mesh.simulator.seats[0].machine
    engine.liveness.ask_port = None  # A host whose port answers gets more time.
    claim = engine.replication.arrivals.claims.claim_from_all

    for is_lost in True, False, True:
        held = Hold(mesh, *[ClaimPartitions] * is_lost)
        answers = mesh.run_task(0, claim({7}, set(), None))
        mesh.simulator.advance(1.2)
        held.held.clear()
        held.release()

    assert [{7}] == [*answers[0].refusals.values()]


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
    (backfill,) = engine.replication.arrivals.backfills.running.values()
    version, rejected = backfill.merge.version, {}
    record = BlockRecord(arriving, b"theirs", version, 60.0, LOGGED)
    backfill.merge.accepts = lambda *_: is_valid
    # As after a split, each entry is checked.
    backfill.merge.find_backlog = lambda: Cursor(7)
    monkeypatch.setattr(
        Terms,
        "remove_entries",
        lambda _, versions, **__: iter(rejected.update(versions) or ()),
    )

    list(backfill.store([record.encode()]))

    stored = engine.manager.store.read_version(arriving, lone.hash(arriving))
    assert is_valid == (stored == version)
    assert is_valid == (arriving not in rejected)


@pytest.fixture
def claimant(lone):
    return lone.simulator.seats[0].machine.replication.arrivals


def release_one_more(mesh):
    """Return the partition, what host-1 has left of its release, and its backfills."""
    source, receiver = (seat.machine for seat in mesh.simulator.seats)
    more = source.ownership.list_assigned()[:1]
    reply = encode_release(source.context, source.manager, 1, 7, more, refused=b"")
    backfills, release = (
        receiver.replication.arrivals.backfills,
        ReleasedPartitions.decode(reply),
    )
    before = backfills.running.copy()
    (left,) = mesh.run_task(1, backfills.accept(source.me.host_id, release, set()))
    assert before == backfills.running
    return {*more}, left, backfills


@pytest.mark.slow
def test_a_release_that_crosses_a_purge_is_claimed_again(lone, arriving, monkeypatch):
    monkeypatch.setattr(Outbox, "is_catching_up", True)

    more, left, _ = release_one_more(lone)

    assert more == left


@pytest.mark.slow
def test_a_second_release_joins_the_backfill_that_is_running(lone, arriving):
    more, _, backfills = release_one_more(lone)

    (backfill,) = backfills.running.values()
    assert {*more, partition_of(lone.hash(arriving))} <= {*backfill.merge.partitions}


@pytest.mark.parametrize(("lost_at", "waiting"), [(0.0, {5}), (1.0, set())])
def test_only_the_merge_with_a_stranger_waits_for_other_arrivals(
    lone, claimant, lost_at, waiting
):
    engine, peer = lone.simulator.seats[0].machine, Mock(member=Mock(store=7))
    engine.ownership.replication_enabled = True
    claimant.backfills.finishing.add(5)
    engine.recovery.outbox.cursors.write(Cursor(7, lost_at=lost_at))

    assert waiting == claimant.backfills.list_unfinished(peer)


def test_a_partition_whose_stream_has_failed_can_be_claimed(claimant):
    promotions = claimant.promotions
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
    claim_without_copying(monkeypatch)
    monkeypatch.setattr(claims, "SILENCE_TIMEOUT", 2.0)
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
