"""Concurrent tag invalidations of one process share their rounds."""

from __future__ import annotations

import pytest

from meshcache.errors import PeerUnavailable
from meshcache.operations.steps import WaitForBatch
from meshcache.wire.requests import INVALIDATE
from tests.engine.calls import KEYS, OLD, bind, call, start

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("replicas", [0, 1])
def test_each_of_many_calls_returns_with_its_own_tag_invalidated(world, replicas):
    mesh, rows = start(world, replicas=replicas), range(100)
    for row in [*rows, "kept"]:
        call(mesh, "host-1", "aset", row, "old", tags=[f"row:{row}"])

    async def save(seat, row):
        await mesh.cache(seat, "c").ainvalidate_tags(f"row:{row}")
        return await mesh.cache(seat, "c").aget_many([row, "kept"])

    results = [mesh.begin(0, save, row) for row in rows]
    mesh.simulator.advance(0.2)

    assert [[{"kept": "old"}]] * len(rows) == results
    assert mesh.requests[INVALIDATE] <= 3 * 2 * (2 + replicas)


def test_a_call_does_not_rely_on_rounds_that_began_before_it(world):
    mesh = start(world)
    call(mesh, "host-0", "ainvalidate_tags", "red")
    before = mesh.requests[INVALIDATE]

    results = [mesh.begin(0, bind(mesh, "ainvalidate_tags", "red")) for _ in range(2)]
    mesh.simulator.advance(0.2)

    assert [[None], [None]] == results
    assert 2 * 2 * 2 == mesh.requests[INVALIDATE] - before


def test_every_call_of_a_batch_that_has_missed_a_host_raises(world):
    mesh = start(world, outage_timeout=1.0)
    mesh.simulator.pause(2, 3.0)

    async def save(seat, row):
        with pytest.raises(PeerUnavailable):
            await mesh.cache(seat, "c").ainvalidate_tags(f"row:{row}")

    results = [mesh.begin(0, save, row) for row in range(5)]
    mesh.simulator.advance(2.9)

    assert [[None]] * 5 == results


@pytest.mark.parametrize("is_destroyed", [False, True], ids=["stalled", "destroyed"])
def test_a_call_sends_its_own_tags_if_its_batch_is_never_sent(world, is_destroyed):
    mesh = start(world)
    call(mesh, "host-1", "aset_many", OLD, tags=["red"])

    def stall(seat):
        sender = mesh.cache(seat, "c").ainvalidate_tags("green")
        assert isinstance(sender.send(None), WaitForBatch)
        yield 0.05 if is_destroyed else 5.0
        sender.close()

    mesh.begin(0, bind(mesh, "ainvalidate_tags", "blue"))
    mesh.begin(0, stall)
    result = mesh.begin(0, bind(mesh, "ainvalidate_tags", "red"))
    mesh.simulator.advance(0.2 if is_destroyed else 1.5)

    assert [None] == result
    assert {} == call(mesh, "host-2", "aget_many", KEYS)
    mesh.simulator.advance(5.0)
