"""A process that lacks `replicas=1` writes as the owners of its keys require."""

from __future__ import annotations

from dataclasses import replace

import pytest

from meshcache.engine.replication.backup_sender import BackupSender
from meshcache.errors import PeerUnavailable
from meshcache.wire.requests import INVALIDATE
from tests.engine.invalidation.test_outbox import KEYS, call, fill, key_on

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
        patch.setattr(BackupSender, "_advance", lambda *_: None)
        for key in KEYS:
            call(mesh, job, "aset", key, "new")
        call(mesh, job, "adelete_many", KEYS, name="other")
        call(mesh, job, "ainvalidate_tags", "unused")
        assert mesh.requests[INVALIDATE] == 3 * (3 if host == "laptop" else 2)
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
