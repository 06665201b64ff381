"""A member's record tells an observer from a worker that hands over."""

from __future__ import annotations

import pytest

from meshcache import model
from meshcache.membership.stances import Stance, has_had_weight, mark_stance, mark_start
from meshcache.model import Member, State, make_node_id


def start(stance: Stance, weight: int) -> Member:
    node_id = make_node_id(bytes(16), serves=True)
    me = Member(node_id, 1, 0, State.ALIVE, "control", "data", "host", weight, 1)
    return mark_start(me, stance)


@pytest.mark.parametrize("stance", Stance)
def test_refutations_do_not_make_a_node_look_like_a_former_owner(stance):
    assert not has_had_weight(start(stance, weight=0)._replace(incarnation=1000))


@pytest.mark.parametrize("stance", Stance)
def test_an_owner_is_still_known_as_one_when_it_has_given_up_its_weight(stance):
    owner = start(stance, weight=1)

    assert has_had_weight(owner)
    assert has_had_weight(mark_stance(owner._replace(weight=0), stance))


def test_a_worker_of_revision_10_shows_that_only_by_a_raised_incarnation(monkeypatch):
    monkeypatch.setattr(model, "REVISION", 10)
    owner = start(Stance.BACKUPS, weight=1)

    assert has_had_weight(owner._replace(weight=0, incarnation=1))
    assert not has_had_weight(owner._replace(weight=0))
