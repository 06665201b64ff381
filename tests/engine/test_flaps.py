"""A sample of the flaps. `python -m tests.engine.flaps` runs any seeds."""

from __future__ import annotations

import pytest

from meshcache.operations import writes
from tests.engine.flaps import LAYOUTS, FlappingScene, Layout, flap
from tests.engine.sweep import BUSY_RATE
from tests.simulation.invariants import InvariantBroken

pytestmark = pytest.mark.slow


@pytest.mark.release_unless(seed=[6])
@pytest.mark.parametrize("seed", range(2 * len(LAYOUTS)))
def test_a_flapping_host_loses_no_write_that_it_has_confirmed_to_the_others(
    world, seed
):
    assert 0 == flap(world, seed), "reads have timed out"


def test_a_write_that_one_more_cut_would_lose_is_noticed_without_that_cut(
    world, monkeypatch
):
    scene = FlappingScene(world, 1, Layout(hosts=2))
    monkeypatch.setattr(
        writes.WritePipeline,
        "_select_backed_up",
        lambda write: write.log.executed.clear(),
    )

    with pytest.raises(InvariantBroken, match=r"^unprotected"):
        scene.work(0.2, BUSY_RATE)
