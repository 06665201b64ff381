"""A batch that takes longer than every timeout is only slow."""

from __future__ import annotations

from contextlib import suppress

import pytest

from meshcache.errors import PeerUnavailable
from meshcache.operations.steps import SendRequests
from tests.engine.invalidation.test_outbox import call

pytestmark = pytest.mark.slow

VALUES = {key: key for key in range(4200)}
SECONDS_PER_KEY = 0.0004


@pytest.fixture
def mesh(world, monkeypatch):
    """Two hosts on which a request takes time for each of its keys."""
    mesh = world(outage_timeout=0, request_timeout=0.6, max_batch_bytes=65536)
    mesh.start(2, 2)
    ask = mesh._ask_hosts

    def ask_slowly(seat, step: SendRequests, finish):
        seconds = SECONDS_PER_KEY * sum(len(part.strings) for part in step.parts)
        if mesh._now(seat) + seconds > step.until:
            finish([None] * len(step.parts), seconds)
        else:
            mesh.simulator.after(seconds, lambda: ask(seat, step, finish))

    monkeypatch.setattr(mesh, "_ask_hosts", ask_slowly)
    return mesh


def test_each_slice_of_a_batch_has_its_own_deadline(mesh):
    assert [] == call(mesh, 0, "aset_many", VALUES, mode="raise")
    assert VALUES == call(mesh, 0, "aget_many", VALUES)
    assert VALUES == call(mesh, 1, "aget_or_load_many", VALUES, lambda _: {})
    assert len(VALUES) == call(mesh, 0, "adelete_many", VALUES, mode="raise")


def test_a_read_goes_on_for_as_long_as_its_replies_are_full(mesh, monkeypatch):
    values = dict.fromkeys(range(80), "x" * 17_000)
    assert [] == call(mesh, 0, "aset_many", values, mode="raise")
    monkeypatch.setitem(globals(), "SECONDS_PER_KEY", 0.008)

    assert values.keys() == call(mesh, 0, "aget_many", values).keys()


def test_a_large_batch_names_exactly_the_keys_that_failed(mesh):
    mesh.simulator.partition([0], [1])

    failed = call(mesh, 0, "aset_many", VALUES)

    assert failed
    assert {*failed} == VALUES.keys() - call(mesh, 0, "aget_many", VALUES).keys()


def test_many_batches_in_doubt_leave_other_caches_alone(world):
    mesh = world(outage_timeout=0)
    mesh.start(3, hosts=3)
    sessions = dict.fromkeys(range(90), "logged in")
    mesh.do(0, lambda seat: mesh.cache(seat, "sessions").aset_many(sessions))
    mesh.simulator.advance(2.5)
    mesh.simulator.pause(2, 9.0)

    async def warm(seat, batch):
        prices = {f"{batch}:{n:0200}": n for n in range(200)}
        with suppress(PeerUnavailable):
            await mesh.cache(seat, "prices").aset_many(prices)

    for batch in range(12):
        mesh.begin(0, warm, batch)
    mesh.simulator.advance(12.0)
    mesh.simulator.advance_until(mesh.settled, within=30.0, every=0.5)

    found = mesh.do(1, lambda seat: mesh.cache(seat, "sessions").aget_many(sessions))
    assert sessions == found
