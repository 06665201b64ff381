"""A replayed invalidation removes stale entries, and keeps newer ones."""

from __future__ import annotations

from asyncio import CancelledError
from functools import partial
from types import coroutine

import pytest

from meshcache.codec.keys import full_key
from meshcache.engine.invalidation.backlog import Backlogs
from meshcache.engine.invalidation.incoming import apply_record
from meshcache.errors import PeerUnavailable
from meshcache.hashing import PARTITIONS
from meshcache.operations import writes
from meshcache.operations.lock import LOCK_CACHE
from meshcache.operations.remote import broadcasts
from meshcache.results import Unreached
from meshcache.store.closures import CLOSURE_SECONDS, Closures
from meshcache.wire.recovery import Extent, Invalidation
from tests.engine.invalidation.test_outbox import (
    KEYS,
    call,
    count_old,
    fill,
    key_on,
    recover,
)
from tests.engine.stalls import (
    claim_without_copying,
    stop_replaying_deletes,
    stop_takeovers,
)
from tests.engine.world import Loader

pytestmark = pytest.mark.slow


@pytest.fixture
def world(world):
    """Calls give up after one timeout, so that the outbox gets their records."""
    return partial(world, outage_timeout=0)


def test_a_late_tag_covers_values_derived_while_it_was_pending(world, monkeypatch):
    mesh = fill(world())
    source, derived = key_on(mesh, "host-1"), key_on(mesh, "host-0")
    mesh.simulator.partition([0], [1])
    with monkeypatch.context() as patch:
        patch.setattr(Backlogs, "send_all", lambda *_: None)
        call(mesh, 0, "ainvalidate_tags", "blue")  # The next one is not even sent.
        call(mesh, 0, "ainvalidate_tags", "red")
        recover(mesh)
        stale = call(mesh, 1, "aget", source)
        call(mesh, 1, "aget_or_load", derived, lambda: stale, tags=["red"])
        assert call(mesh, 0, "aget", derived) == stale == "old"
    recover(mesh)

    assert count_old(mesh, 0) == count_old(mesh, 1) == 0
    assert count_old(mesh, 0, "other") == len(KEYS)


@pytest.mark.parametrize(
    "seconds", [0.0, pytest.param(CLOSURE_SECONDS + 1, marks=pytest.mark.release)]
)
@pytest.mark.parametrize("loader", [0, pytest.param(2, marks=pytest.mark.release)])
def test_no_load_is_stored_while_a_late_tag_reaches_the_hosts_one_by_one(
    world, monkeypatch, loader, seconds
):
    mesh = fill(world(), 3, 3)
    source, derived = key_on(mesh, "host-2"), key_on(mesh, "host-0")
    send_all = Backlogs.send_all
    last = mesh.places["host-2"].store.shared.host

    def send_to_first(backlogs, cursors):
        send_all(backlogs, [cursor for cursor in cursors if cursor.store != last])

    mesh.simulator.partition([1], [0, 2])
    call(mesh, 1, "ainvalidate_tags", "red")
    with monkeypatch.context() as patch:
        patch.setattr(Backlogs, "send_all", send_to_first)
        mesh.simulator.heal()
        mesh.simulator.advance_until(
            lambda: call(mesh, 0, "aget", derived) is None, within=5.0, every=0.05
        )
        assert "old" == call(mesh, 2, "aget", source)
        load = Loader(lambda: "old", seconds)
        call(mesh, loader, "aget_or_load", derived, load, tags=["red"])
    recover(mesh)

    assert [0] * 3 == [count_old(mesh, node) for node in range(3)]
    call(mesh, loader, "aget_or_load", derived, lambda: "new", tags=["red"])
    assert "new" == call(mesh, 1, "aget", derived)


def test_locks_survive_the_overrun_of_another_hosts_log(world):
    mesh = fill(world(), 1, 1)
    assert call(mesh, 0, "aadd", "job", "holder", name=LOCK_CACHE)
    overrun = Invalidation(0, Extent.EVERYTHING)
    mesh.do(
        0,
        lambda seat: apply_record(seat.machine.context, seat.machine.manager, overrun),
    )
    recover(mesh)

    assert count_old(mesh, 0) == 0
    assert not call(mesh, 0, "aadd", "job", "second", name=LOCK_CACHE)


def test_a_copy_made_during_a_cancelled_clear_ends_with_its_delivery(
    world, monkeypatch
):
    mesh = world()
    mesh.start(3, hosts=3)
    store = mesh.places["host-2"].store
    name = next(n for n in range(99) if store.holds(full_key(b"c\0", n)[1]))
    cache = mesh.cache(mesh.simulator.seats[0], "c")

    @coroutine
    def read_and_cancel(*_):
        assert "old" == (yield from cache.aget(name))
        raise CancelledError

    async def clear(_seat):
        with pytest.raises(CancelledError):
            await cache.aclear()

    mesh.do(0, lambda _: cache.aset(name, "old"))
    mesh.stop_host("host-1", silent=True)  # It keeps the clear in the outbox.
    monkeypatch.setattr(broadcasts, "_send_directly", read_and_cancel)
    mesh.do(0, clear)
    mesh.simulator.advance(0.1)

    assert None is mesh.do(0, lambda _: cache.aget(name))


@pytest.mark.parametrize("error", [CancelledError, PeerUnavailable])
def test_a_value_read_during_an_unconfirmed_tag_invalidation_is_hidden_at_once(
    world, monkeypatch, error
):
    mesh = world()
    mesh.start(2, hosts=2)
    store = mesh.places["host-1"].store
    name = next(n for n in range(99) if store.holds(full_key(b"c\0", n)[1]))
    cache = mesh.cache(mesh.simulator.seats[0], "c")

    @coroutine
    def read_and_fail(*_):
        if error is PeerUnavailable:  # The second round has opened the tag.
            monkeypatch.setattr(Closures, "covers", lambda *_: False)
        for _ in range(3):  # Until it is in the near cache.
            assert "old" == (yield from cache.aget(name))
            yield 0.01
        if error is CancelledError:
            raise error
        return [Unreached("host-1", unknown=False)]

    async def invalidate_and_get(_seat):
        with pytest.raises(error):
            await cache.ainvalidate_tags("red")
        return await cache.aget(name)

    mesh.do(0, lambda _: cache.aset(name, "old", tags=["red"]))
    monkeypatch.setattr(broadcasts, "_send_directly", lambda *_: iter(()))
    monkeypatch.setattr(broadcasts, "_submit", read_and_fail)

    assert None is mesh.do(0, invalidate_and_get)


def test_a_failed_set_is_hidden_although_its_key_has_just_moved_here(
    world, monkeypatch
):
    mesh = world(replicas=1)
    mesh.start(2, hosts=2)
    store, record = mesh.places["host-1"].store, writes.record_failures
    name = next(n for n in range(99) if store.holds(full_key(b"c\0", n)[1]))
    cache = mesh.cache(mesh.simulator.seats[0], "c", on_unreachable="ignore")

    def record_after_promotion(*arguments):
        while mesh.held("host-0") < PARTITIONS:
            yield 0.01
        yield from record(*arguments)

    async def set_and_get(_seat):
        await cache.aset(name, "new")
        return await cache.aget(name)

    mesh.do(0, lambda _: cache.aset(name, "old"))
    mesh.simulator.advance(0.5)
    mesh.stop_host("host-1", silent=True)
    monkeypatch.setattr(writes, "record_failures", record_after_promotion)

    assert None is mesh.do(0, set_and_get)


def store_on_leaver(mesh):
    """Store a tagged value on host-1, and return its key and host-0's cache."""
    store = mesh.places["host-1"].store
    name = next(n for n in range(99) if store.holds(full_key(b"c\0", n)[1]))
    cache = mesh.cache(mesh.simulator.seats[0], "c", near_ttl=0)
    mesh.do(0, lambda _: cache.aset(name, "old", tags=["red"]))
    return name, cache


@pytest.mark.parametrize(
    "is_replicated", [True, pytest.param(False, marks=pytest.mark.release)]
)
def test_a_queued_delete_still_hides_its_key_after_that_has_moved_here(
    world, monkeypatch, is_replicated
):
    mesh = world()
    mesh.start(2, hosts=2)
    name, cache = store_on_leaver(mesh)
    stop_replaying_deletes(monkeypatch)
    if not is_replicated:
        claim_without_copying(monkeypatch)
    mesh.simulator.partition([0], [1])
    with pytest.raises(PeerUnavailable):
        mesh.do(0, lambda _: cache.adelete(name))
    mesh.simulator.heal()
    mesh.drain_host("host-1")
    mesh.simulator.advance_until(lambda: mesh.held("host-0") == PARTITIONS, within=20.0)

    assert None is mesh.do(0, lambda _: cache.aget(name))


def test_a_tag_invalidation_waits_for_a_host_that_is_shutting_down(world, monkeypatch):
    mesh = world()
    mesh.start(2, hosts=2)
    name, cache = store_on_leaver(mesh)
    engine = mesh.simulator.seats[0].machine
    stop_takeovers(monkeypatch, engine)  # It takes nothing over.
    mesh.drain_host("host-1")
    mesh.simulator.advance(0.5)
    for peer in engine.cluster.peers:  # As after a timeout.
        engine.cluster.calls.record_timeout(peer)
    key = full_key(b"c\0", name)[0]
    assert mesh.do(1, mesh.read, key)
    mesh.do(0, lambda _: cache.ainvalidate_tags("red"))

    assert None is mesh.do(1, mesh.read, key)
