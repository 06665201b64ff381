"""A backup that is still filling neither answers for its owner nor costs any key."""

from __future__ import annotations

import pytest

from meshcache.store.stream import StreamReader
from meshcache.wire.replication import AssignBackups
from tests.engine.calls import call, settle

pytestmark = pytest.mark.slow

STORED = dict.fromkeys(range(100), "stored")


@pytest.fixture
def mesh(world):
    mesh = world(replicas=1)
    mesh.start(4, hosts=4)
    call(mesh, "host-0", "aset_many", STORED)
    return mesh


def stall_snapshots(patch):
    patch.setattr(StreamReader, "read_snapshot", lambda _self, _batch, _n, at, *_: at)


def test_a_read_waits_for_a_paused_owner_whose_backup_is_filling(mesh, monkeypatch):
    stall_snapshots(monkeypatch)
    mesh.stop_host("host-3")
    mesh.simulator.advance(8.0)
    mesh.simulator.pause(mesh.node_on("host-1"), 2.5)

    assert STORED == call(mesh, "host-0", "aget_many", STORED)


def test_a_host_that_has_handed_over_keeps_the_keys_of_a_new_owner_that_dies(
    mesh, monkeypatch
):
    network, leaver = mesh.simulator.network, mesh.simulator.seats[1].machine.me
    send = network.send

    def lose_assignments(owner, address, message, now):
        if not (isinstance(message, AssignBackups) and message.epoch == leaver.epoch):
            send(owner, address, message, now)

    with monkeypatch.context() as patch:
        stall_snapshots(patch)
        # The new owner dies before the previous owner has become its backup.
        patch.setattr(network, "send", lose_assignments)
        mesh.drain_host("host-1")
        mesh.simulator.advance(1.5)
        assert 0 == mesh.held("host-1")
        mesh.stop_host("host-3")
    settle(mesh)

    assert STORED == call(mesh, "host-0", "aget_many", STORED)
