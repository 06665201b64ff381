"""The rules for mistakes, in stories that take too long for real processes."""

from __future__ import annotations

from meshcache.integrations.migration.figures import (
    Figures,
    find_percentile,
    list_durations,
)
from meshcache.integrations.migration.stages import (
    AFTER_SYNC,
    Stage,
    advance_state,
    find_mistake,
    parse_stage,
)

MIDDLE = [Stage.REDIS_FIRST, Stage.MESH_FIRST]


def test_the_deploy_of_mesh_first_can_be_undone_after_it_has_ended():
    old, new = MIDDLE
    state = advance_state(AFTER_SYNC[old], new, [new], 1)

    assert find_mistake(state, new, [new]) is None
    assert find_mistake(state, old, MIDDLE) is None


def test_the_deploy_of_redis_first_can_be_undone_until_it_has_ended():
    new, old = MIDDLE
    state = advance_state(AFTER_SYNC[old], new, MIDDLE, 1)
    assert find_mistake(state, old, [old]) is None

    state = advance_state(state, new, [new], 1)
    assert find_mistake(state, new, [new]) is None
    assert "meshcache_sync has not run" in find_mistake(state, old, MIDDLE)


def test_the_sync_of_an_earlier_attempt_does_not_count():
    old, new = MIDDLE
    state = advance_state(AFTER_SYNC[old], old, [old], 86_400)

    assert "meshcache_sync has not run" in find_mistake(state, new, MIDDLE)


def test_a_stage_may_be_spelled_like_a_constant():
    assert Stage.MESH_FIRST is parse_stage("MESH_FIRST\n", "STAGE")


def test_percentiles_are_at_most_a_fifth_too_high():
    figures = Figures()
    for milliseconds in range(1, 101):
        figures.record_call("Redis", "read", milliseconds / 1000)
    durations = list_durations(figures.counts, "Redis", "read")

    assert 0.050 <= find_percentile(durations, 50) < 0.060
    assert 0.099 <= find_percentile(durations, 99) < 0.119
