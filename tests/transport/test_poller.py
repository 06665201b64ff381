"""The poller misses no event, although it asks only a few sockets."""

from __future__ import annotations

import random

import pytest
import zmq

from meshcache.transport import poller as pollers
from meshcache.transport.poller import Poller


@pytest.fixture
def watched():
    """Return a poller, and pairs of sockets of which it watches the first."""
    context, poller, pairs = zmq.Context(), Poller(), []
    for number in range(5):
        ours, theirs = context.socket(zmq.PAIR), context.socket(zmq.PAIR)
        ours.bind(f"inproc://{number}")
        theirs.connect(f"inproc://{number}")
        poller.register(ours, zmq.POLLIN)
        pairs.append((ours, theirs))
    yield poller, pairs
    poller.close()
    context.destroy(0)


@pytest.mark.parametrize("seed", range(3))
def test_a_socket_is_ready_exactly_while_it_has_a_message(watched, seed):
    (poller, pairs), rng = watched, random.Random(seed)
    waiting = {ours: 0 for ours, _ in pairs}

    for _ in range(200):
        for ours, theirs in rng.choices(pairs, k=rng.randrange(3)):
            theirs.send(b"in")
            waiting[ours] += 1
        for ours, _ in rng.choices(pairs, k=rng.randrange(3)):
            ours.get(zmq.EVENTS)  # Like a send, this consumes the signal.
            poller.used.add(ours)
        ready = poller.poll(0)

        assert {ours for ours, count in waiting.items() if count} == ready.keys()
        for ours in [each for each in waiting if each in ready and rng.random() < 0.7]:
            waiting[ours] -= bool(ours.recv())


def test_silent_sockets_are_not_asked(watched, monkeypatch):
    (poller, pairs), asked = watched, []
    poller.poll(0)
    ask = pollers._get_option
    monkeypatch.setattr(
        pollers, "_get_option", lambda *a: asked.append(a[0]) or ask(*a)
    )

    pairs[2][1].send(b"in")

    assert [pairs[2][0]] == [*poller.poll(5)] == asked
