"""Merges after a split keep the data, and every invalidation whose history is known."""

from __future__ import annotations

import pytest

from meshcache.codec.keys import full_key
from meshcache.engine.replication import merging, replication
from meshcache.engine.replication.backfills import Backfills
from meshcache.engine.replication.source import Departures
from meshcache.hashing import PARTITIONS
from meshcache.store.partitions import State
from meshcache.store.recovery.lineage import Lineage
from meshcache.store.stream import StreamReader
from meshcache.wire.recovery import PartitionsReleased
from meshcache.wire.replication import AssignBackups
from tests.engine.calls import settle
from tests.engine.invalidation.test_outbox import KEYS, call, count_old, fill, recover
from tests.engine.sweep import Hold

pytestmark = pytest.mark.slow


def isolate_host_2(world, **settings):
    mesh = fill(world(**settings), 3, 3)
    mesh.simulator.partition([2], [0, 1])
    mesh.simulator.advance_until(
        lambda: (
            mesh.held("host-0") + mesh.held("host-1")
            == mesh.held("host-2")
            == PARTITIONS
        ),
        within=60.0,
        every=0.5,
    )
    return mesh


@pytest.mark.parametrize(
    "guarded", [True, pytest.param(False, marks=pytest.mark.release)]
)
@pytest.mark.parametrize(
    "declared_dead", [True, pytest.param(False, marks=pytest.mark.release)]
)
def test_deletes_hold_if_their_owner_dies_in_the_split(
    world, monkeypatch, declared_dead, guarded
):
    if not guarded:
        monkeypatch.setattr(merging, "_was_missed", lambda *_: False)
        monkeypatch.setattr(replication, "find_unmerged", lambda *_: [])
    mesh = isolate_host_2(world)
    call(mesh, 0, "adelete_many", KEYS, mode="raise")
    mesh.stop_host("host-1", silent=True)
    survivors = count_old(mesh, 0, "other")
    mesh.simulator.advance(20.0 if declared_dead else 0.0)
    recover(mesh)

    assert (count_old(mesh, 0) == 0) == guarded
    assert count_old(mesh, 0, "other") > survivors


@pytest.mark.parametrize(("silence", "is_kept"), [(0.0, True), (2.0, False)])
def test_a_host_that_was_just_heard_may_refute_its_death_during_a_reunion(
    world, monkeypatch, silence, is_kept
):
    mesh = fill(world(), 3, 3)
    seat, accused, _ = mesh.simulator.seats
    cluster = seat.machine.cluster
    with monkeypatch.context() as moment:
        moment.setattr(replication, "find_unmerged", lambda *_: [*range(PARTITIONS)])
        moment.setattr(type(cluster.peers), "list_on_host", lambda *_: [])
        last_contact = seat.machine.context.now - silence
        cluster.hosts.losing.emit(accused.machine.me.store, last_contact)
    mesh.simulator.advance(5.0)

    assert count_old(mesh, 0) == (len(KEYS) if is_kept else 0)


@pytest.mark.parametrize("replicas", [0, pytest.param(1, marks=pytest.mark.release)])
def test_a_death_as_soon_as_a_reunion_has_settled_costs_no_other_entries(
    world, replicas
):
    mesh = fill(world(replicas=replicas), 3, 3)
    simulator = mesh.simulator
    at_risk = [k for k in KEYS if mesh.host_of(full_key(b"c\0", k)[0]) == "host-1"]
    mesh.stop_host("host-2")
    simulator.advance(20.0)
    mesh.add_worker("host-2")
    simulator.advance_until(mesh.settled, within=30.0)
    simulator.advance_until(
        lambda: all(seat.machine.is_protected for seat in simulator.running()),
        within=10.0,
    )
    mesh.stop_host("host-1", silent=True)
    simulator.advance(20.0)

    assert count_old(mesh, 0) == len(KEYS) - (0 if replicas else len(at_risk))


def test_a_host_that_shuts_down_during_a_split_costs_no_data(world):
    mesh = isolate_host_2(world)
    call(mesh, 1, "adelete_many", KEYS, mode="raise")
    seat = mesh.simulator.seats[1]
    mesh._apply(seat, seat.machine.retire(mesh._now(seat)))
    mesh.simulator.advance(5.0)
    mesh.simulator.leave(1)
    mesh.simulator.advance(2.0)
    recover(mesh)

    assert count_old(mesh, 2) == 0
    assert count_old(mesh, 2, "other") == len(KEYS)


def test_a_host_that_joins_in_a_split_gets_earlier_tags_of_the_other_side(world):
    mesh = isolate_host_2(world)
    call(mesh, 2, "ainvalidate_tags", "red", mode="raise")
    mesh.simulator.advance(2.0)
    mesh.simulator.start(seeds=())
    mesh.simulator.partition([3], [2])
    mesh.find_each_other()
    mesh.simulator.advance(5.0)
    recover(mesh)

    assert count_old(mesh, 3) == 0
    assert count_old(mesh, 3, "other") == len(KEYS)


@pytest.mark.release
def test_a_claim_that_crosses_the_end_of_a_merge_costs_no_data(world, monkeypatch):
    mesh = isolate_host_2(world, replicas=1)
    call(mesh, 2, "aset_many", dict.fromkeys(KEYS, "old"), name="late", mode="raise")
    finish, crossed = Backfills.finish, set()
    engines = {
        s.machine.replication.arrivals.backfills: s.machine
        for s in mesh.simulator.seats
    }

    def claim_again_and_finish(backfills, host_id):
        if (backfills, host_id) not in crossed:
            crossed.add((backfills, host_id))
            engine = engines[backfills]
            claims = engine.replication.arrivals.claims
            engine.context.run(claims.claim_from_all(set(), {host_id}, None))
        return finish(backfills, host_id)

    monkeypatch.setattr(Backfills, "finish", claim_again_and_finish)
    recover(mesh)

    assert count_old(mesh, 0, "late") == len(KEYS)


@pytest.mark.parametrize(
    "guarded", [True, pytest.param(False, marks=pytest.mark.release)]
)
def test_a_claim_that_crosses_the_end_of_a_handover_costs_no_data(
    world, monkeypatch, guarded
):
    if not guarded:
        monkeypatch.setattr(Lineage, "has_receipt", lambda *_: False)
    on_taken, serve_claim, delayed = Departures.on_taken, Departures.claim, []

    def claim_and_catch_up(departures, route, request):
        serve_claim(departures, route, request)
        for arguments in delayed:
            on_taken(*arguments)

    # The confirmations wait at a busy worker, while its sibling offers the partitions.
    monkeypatch.setattr(Departures, "on_taken", lambda *args: delayed.append(args))
    monkeypatch.setattr(Departures, "claim", claim_and_catch_up)
    mesh = fill(world(), 1, 1)
    mesh.simulator.start(1)
    mesh.find_each_other()
    mesh.simulator.advance_until(
        lambda: mesh.states("host-0")[State.LEAVING], within=5.0
    )
    recover(mesh)

    assert (count_old(mesh, 1) == len(KEYS)) == guarded


@pytest.mark.release
def test_a_host_that_returns_and_dies_in_the_merge_takes_no_key_with_it(
    world, monkeypatch
):
    mesh = isolate_host_2(world, replicas=1)
    call(mesh, 2, "aset_many", dict.fromkeys(KEYS, "new"))
    with monkeypatch.context() as patch:
        patch.setattr(
            StreamReader, "read_snapshot", lambda _s, _b, _n, at, *_, **__: at
        )
        mesh.simulator.heal()
        mesh.find_each_other()
        mesh.simulator.advance_until(
            lambda: State.ARRIVING in mesh.states("host-0"), within=30.0
        )
        mesh.stop_host("host-2")
    settle(mesh)

    assert {*KEYS} == call(mesh, 0, "aget_many", KEYS).keys()


@pytest.mark.parametrize("replicas", [0, 1])
@pytest.mark.parametrize("have_met", [True, False])
def test_no_key_of_a_side_misses_while_its_release_is_on_the_way(
    world, replicas, have_met
):
    mesh = world(replicas=replicas)
    simulator, missed, held_for = mesh.simulator, [], 0
    if have_met:
        mesh.start(2, 2)
    else:
        simulator.start(2, hosts=2)

    def get_cache(seat):
        return mesh.cache(seat, "c", near_ttl=0)

    async def visit(seat, key):
        missed.append(await get_cache(seat).aget((seat.host, key)) is None)

    async def log_in(seat):
        await get_cache(seat).aset_many({(seat.host, key): 1 for key in range(40)})

    simulator.partition([0], [1])
    simulator.advance(20)
    for host in range(2):
        mesh.do(host, log_in)
    releases = Hold(mesh, PartitionsReleased)
    simulator.heal()
    mesh.find_each_other()
    for step in range(400):
        for host in range(2):
            mesh.begin(host, visit, step % 40)
        simulator.advance(0.005)
        if (held_for := held_for + bool(releases.held)) == 30:
            releases.release()
    simulator.advance(1)

    assert releases.is_released
    assert [False] * 800 == missed


def add_host_without_backups(world):
    """Add a second host, and hold back its requests for backups."""
    mesh = world(replicas=1)
    mesh.start(1, 1)
    assignments = Hold(mesh, AssignBackups, by="host-1")
    mesh.simulator.start(1, hosts=2)
    mesh.find_each_other()
    return mesh, assignments


def test_a_new_host_gets_its_backups_while_its_source_keeps_offering(world):
    mesh, assignments = add_host_without_backups(world)
    simulator = mesh.simulator
    simulator.advance(4)
    assert mesh.states("host-0")[State.LEAVING]

    # On a host that is short of CPU, some claim is always under way.
    releases = Hold(mesh, PartitionsReleased)
    simulator.advance_until(lambda: bool(releases.held), within=2)
    assert not mesh.states("host-1")[State.ARRIVING]
    assignments.release()

    simulator.advance_until(mesh.settled, within=2)


def test_an_offer_of_what_was_handed_over_delays_no_miss(world):
    mesh, assignments = add_host_without_backups(world)
    simulator = mesh.simulator
    simulator.advance_until(lambda: bool(assignments.held), within=4)
    simulator.advance_until(lambda: not mesh.states("host-1")[State.ARRIVING], within=2)
    key, releases = mesh.key_on("host-1"), Hold(mesh, PartitionsReleased)
    simulator.advance_until(lambda: bool(releases.held), within=4)

    answers = mesh.begin(mesh.node_on("host-1"), mesh.read, key)
    simulator.advance(0.05)

    assert [None] == answers


@pytest.mark.parametrize(("has_restarted", "claims"), [(True, 1), (False, 2)])
def test_a_dormant_side_or_one_whose_release_is_late_does_not_miss(
    world, has_restarted, claims
):
    mesh = world(replicas=int(has_restarted))
    simulator, keys = mesh.simulator, range(40)

    async def write(seat):
        await mesh.cache(seat, "c", ttl=None).aset_many(dict.fromkeys(keys, 1))

    async def count(seat):
        return len(await mesh.cache(seat, "c", ttl=None).aget_many(keys))

    simulator.start(2, hosts=2)
    simulator.partition([0], [1])
    simulator.advance(20)
    mesh.do(1, write)
    releases = Hold(mesh, PartitionsReleased, by="host-1")
    simulator.heal()
    if has_restarted:
        mesh.stop_host("host-1")
        simulator.advance(1)
        mesh.add_worker("host-1")
    mesh.find_each_other()
    simulator.advance_until(lambda: len(releases.held) == claims, within=5)

    counts = mesh.begin(0, count)
    simulator.advance(0.1)
    releases.release()
    simulator.advance(2)

    assert [len(keys)] == counts
