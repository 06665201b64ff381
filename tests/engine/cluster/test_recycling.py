"""A process that joins or leaves a running host disturbs nobody."""

from __future__ import annotations

from collections import Counter

import pytest

from meshcache.codec.keys import full_key
from meshcache.engine.cluster.hosts import Hosts
from meshcache.engine.cluster.router import MEETING_SECONDS
from meshcache.engine.cluster.stability import IDLE_DELAY, STABLE_DELAY
from meshcache.model import State
from meshcache.store.shared import Role
from meshcache.wire.messages import Gossip
from meshcache.wire.replication import AnnounceTerm
from tests.engine.calls import KEYS, OLD, bind, call, count_messages, settle

pytestmark = pytest.mark.slow


def test_a_recycled_worker_causes_a_few_messages_for_each_of_24_engines(world):
    mesh = world(replicas=1)
    mesh.start(24, hosts=3)
    mesh.simulator.advance(8.0)
    began = count_messages(mesh)
    mesh.simulator.advance(6.0)
    before = count_messages(mesh)
    mesh.find_each_other = lambda: None  # Only the new worker looks for the others.

    mesh.simulator.leave(21)
    mesh.simulator.advance(1.0)
    new, seats = mesh.add_worker("host-0"), mesh.simulator.running()
    siblings = [seat.address for seat in seats if seat.host == new.host]
    seeds = [*(seat.address for seat in seats[:3]), *siblings]
    mesh._apply(new, new.machine.update_seeds(seeds, mesh._now(new), siblings))
    mesh.simulator.advance(5.0)

    assert mesh.settled()
    caused = count_messages(mesh) - before - (before - began)
    assert caused.total() <= 6 * 24


def test_a_new_process_leaves_the_copies_of_its_host_alone(world):
    mesh = world()
    mesh.start(3, hosts=3)
    mesh.simulator.advance(10.0)
    call(mesh, "host-1", "aset_many", OLD)
    for _ in range(3):
        assert OLD == call(mesh, "host-0", "aget_many", KEYS)

    new = mesh.add_worker("host-0")
    mesh.simulator.advance(0.5)
    mesh.simulator.partition([0, new.index], [1, 2])

    assert OLD == mesh.do(new.index, bind(mesh, "aget_many", KEYS))


def test_a_new_worker_keeps_a_host_whose_new_worker_it_has_yet_to_meet(world):
    mesh = world()
    mesh.start(2, hosts=2)
    call(mesh, "host-0", "aset_many", OLD)
    simulator, old = mesh.simulator, mesh.simulator.seats[1].machine.me
    ours = mesh.add_worker("host-0")
    simulator.advance(0.3)
    simulator.partition([ours.index], [0, 1])
    simulator.partition([ours.index], [mesh.add_worker("host-1").index])
    simulator.advance(0.3)
    simulator.leave(1)
    news = Gossip(simulator.seats[0].machine.me, (old._replace(state=State.LEFT),))

    mesh._apply(ours, ours.machine.receive(news, "", simulator.now + ours.clock))
    simulator.advance(0.2)

    assert old.store in mesh.places["host-0"].store.shared.read_hosts()
    simulator.heal()
    settle(mesh)
    assert OLD == call(mesh, "host-0", "aget_many", KEYS)


def test_a_new_worker_that_is_the_last_to_stop_hands_over_at_once(world):
    mesh = world()
    mesh.start(2, hosts=2)
    call(mesh, "host-0", "aset_many", OLD)
    simulator, new = mesh.simulator, mesh.add_worker("host-1")
    simulator.advance(0.3)
    simulator.leave(1)
    simulator.advance(0.05)

    mesh._apply(new, new.machine.retire(mesh._now(new)))
    simulator.advance(1.0)  # Apache kills it after 3 s.
    simulator.crash(new.index)

    settle(mesh)
    assert OLD == call(mesh, "host-0", "aget_many", KEYS)


@pytest.mark.parametrize("age", [0.005, 0.02])
def test_a_new_worker_takes_over_from_a_host_that_stops_just_as_they_meet(world, age):
    mesh = world()
    mesh.start(2, hosts=2)
    mesh.simulator.advance(2.5)
    call(mesh, "host-0", "aset_many", OLD)
    mesh.add_worker("host-0")
    mesh.simulator.advance(age)  # It is still computing its first table.

    mesh.simulator.leave(0)
    mesh.drain_host("host-1")

    settle(mesh)
    assert OLD == call(mesh, "host-0", "aget_many", KEYS)


@pytest.fixture
def site(world):
    """Three hosts of two workers, with backups. A new worker has no seeds yet."""
    mesh = world(replicas=1)
    mesh.start(6, hosts=3)
    mesh.simulator.advance(4.0)
    call(mesh, "host-0", "aset_many", OLD)
    mesh.discover, mesh.find_each_other = mesh.find_each_other, lambda: None
    return mesh


def find_key(mesh):
    """Return a key of host-0 with its backup on host-1, and its full form."""
    keys = ((key, full_key(b"c\0", key)[0]) for key in KEYS)
    owned = (pair for pair in keys if mesh.host_of(pair[1]) == "host-0")
    return next(pair for pair in owned if read_version(mesh, "host-1", pair[1]))


def read_version(mesh, host, key):
    now = mesh._now(mesh.simulator.seats[mesh.node_on(host)])
    entry = mesh.places[host].store.get_any_state(key, now)
    return entry.version if entry else None


def list_terms(mesh):
    """Return each host's term, which every skip raises."""
    return [place.store.backups.term for place in mesh.places.values()]


@pytest.mark.parametrize("delay", [0.0, 2.5])
@pytest.mark.parametrize("is_job", [False, True])
def test_the_first_write_of_a_new_process_waits_for_its_backup(site, is_job, delay):
    (key, full), terms = find_key(site), list_terms(site)
    site.lazy_hosts = {"host-0"} if is_job else set()
    new, sibling = site.add_worker("host-0"), site.simulator.seats[0].machine.me
    # It can ask either sibling for a skip, but knows no other host.
    for member in (sibling, site.simulator.seats[3].machine.me):
        new.machine.cluster.peers.update(member)
    site.simulator.after(delay, site.discover)

    site.do(new.index, bind(site, "aset", key, "new"))

    assert read_version(site, "host-0", full) == read_version(site, "host-1", full)
    assert terms == list_terms(site)


def test_a_new_worker_gives_up_a_backup_host_that_it_never_meets(site):
    (key, _), began = find_key(site), site.simulator.now
    new = site.add_worker("host-0")
    for index in (0, 3, 1, 2, 4, 5):
        site.simulator.crash(index)

    site.do(new.index, bind(site, "aset", key, "new"))

    assert site.simulator.now - began < MEETING_SECONDS + site.config.request_timeout


def test_a_new_worker_does_not_wait_for_a_backup_host_that_it_saw_leave(site):
    (key, _), simulator = find_key(site), site.simulator
    new = site.add_worker("host-0")
    site.discover()
    simulator.advance(0.3)
    for index in (0, 3, 1, 4):  # No older sibling is left to record the loss.
        simulator.leave(index)
        simulator.advance(0.1)
    began = simulator.now

    assert site.do(new.index, bind(site, "aset", key, "new"))

    assert simulator.now - began < site.config.request_timeout / 2


def test_a_new_worker_skips_no_backup_behind_the_back_of_a_third_host(site):
    key, _ = find_key(site)
    owner, backup, third = (site.places[f"host-{n}"].store for n in range(3))
    term, new = owner.backups.term, site.add_worker("host-0")
    site.stop_host("host-1")
    new.machine.silences.mark(backup.shared.host, site._now(new), is_silent=True)
    for index in (0, 3):
        site.simulator.pause(index, 2.0)
    owner.shared.write_role(Role.BACKUP, 0, 0.0)  # The sender has just left.
    site.simulator.after(0.2, site.discover)

    site.do(new.index, bind(site, "aset", key, "new"))

    assert term < owner.backups.term == third.backups.find_row(owner.shared.host).term


def test_a_new_worker_does_not_accuse_a_host_that_it_has_yet_to_meet(site):
    owner, backup = (site.places[f"host-{n}"].store for n in range(2))
    new = site.add_worker("host-2")
    question = AnnounceTerm(
        1,
        new.machine.me.epoch,
        store=owner.shared.host,
        term=owner.backups.term + 1,
        is_current=True,
        silent=backup.shared.host,
        has_failed=False,
        first_term=owner.backups.first_term,
    )

    (reply,) = new.machine.receive(question, "", site._now(new))

    assert not reply.message.has_failed


@pytest.mark.parametrize("event", ["leave", "crash", "start"])
def test_the_removal_of_an_engine_reaches_a_backup_while_workers_change(site, event):
    (_, full), terms, simulator = find_key(site), list_terms(site), site.simulator
    seat = simulator.seats[0]
    if event == "start":
        seat = site.add_worker("host-0")
        simulator.after(0.2, site.discover)
    else:
        chosen = seat.machine.cluster.peers.choose(
            simulator.seats[1].machine.me.host_id
        )
        (worker,) = (s for s in simulator.seats if s.address == chosen.member.address)
        getattr(simulator, event)(worker.index)
    versions = {full: read_version(site, "host-0", full) + 1}

    site._apply(seat, seat.machine.tick(site._now(seat)))
    done = site.run_task(
        seat.index, seat.machine.replication.terms.remove_entries(versions)
    )
    simulator.advance_until(lambda: done, within=2.0)

    assert None is read_version(site, "host-1", full)
    assert terms == list_terms(site)


def test_a_recycled_worker_leaves_the_other_nodes_idle(site, monkeypatch):
    site.simulator.advance(STABLE_DELAY + IDLE_DELAY)
    site.simulator.leave(0)
    site.simulator.advance(1.0)
    new, checks = site.add_worker("host-0"), Counter()
    site.discover()
    site.simulator.advance(1.0)
    monkeypatch.setattr(Hosts, "reconcile", lambda hosts: checks.update([hosts]))

    site.simulator.advance(IDLE_DELAY)

    del checks[new.machine.cluster.hosts]
    assert [1] * 5 == [*checks.values()]
