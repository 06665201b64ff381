"""A few peers are called at a time, and one that is silent does not stop the rest."""

from __future__ import annotations

from functools import partial

import pytest

from meshcache.clock import NEVER
from meshcache.turns import FIRST_TURN_SECONDS, MIN_TURN_SECONDS, Turns


@pytest.fixture
def called():
    return []


@pytest.fixture
def turns(called):
    """Two turns for the peers 0 to 19, of which the first two have begun at time 0."""
    made = Turns[int](2)
    for peer in reversed(range(20)):
        made.add(peer, peer, partial(called.append, peer), 0.0)
    made.advance(0.0)
    return made


def answer(turns, peers, *, at, every):
    for peer in peers:
        turns.end(peer, at := at + every)
        turns.advance(at)
    return at


def test_an_answer_lets_the_next_peer_in_rank_be_called(turns, called):
    assert [0, 1] == called

    answer(turns, [1], at=0.0, every=0.001)

    assert [0, 1, 2] == called


def test_silent_peers_lose_their_turns(turns, called):
    assert FIRST_TURN_SECONDS == turns.deadline()

    turns.advance(FIRST_TURN_SECONDS)

    assert [0, 1, 2, 3] == called


@pytest.mark.parametrize(("every", "seconds"), [(0.001, MIN_TURN_SECONDS), (0.1, 0.4)])
def test_a_turn_lasts_twice_as_long_as_answers_take(turns, every, seconds):
    now = answer(turns, range(6), at=0.0, every=every)

    assert pytest.approx(now - every + seconds) == turns.deadline()


def test_a_peer_whose_answer_is_due_gets_further_calls_at_once(turns, called):
    turns.add(1, 1, partial(called.append, "again"), 0.0)
    turns.add(2, 2, partial(called.append, "later"), 0.0)
    assert [0, 1, "again"] == called

    answer(turns, [0], at=0.0, every=0.001)

    assert [0, 1, "again", 2, "later"] == called


def test_a_cancelled_peer_is_not_called_and_frees_its_turn(turns, called):
    turns.cancel(0), turns.cancel(2)

    turns.advance(0.0)

    assert [0, 1, 3] == called


def test_a_call_waits_until_it_is_due_or_hastened(called):
    turns = Turns[str](2)
    turns.add("new", 0, partial(called.append, "new"), 10.0)
    turns.advance(1.0)
    assert ([], 10.0) == (called, turns.deadline())

    turns.hasten("new", 2.0), turns.advance(2.0)

    assert (["new"], NEVER) == (called, turns.deadline())
