"""A key that any method has removed stays removed, wherever it was kept."""

from __future__ import annotations

import pytest

from meshcache.codec.keys import full_key
from meshcache.errors import PeerUnavailable
from meshcache.hashing import PARTITIONS, key_hash
from meshcache.operations import invalidations
from meshcache.store.closures import CLOSURE_SECONDS
from meshcache.store.entries import Entries
from meshcache.wire.messages import Verb, When
from meshcache.wire.requests import DROP, INVALIDATE, READ, REPLICATE
from tests.engine.invalidation.test_outbox import call, operation, recover
from tests.engine.stalls import stop_backups
from tests.engine.world import Loader

pytestmark = pytest.mark.slow

NAMES = [f"price:{number}" for number in range(30)]


def encode(name):
    return full_key(b"c\0", name)[0]


def start(mesh, hosts=3, nodes=None):
    mesh.start(nodes or hosts, hosts)
    call(mesh, 0, "aset_many", dict.fromkeys([*NAMES, "kept"], "old"), tags=["red"])
    mesh.simulator.advance(1.5)
    return mesh


def name_on(mesh, host):
    return next(name for name in NAMES if mesh.host_of(encode(name)) == host)


def evict(mesh, name):
    """Take an entry out of its owner's index, as eviction does."""
    key = encode(name)
    store = mesh.places[mesh.host_of(key)].store
    memory = store.headers[key_hash(key) >> store.shift].obj
    Entries(store.shared, memory).remove(key, key_hash(key))


def delete_pattern(mesh, node, glob=b"price:*"):
    def begin(seat):
        region = mesh.cache(seat, "c", ttl=None).region
        globs = [b"c\0s" + glob]
        return invalidations.delete_matching(region, mesh.runtime(seat), b"c\0s", globs)

    return mesh.do(node, begin)


def write(verb, when):
    return lambda mesh, name: mesh.do(0, mesh.write, encode(name), b"\1", verb, when)


REMOVALS = {
    "touch": lambda mesh, name: call(mesh, 0, "atouch", name, 0),
    "replace": write(Verb.SET, When.SOMETHING),
    "incr": write(Verb.INCR, When.SOMETHING),
    "release": write(Verb.DELETE, When.SAME),
    "swap": write(Verb.SET, 12345),
    "pattern": lambda mesh, name: delete_pattern(mesh, 0, name.encode()),
}
every_removal = pytest.mark.parametrize("kind", REMOVALS)


@every_removal
def test_the_copies_and_near_entries_of_an_evicted_key_end(world, kind):
    mesh = start(world())
    name = name_on(mesh, "host-1")
    assert ["old"] * 9 == [call(mesh, node % 3, "aget", name) for node in range(9)]
    evict(mesh, name)
    assert ["old"] * 3 == [call(mesh, node, "aget", name) for node in range(3)]

    REMOVALS[kind](mesh, name)

    assert [None] * 3 == [call(mesh, node, "aget", name) for node in range(3)]


@pytest.mark.release_unless(kind=["touch"])
@every_removal
def test_a_restarted_host_does_not_bring_the_key_back(world, kind):
    mesh = start(world())
    name = name_on(mesh, "host-2")
    mesh.stop_host("host-2")
    mesh.simulator.advance_until(mesh.settled, within=30.0)

    REMOVALS[kind](mesh, name)
    mesh.add_worker("host-2")
    mesh.simulator.advance_until(mesh.settled, within=30.0)

    assert {*NAMES} - {name} == call(mesh, 0, "aget_many", NAMES).keys()


@pytest.mark.release_unless(kind=["touch"])
@every_removal
def test_the_backup_of_an_evicted_key_ends(world, monkeypatch, kind):
    mesh = start(world(replicas=1))
    name = name_on(mesh, "host-2")
    stop_backups(monkeypatch)
    evict(mesh, name)

    REMOVALS[kind](mesh, name)
    mesh.stop_host("host-2")
    mesh.simulator.advance(10.0)

    assert {*NAMES} - {name} == call(mesh, 0, "aget_many", NAMES).keys()


def test_a_pattern_reaches_the_other_side_of_a_split(world):
    mesh = start(world(), hosts=2)
    mesh.simulator.partition([0], [1])
    mesh.simulator.advance_until(lambda: mesh.held("host-0") == PARTITIONS, within=60.0)

    delete_pattern(mesh, 0)
    recover(mesh)

    for node in range(2):
        assert {"kept": "old"} == call(mesh, node, "aget_many", [*NAMES, "kept"])


@pytest.mark.parametrize(
    "delay",
    [
        0.0,
        pytest.param(0.03, marks=pytest.mark.release),
        pytest.param(0.06, marks=pytest.mark.release),
        pytest.param(0.1, marks=pytest.mark.release),
    ],
)
def test_a_pattern_finds_the_keys_of_a_draining_host(world, delay):
    mesh = start(world())
    mesh.drain_host("host-2")
    mesh.simulator.advance(delay)

    assert len(NAMES) == delete_pattern(mesh, 0)

    mesh.simulator.advance_until(mesh.settled, within=30.0)
    assert {"kept": "old"} == call(mesh, 1, "aget_many", [*NAMES, "kept"])


def test_a_load_that_overlaps_a_pattern_is_not_stored(world):
    mesh = start(world())
    mesh.begin(1, operation(mesh, "aget_or_load", "price:new", Loader(str, 1.0)))
    mesh.simulator.advance(0.1)

    delete_pattern(mesh, 0)
    mesh.simulator.advance(2.0)

    assert call(mesh, 1, "aget", "price:new") is None


INVALIDATIONS = {
    "pattern": lambda mesh: delete_pattern(mesh, 0, b"*"),
    "clear": lambda mesh: call(mesh, 0, "aclear"),
    "tag": lambda mesh: call(mesh, 0, "ainvalidate_tags", "red"),
}


def count_stored_loads(mesh, cache, invalidate):
    """Invalidate while loads run on both hosts; return how many are stored."""
    keys = [f"report:{number}" for number in range(6)]
    for key in keys:
        loading = "aget_or_load", key, Loader(str, 1.0)
        mesh.begin(1, operation(mesh, *loading, tags=["red"], name=cache))
    mesh.simulator.advance(0.1)
    invalidate(mesh)
    mesh.simulator.advance(1.0)
    return len(call(mesh, 0, "aget_many", keys, name=cache))


@pytest.mark.parametrize("kind", INVALIDATIONS)
@pytest.mark.parametrize(("cache", "expected"), [("c", 0), ("reports", 6)])
def test_an_invalidation_ends_only_its_own_caches_loads(world, kind, cache, expected):
    mesh = start(world(), hosts=2)

    assert expected == count_stored_loads(mesh, cache, INVALIDATIONS[kind])


def test_a_pattern_leaves_the_loads_with_another_prefix_alone(world):
    mesh = start(world(), hosts=2)

    assert 6 == count_stored_loads(mesh, "c", lambda mesh: delete_pattern(mesh, 0))


def test_the_first_write_after_a_restart_reaches_the_readers(world):
    mesh = start(world())
    name = name_on(mesh, "host-2")
    for value in ("first", "second"):
        call(mesh, 1, "aget", name)
        call(mesh, 0, "aset", name, value)
        assert value == call(mesh, 1, "aget", name)
        mesh.stop_host("host-2")
        mesh.simulator.advance_until(mesh.settled, within=30.0)
        mesh.add_worker("host-2")
        mesh.simulator.advance_until(mesh.settled, within=30.0)
        mesh.simulator.advance(3.0)


# --- backups ------------------------------------------------------------------------


def test_an_add_and_a_lock_survive_the_death_of_their_owner(world, monkeypatch):
    mesh = start(world(replicas=1))
    stop_backups(monkeypatch)

    def acquire(name):
        def begin(seat):
            lock = mesh.cache(seat, "c").lock(name)
            lock._region.rebind(mesh.runtime(seat))
            return lock.aacquire(blocking=False)

        return begin

    assert all(call(mesh, 0, "aadd", f"new {name}", 1) for name in NAMES)
    assert all(mesh.do(0, acquire(name)) for name in NAMES)
    mesh.stop_host("host-2")
    mesh.simulator.advance(10.0)

    assert not any(call(mesh, 1, "aadd", f"new {name}", 2) for name in NAMES)
    assert not any(mesh.do(1, acquire(name)) for name in NAMES)
    assert 0 == mesh.requests[READ]  # A token comes with its grant.


def test_the_readers_and_the_backup_are_told_in_one_round_trip(world, monkeypatch):
    mesh = start(world(replicas=1), hosts=4)
    steps, ask_hosts = [], mesh._ask_hosts
    for name in NAMES:
        for node in (1, 2, 3):
            call(mesh, node, "aget", name)
    monkeypatch.setattr(
        mesh, "_ask_hosts", lambda *args: (steps.append(args[1]), ask_hosts(*args))
    )

    call(mesh, 0, "adelete_many", NAMES)

    assert {DROP, REPLICATE} == {part.kind for part in steps[-1].parts}
    assert 2 == len(steps)


# --- broadcasts ---------------------------------------------------------------------


@pytest.mark.parametrize(
    "method",
    [("ainvalidate_tags", "red"), pytest.param(("aclear",), marks=pytest.mark.release)],
)
def test_a_broadcast_reaches_a_host_that_its_caller_has_not_heard_of(world, method):
    mesh = start(world(), hosts=2)
    mesh.lazy_hosts.add("job")  # Like an observer, it takes no partitions.
    job = mesh.add_worker("job")
    mesh.simulator.advance(1.0)
    call(mesh, job.index, "ainvalidate_tags", "other")
    held, hidden = [], [True]
    job.machine.cluster.apply = lambda effects, apply=job.machine.cluster.apply: (
        held.extend(effects) if hidden else apply(effects)
    )
    new = mesh.add_worker("host-2")
    mesh.simulator.advance_until(
        lambda: mesh.places["host-2"].store.has_entries, within=3
    )
    mesh.simulator.advance(0.3)

    done = mesh.begin(job.index, operation(mesh, *method, mode="raise"))
    mesh.simulator.advance(0.3)
    assert not done
    hidden.clear()
    mesh.runtime(job)._driver.post(
        lambda engine, _: engine.cluster.apply(held) or engine._pop_effects()
    )
    mesh.simulator.advance_until(lambda: bool(done), within=5.0)

    assert {} == call(mesh, new.index, "aget_many", NAMES)


def test_a_host_that_joins_waits_for_one_that_was_draining_already(world):
    mesh = start(world(outage_timeout=0))
    draining = mesh.simulator.seats[2]
    mesh.runtime(draining)._driver.post(lambda engine, now: engine.retire(now))
    draining.machine.manager.release_replicated = lambda *_: iter([1.0] * 100)
    mesh.simulator.advance(0.5)
    new = mesh.add_worker("host-3")
    mesh.simulator.advance(1.5)
    mesh.simulator.pause(draining.index, 2.0)

    with pytest.raises(PeerUnavailable):
        call(mesh, new.index, "ainvalidate_tags", "red", mode="raise")


def load_tagged(mesh, node, name):
    return call(mesh, node, "aget_or_load", name, lambda: "loaded", tags=["red"])


@pytest.mark.parametrize("method", [("ainvalidate_tags", "red"), ("aclear",)])
def test_no_load_is_stored_between_the_rounds_of_a_broadcast(world, method):
    mesh = start(world(request_timeout=8))
    names = [name_on(mesh, host) for host in ("host-0", "host-1")]
    mesh.simulator.pause(2, 1.0)
    done = mesh.begin(0, operation(mesh, *method, mode="raise"))
    mesh.simulator.advance(0.1)

    for node in (0, 1):
        assert ["loaded"] * 2 == [load_tagged(mesh, node, name) for name in names]
        assert {} == call(mesh, node, "aget_many", names)
    assert not done
    mesh.simulator.advance_until(lambda: bool(done), within=5.0)

    assert ["loaded"] * 2 == [load_tagged(mesh, 0, name) for name in names]
    assert 2 == len(call(mesh, 1, "aget_many", names))
    assert 4 == mesh.requests[INVALIDATE]


def test_a_tag_opens_again_if_its_caller_dies(world):
    mesh = start(world(request_timeout=8))
    name = name_on(mesh, "host-1")
    mesh.simulator.pause(2, 1.0)
    mesh.begin(0, operation(mesh, "ainvalidate_tags", "red"))
    mesh.simulator.advance(0.1)
    mesh.simulator.crash(0)

    mesh.simulator.advance(CLOSURE_SECONDS + 0.2)
    load_tagged(mesh, 1, name)

    assert "loaded" == call(mesh, 1, "aget", name)
