"""Guards against old values that only a rare size or order of events needs."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from meshcache.engine.cluster.upstreams import Upstreams
from meshcache.engine.invalidation.backlog import Backlogs
from meshcache.engine.recovery import restarts
from meshcache.engine.recovery.pauses import Standings
from meshcache.errors import PeerTimeout, PeerUnavailable
from meshcache.operations.remote import copies
from meshcache.operations.remote.leases import try_acquire_remote
from meshcache.results import Granted
from meshcache.store.store import Store
from meshcache.wire.messages import Verb
from tests.engine.calls import KEYS, OLD, call, settle, start
from tests.engine.world import EPOCH_NS

pytestmark = pytest.mark.slow


@pytest.fixture
def world(world):
    """Calls give up after one timeout, so that the outbox gets their records."""
    return partial(world, outage_timeout=0)


def test_a_write_drops_more_copies_than_fit_in_one_request(world, monkeypatch):
    monkeypatch.setattr(copies, "MAX_DROP_RECORDS", 4)
    mesh, new = start(world), dict.fromkeys(KEYS, "new")
    call(mesh, "host-0", "aset_many", OLD)
    assert OLD == call(mesh, "host-1", "aget_many", KEYS)
    call(mesh, "host-0", "aset_many", new)

    assert new == call(mesh, "host-1", "aget_many", KEYS)


def test_a_reader_keeps_no_copy_that_the_owner_has_not_granted(world, monkeypatch):
    mesh, new = start(world), dict.fromkeys(KEYS, "new")
    call(mesh, "host-0", "aset_many", OLD)
    monkeypatch.setattr(Store, "grant_copy", lambda *_: False)
    assert OLD == call(mesh, "host-1", "aget_many", KEYS)
    call(mesh, "host-0", "aset_many", new)

    assert new == call(mesh, "host-1", "aget_many", KEYS)


def test_a_host_that_may_have_missed_invalidations_reads_no_copy(world):
    mesh = start(world)
    key = mesh.key_on("host-0")
    mesh.do(0, mesh.write, key, b"old")
    assert b"old" == mesh.do(1, mesh.read, key)

    async def read_copy(seat):
        return copies.read_copy(mesh.runtime(seat), key, mesh.hash(key))

    assert b"old" == mesh.do(1, read_copy).value
    mesh.places["host-1"].store.shared.trusted_until = 1.0
    assert mesh.do(1, read_copy) is None


def clear_during_an_outage(mesh):
    """Clear on host-0 while it cannot reach host-2, and then end the outage."""

    async def clear(seat):
        with pytest.raises((PeerTimeout, PeerUnavailable)):
            await mesh.cache(seat, "c", on_unreachable="raise").aclear()

    call(mesh, "host-0", "aset_many", OLD)
    mesh.simulator.partition([0, 1], [2])
    mesh.do(0, clear)
    mesh.simulator.heal()


def test_copies_made_before_a_late_clear_arrives_end_with_it(world, monkeypatch):
    mesh = start(world)
    with monkeypatch.context() as patch:
        patch.setattr(Backlogs, "send_all", lambda *_: None)
        clear_during_an_outage(mesh)
        mesh.simulator.advance(3.0)
        assert call(mesh, "host-2", "aget_many", KEYS), "the clear has arrived"
        assert {} == call(mesh, "host-0", "aget_many", KEYS)
    pending = mesh.runtime(mesh.simulator.seats[0]).recovery.pending
    mesh.simulator.advance_until(lambda: not pending, within=5.0, every=0.001)

    assert {} == call(mesh, "host-0", "aget_many", KEYS)


def test_delivering_a_late_clear_keeps_the_backups(world):
    mesh = start(world, replicas=1)
    before = mesh.states("host-0")
    clear_during_an_outage(mesh)
    for _ in range(100):
        mesh.simulator.advance(0.02)
        assert before == mesh.states("host-0")

    assert {} == call(mesh, "host-2", "aget_many", KEYS)


def test_an_engine_invalidates_up_to_the_fastest_clock(world, monkeypatch):
    mesh = start(world, skew={"host-2": 30.0})
    call(mesh, "host-0", "aset_many", OLD, tags=["tag"])
    mesh.simulator.advance(1.0)
    newest = mesh.places["host-2"].store.new_version(
        EPOCH_NS + int(1e9 * (mesh.simulator.now + 30))
    )
    monkeypatch.setattr(Upstreams, "find_all", lambda _: None)  # No direct requests.
    call(mesh, "host-0", "ainvalidate_tags", "tag")

    assert all(each.store.shared.tag_version > newest for each in mesh.places.values())


def test_a_batch_that_refreshes_a_value_does_not_accept_its_copy(world):
    mesh = start(world)
    key = mesh.key_on("host-0")
    mesh.do(0, mesh.write, key, b"old")
    assert b"old" == mesh.do(1, mesh.read, key)

    def refresh(seat):
        runtime, located = mesh.runtime(seat), (key, mesh.hash(key))
        version = copies.read_copy(runtime, *located).version
        return (yield from try_acquire_remote(runtime, [located], 5.0, (), [version]))

    assert [Granted] == [*map(type, mesh.do(1, refresh))]


def test_an_increment_whose_connection_breaks_is_not_repeated(world, monkeypatch):
    mesh = start(world)
    key = mesh.key_on("host-0")
    mesh.do(1, mesh.write, key, b"old")
    ask_host, sent = mesh._ask_host, []

    def lose_reply(seat, part, until, done):
        sent.append(part)
        unanswered = replace(part)
        ask_host(seat, unanswered, until, lambda _: done(part.reply_if_lost))

    monkeypatch.setattr(mesh, "_ask_host", lose_reply)
    result = mesh.do(1, mesh.write, key, b"", Verb.INCR)

    assert (1, True) == (len(sent), result.unknown)


def test_a_host_that_wakes_from_a_long_pause_serves_no_replaced_value(world):
    mesh = start(world)
    call(mesh, "host-0", "aset_many", OLD)
    mesh.simulator.pause(2, 15.0)
    wakes_at = mesh.simulator.now + 15.0
    mesh.simulator.advance(13.0)
    assert not call(mesh, "host-0", "aset_many", dict.fromkeys(KEYS, "new"))
    mesh.simulator.advance(wakes_at - mesh.simulator.now)

    assert "old" not in call(mesh, "host-2", "aget_many", KEYS).values()


def test_a_late_verdict_does_not_discard_what_a_sibling_has_kept(world, monkeypatch):
    mesh = start(world)
    call(mesh, "host-0", "aset_many", OLD)
    mesh.stop_host("host-2")
    settle(mesh)
    collect, askers = Standings.collect, []

    def get_no_replies_at_first_worker(standings, *arguments):
        askers.append(standings)
        if standings is not askers[0]:
            return (yield from collect(standings, *arguments))
        while mesh.places["host-2"].store.shared.is_restarting:
            yield 1e-4
        # A worker that gets no replies discards the store when it gives up.
        monkeypatch.setattr(restarts, "GIVE_UP_SECONDS", 0.0)
        monkeypatch.setattr(restarts, "EARLIEST_VERDICT", 0.0)
        return None

    monkeypatch.setattr(Standings, "collect", get_no_replies_at_first_worker)
    late = mesh.add_worker("host-2")
    mesh.simulator.advance_until(lambda: askers, within=5, every=0.001)
    mesh.add_worker("host-2")
    settle(mesh)

    assert not late.machine.recovery.outbox.gap_at
    assert OLD == call(mesh, "host-2", "aget_many", KEYS)
