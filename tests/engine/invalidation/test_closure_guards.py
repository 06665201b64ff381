"""An invalidation that the engines carry keeps loads out until its second round."""

from __future__ import annotations

import pytest

from meshcache.engine.cluster.upstreams import Upstreams
from meshcache.engine.invalidation.broadcast import BroadcastCall
from tests.engine.calls import bind, call, start

pytestmark = pytest.mark.slow

KEYS = range(12)


def load_all(mesh, value):
    async def load():
        return value

    for key in KEYS:
        call(mesh, "host-1", "aget_or_load", key, load, tags=["tag"])


@pytest.mark.parametrize(
    "invalidation",
    [("ainvalidate_tags", "tag"), pytest.param(("aclear",), marks=pytest.mark.release)],
)
def test_no_host_stores_a_load_between_the_rounds(world, monkeypatch, invalidation):
    mesh, held = start(world), []
    start_second_round = BroadcastCall._start_second_round

    def delay_second_round(broadcast):
        context = broadcast._context
        held.append(broadcast)
        context.timers.at(context.now + 2.0, lambda _: start_second_round(broadcast))

    monkeypatch.setattr(Upstreams, "find_all", lambda _: None)  # No direct requests.
    monkeypatch.setattr(BroadcastCall, "_start_second_round", delay_second_round)
    done = mesh.begin(0, bind(mesh, *invalidation))
    mesh.simulator.advance_until(lambda: bool(held), within=1.0, every=0.005)

    load_all(mesh, "old")
    assert {} == call(mesh, "host-2", "aget_many", KEYS)

    mesh.simulator.advance_until(lambda: bool(done), within=2.5, every=0.05)
    load_all(mesh, "new")
    assert dict.fromkeys(KEYS, "new") == call(mesh, "host-2", "aget_many", KEYS)
