"""Whatever its own settings, a process writes as the owners of its keys require."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import pytest

from meshcache.errors import PeerUnavailable
from meshcache.operations import writes
from meshcache.wire.requests import INVALIDATE
from tests.engine.invalidation.test_outbox import KEYS, call, fill, key_on
from tests.engine.replication.test_two_holders import find_keys, stop_stream
from tests.engine.stalls import stop_backups

pytestmark = pytest.mark.slow


def add_job(mesh, host):
    usual = mesh.config
    mesh.config = replace(usual, replicas=0, observer=host == "laptop")
    mesh.runtime(seat := mesh.add_worker(host))
    mesh.config = usual
    mesh.simulator.advance(1.0)
    return seat.index


@pytest.mark.parametrize("host", ["host-0", "laptop"])
def test_the_writes_of_a_job_outlive_their_owner(world, monkeypatch, host):
    mesh = fill(world(replicas=1), 3, 3)
    job = add_job(mesh, host)

    with monkeypatch.context() as patch:
        stop_backups(patch)
        for key in KEYS:
            call(mesh, job, "aset", key, "new")
        call(mesh, job, "adelete_many", KEYS, name="other")
        call(mesh, job, "ainvalidate_tags", "unused")
        assert mesh.requests[INVALIDATE] == 2 * (3 if host == "laptop" else 2)
        mesh.stop_host("host-0")
    mesh.simulator.advance(8.0)

    assert call(mesh, 1, "aget_many", KEYS) == dict.fromkeys(KEYS, "new")
    assert call(mesh, 1, "aget_many", KEYS, name="other") == {}


def test_a_job_on_a_host_that_is_cut_off_makes_no_conditional_write(world):
    mesh = fill(world(replicas=1, outage_timeout=0), 3, 3)
    job, key = add_job(mesh, "host-0"), key_on(mesh, "host-0")
    mesh.simulator.partition([0, job], [1, 2])
    mesh.simulator.advance(1.5)

    with pytest.raises(PeerUnavailable, match="was not done"):
        call(mesh, job, "atouch", key, 60, mode="raise")


def stall_writers(patch, seconds):
    """Stop each caller between its write and the request to the backup."""
    update_backups = writes.update_backups

    def stall(*arguments, **options):
        yield seconds
        return (yield from update_backups(*arguments, **options))

    patch.setattr(writes, "update_backups", stall)


def test_a_long_request_timeout_does_not_confirm_a_count_twice(world, monkeypatch):
    mesh = world(replicas=1, request_timeout=10)
    mesh.start(3, hosts=3)
    key, *_ = find_keys(mesh, "host-1", "host-0")
    call(mesh, 1, "aset", key, 0)

    async def count(seat):
        with suppress(PeerUnavailable):
            return await mesh.cache(seat, "c").aincr(key)

    with monkeypatch.context() as patch:
        stop_stream(patch)
        stall_writers(patch, 10.0)  # The engine wakes before the caller does.
        counted = mesh.begin(1, count)
        mesh.simulator.advance(0.1)
        mesh.simulator.pause(1, 9.0)
        mesh.simulator.advance(8.0)
    assert 1 == call(mesh, 0, "aincr", key)
    mesh.simulator.advance(5.0)

    assert [None] == counted


def test_a_long_request_timeout_still_lets_a_slow_writer_count(world, monkeypatch):
    mesh = world(replicas=1, request_timeout=10)
    mesh.start(3, hosts=3)
    key, *_ = find_keys(mesh, "host-1", "host-0")
    call(mesh, 1, "aset", key, 0)
    stop_stream(monkeypatch)
    stall_writers(monkeypatch, 5.0)

    assert 1 == call(mesh, 2, "aincr", key)
    mesh.stop_host("host-1")
    assert 1 == call(mesh, 2, "aget", key)
