"""Callers send tag invalidations and clears themselves, unless a host is in trouble."""

from __future__ import annotations

import pytest

from meshcache.engine.cluster.upstreams import VERIFY_INTERVAL
from meshcache.engine.invalidation.broadcast import BroadcastCall
from meshcache.errors import PeerTimeout
from meshcache.store.recovery.log import Progress
from meshcache.wire.requests import INVALIDATE
from tests.engine.invalidation.test_outbox import (
    INVALIDATIONS,
    call,
    count_old,
    fill,
    operation,
)

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("kind", ["tag", "clear"])]


@pytest.fixture
def by_engine(monkeypatch):
    """The broadcasts that engines have run."""
    calls, run = [], BroadcastCall.run
    monkeypatch.setattr(BroadcastCall, "run", lambda c: calls.append(c) or run(c))
    return calls


def read_log(mesh, node):
    log = mesh.simulator.seats[node].machine.recovery.outbox.broadcasts
    return [(logged.record.id, logged.progress) for logged in log.read()]


def test_healthy_hosts_get_two_direct_requests_and_log_the_records(
    world, by_engine, kind
):
    mesh = fill(world(), 3, 3)
    assert all(count_old(mesh, node) for node in range(3))

    call(mesh, 0, *INVALIDATIONS[kind], mode="raise")

    assert ([], 4) == (by_engine, mesh.requests[INVALIDATE])
    assert [0, 0, 0] == [count_old(mesh, node) for node in range(3)]
    assert count_old(mesh, 1, "other")
    numbers, progress = zip(*read_log(mesh, 0), strict=True)
    # A clear also invalidates the tag of the results that are built on its cache.
    assert (Progress.CONFIRMED,) * (2 if kind == "clear" else 1) == progress
    received = [(number, Progress.RECEIVED) for number in numbers]
    assert received == read_log(mesh, 1) == read_log(mesh, 2)


@pytest.mark.parametrize(("ahead", "rounds"), [(0.0, 2), (0.005, 2), (2.0, 3)])
def test_backups_need_a_third_round_only_if_a_clock_is_far_ahead(
    world, kind, ahead, rounds
):
    mesh = fill(world(replicas=1, skew={"host-2": ahead}), 3, 3)
    ownership = mesh.simulator.seats[0].machine.ownership
    mesh.simulator.advance_until(lambda: ownership.awaits_backups, within=30.0)

    call(mesh, 0, *INVALIDATIONS[kind], mode="raise")

    assert 2 * rounds == mesh.requests[INVALIDATE]
    assert [0, 0, 0] == [count_old(mesh, node) for node in range(3)]


def test_only_the_first_call_after_a_quiet_time_needs_the_engine(
    world, by_engine, kind
):
    mesh = fill(world())
    mesh.simulator.advance(2 * VERIFY_INTERVAL + 1)

    for _ in range(3):
        call(mesh, 0, *INVALIDATIONS[kind], mode="raise")

    assert (1, 4) == (len(by_engine), mesh.requests[INVALIDATE])


@pytest.mark.parametrize("rounds", [0, 1])
def test_a_host_that_misses_a_round_fails_the_call(world, by_engine, kind, rounds):
    mesh = fill(world(), 3, 3)

    async def invalidate(seat):
        with pytest.raises(PeerTimeout):
            await operation(mesh, *INVALIDATIONS[kind], mode="raise")(seat)

    ask_host = mesh._ask_host

    def cut_first(*args):
        if mesh.requests[INVALIDATE] == 2 * rounds:
            mesh.simulator.partition([0], [2])
        ask_host(*args)

    mesh._ask_host = cut_first
    mesh.do(0, invalidate)

    assert 1 == len(by_engine)
    assert {Progress.PENDING} == {progress for _, progress in read_log(mesh, 0)}
    mesh.simulator.advance(0.5)
    assert 0 == count_old(mesh, 2)  # The second host has relayed it.


def test_a_host_whose_lock_is_taken_is_left_to_the_engine(world, by_engine, kind):
    mesh = fill(world())
    lock = mesh.places["host-1"].store._guard
    assert lock.try_lock()
    mesh.simulator.after(0.05, lock.free)

    call(mesh, 0, *INVALIDATIONS[kind], mode="raise")

    assert 1 == len(by_engine)
    assert 0 == count_old(mesh, 1)


def test_the_second_round_has_the_version_of_the_fastest_clock(world, by_engine, kind):
    mesh = fill(world(skew={"host-2": 30.0}), 3, 3)
    newest = mesh.places["host-2"].store.new_version(0)

    call(mesh, 0, *INVALIDATIONS[kind], mode="raise")

    assert [] == by_engine
    for place in mesh.places.values():
        shared = place.store.shared
        assert (shared.tag_version if kind == "tag" else shared.clear_version) > newest
