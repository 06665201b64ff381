"""A scan finds the keys that outlive their host in its backups."""

from __future__ import annotations

import pytest

from meshcache.operations.listing import scan_keys
from tests.engine.invalidation.test_outbox import call
from tests.engine.requests.test_batch_round_trips import load, start_hosts

pytestmark = pytest.mark.slow


def scan(mesh, node):
    def list_pages(seat):
        runtime, cursor, keys = mesh.runtime(seat), None, []
        while cursor != 0:
            cursor, page = yield from scan_keys(runtime, b"c\0", cursor or 0)
            keys += page
        return keys

    return mesh.do(node, list_pages)


@pytest.mark.parametrize("silent", [False, True], ids=["killed", "silent"])
@pytest.mark.parametrize("dead", [0, 1, 2])
def test_a_scan_that_meets_a_dead_host_finds_its_keys(world, dead, silent):
    mesh, caller = start_hosts(world), (dead + 1) % 3
    call(mesh, caller, "aset_many", load(range(70)))
    before = scan(mesh, caller)
    assert 100 == len(before) == len({*before})

    mesh.stop_host(mesh.simulator.seats[dead].host, silent=silent)

    assert {*before} == {*scan(mesh, caller)}
    assert {*before} == {*scan(mesh, caller)}  # The backups are being promoted.
    mesh.simulator.advance_until(mesh.settled, within=30.0, every=0.5)
    mesh.simulator.advance(5.0)
    assert sorted(before) == sorted(scan(mesh, caller))
