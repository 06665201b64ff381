"""A read finds a key that some node can serve, although the first one asked cannot."""

from __future__ import annotations

import pytest

from meshcache.codec.keys import full_key
from tests.engine.calls import KEYS, OLD, call, settle

pytestmark = pytest.mark.slow


def list_held(mesh, host):
    return {key for key in KEYS if mesh.host_of(full_key(b"c\0", key)[0]) == host}


def test_a_key_that_has_moved_is_found_although_its_old_owner_is_silent(world):
    mesh = world(outage_timeout=0)
    mesh.start(2, hosts=2)
    call(mesh, "host-1", "aset_many", OLD)
    before = list_held(mesh, "host-1")
    mesh.add_worker("host-2")
    settle(mesh)
    stayed = list_held(mesh, "host-1")
    moved = min(before - stayed)
    mesh.simulator.pause(1, 3.0)
    assert call(mesh, "host-0", "aget", min(stayed)) is None

    assert "old" == call(mesh, "host-0", "aget", moved)


def test_a_host_is_reached_although_the_holder_of_its_ports_is_not_known_yet(world):
    mesh = world()
    mesh.start(2, hosts=2)
    key, upstreams = mesh.key_on("host-1"), mesh.simulator.seats[0].machine.upstreams
    mesh.do(1, mesh.write, key, b"value")
    for known in [*upstreams.by_host.values()]:
        upstreams.drop_peer(known.peer)
    upstreams.find_port_holder = lambda _: ("sim://new/control", "sim://new/data")
    found = mesh.begin(0, mesh.read, key)
    mesh.simulator.advance(0.1)

    upstreams.find_port_holder = lambda _: None
    mesh.simulator.advance_until(lambda: bool(found), within=5.0)

    assert [b"value"] == found
