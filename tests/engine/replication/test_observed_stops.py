"""All workers stop and start again, while an observer keeps a store open."""

from __future__ import annotations

import pytest

from meshcache.config.timers import BOOTSTRAP_TIMEOUT
from meshcache.hashing import PARTITIONS
from tests.engine.calls import bind
from tests.engine.replication.test_default_backups import VALUES, add, start

pytestmark = pytest.mark.slow


def stop_workers(world, gap):
    """Leave only an observer on host-0. With a *gap*, host-1 has all entries."""
    mesh = start(world, 0, 0)
    workers = list(mesh.simulator.running())
    add(mesh, "host-0", observer=True)
    mesh.simulator.advance(2.0)
    for worker in workers:
        mesh.stop_worker(worker)
        mesh.simulator.advance(gap)
    mesh.simulator.advance(20.0)
    mesh.stop_host("host-1")
    return mesh


@pytest.mark.parametrize("gap", [0.0, 1.5])
def test_the_first_worker_back_waits_for_the_host_that_has_the_entries(world, gap):
    mesh, found = stop_workers(world, gap), {}

    async def read(seat):
        found.update(await bind(mesh, "aget_many", VALUES)(seat))

    mesh.begin(add(mesh, "host-0", 0).index, read)
    mesh.simulator.advance(BOOTSTRAP_TIMEOUT - 3)
    add(mesh, "host-1", 0)
    mesh.simulator.advance(5.0)

    assert found == VALUES


def test_it_serves_alone_if_that_host_stays_away(world):
    mesh = stop_workers(world, 1.5)

    add(mesh, "host-0", 0)
    mesh.simulator.advance(BOOTSTRAP_TIMEOUT + 2)

    assert mesh.held("host-0") == PARTITIONS
