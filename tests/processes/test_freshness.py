"""Tags, stale values and many keys between real processes."""

from __future__ import annotations

import uuid
from functools import partial

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.processes]

KEYS = [f"key {index}" for index in range(40)]


@pytest.fixture(scope="module", params=[True, False], ids=["on-the-host", "by-message"])
def three(standing, request):
    """Processes that read each other's memory, or that talk as if on other hosts."""
    return standing.start(
        3, cluster=f"fresh-{uuid.uuid4().hex[:8]}", host_lane=request.param
    )


@pytest.fixture(autouse=True)
def empty(three):
    three[0].ask("do", "clear")


def found(agent):
    return agent.ask("do", "get_many", KEYS)


def test_a_tag_invalidation_applies_in_every_process_when_the_call_returns(
    three, eventually
):
    """By every tier: each process has read all values near before.

    Other hosts hear of a write a moment after it, and of a tag before the call returns.
    """

    def has_read(agent, turn):
        return found(agent) == dict.fromkeys(KEYS, turn)

    for turn in range(20):
        writer, others = three[turn % 3], three[turn % 2 + 1]
        writer.ask("do", "set_many", dict.fromkeys(KEYS[:20], turn), tags=["red"])
        writer.ask("do", "set_many", dict.fromkeys(KEYS[20:], turn), tags=["blue"])
        for agent in three:
            eventually(partial(has_read, agent, turn))
            for _ in range(2):
                assert has_read(agent, turn)
        others.ask("do", "invalidate_tags", "red")
        for agent in three:
            assert dict.fromkeys(KEYS[20:], turn) == found(agent)


@pytest.mark.release_unless(three=[True])
def test_a_value_written_by_any_process_after_an_invalidation_is_kept(three):
    for turn in range(20):
        three[turn % 3].ask("do", "set_many", dict.fromkeys(KEYS, turn), tags=["red"])
        three[(turn + 1) % 3].ask("do", "invalidate_tags", "red")
        three[(turn + 2) % 3].ask("do", "set", KEYS[turn], turn, tags=["red"])
        for agent in three:
            assert {KEYS[turn]: turn} == found(agent)
