"""An invalidation that the engines carry keeps loads out until its second round."""

from __future__ import annotations

import pytest

from meshcache.engine.cluster.upstreams import Upstreams
from meshcache.wire.recovery import BroadcastApplied
from tests.engine.calls import bind, call, start
from tests.engine.sweep import Hold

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
    mesh = start(world)
    monkeypatch.setattr(Upstreams, "find_all", lambda _: None)  # No direct requests.
    replies = Hold(mesh, BroadcastApplied, to="host-0")
    done = mesh.begin(0, bind(mesh, *invalidation))
    mesh.simulator.advance_until(
        lambda: len(replies.held) == 2, within=1.0, every=0.005
    )

    load_all(mesh, "old")
    assert {} == call(mesh, "host-2", "aget_many", KEYS)

    replies.release()
    mesh.simulator.advance_until(lambda: bool(done), within=2.5, every=0.05)
    load_all(mesh, "new")
    assert dict.fromkeys(KEYS, "new") == call(mesh, "host-2", "aget_many", KEYS)
