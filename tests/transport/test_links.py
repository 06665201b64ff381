"""Links to peers: frames queued before a connection, and closing idle links."""

from __future__ import annotations

from time import sleep

import pytest

from meshcache.clock import monotonic
from meshcache.config import Config
from meshcache.transport.links import MAX_QUEUE_AGE
from meshcache.transport.zeromq import ZmqTransport
from tests.conftest import find_free_port

pytestmark = [pytest.mark.slow]


@pytest.fixture
def make():
    made = []

    def transport(**settings):
        made.append(ZmqTransport(Config(**settings)))
        return made[-1]

    yield transport
    for one in made:
        one.close()


def turn(transports, done, patience=10.0):
    """Have all turn until *done*; return the frames that came to listeners."""
    frames = []
    end = monotonic() + patience
    while not done(frames):
        assert monotonic() < end, frames
        for transport in transports:
            transport.poll(0.01)
            frames += [a.frame for a in transport.receive() if a.inbound]
    return frames


@pytest.mark.parametrize("plane", ["control", "data"])
def test_only_the_last_expired_control_frame_is_sent(make, plane):
    sender = make()
    sender.open()
    to, address = getattr(sender, plane), f"127.0.0.1:{find_free_port()}"
    for number in range(3):
        sender.send(address, b"old %d" % number, to)
    sleep(MAX_QUEUE_AGE + 0.1)
    receiver = make(bind=address)
    receiver.open()
    stale = 2 if plane == "control" else 3
    came = turn([sender, receiver], lambda _: sender.traffic.dropped_stale >= stale)
    sender.send(address, b"new", to)
    came += turn([sender, receiver], lambda frames: b"new" in frames)

    assert [b"old 2", b"new"][plane == "data" :] == came
    assert stale == sender.traffic.dropped_stale


def test_an_idle_link_is_closed_and_reopened_by_the_next_frame(make):
    sender, receiver = make(link_idle=1), make()
    sender.open()
    address, _ = receiver.open()
    sender.send(address, b"one", sender.control)
    turn([sender, receiver], lambda frames: b"one" in frames)
    sender.close_idle_links(monotonic() + 0.9)

    assert {address} == sender.addresses()
    sender.close_idle_links(monotonic() + 2)

    assert set() == sender.addresses()
    sender.send(address, b"two", sender.control)
    turn([sender, receiver], lambda frames: b"two" in frames)

    assert (2, 1) == (sender.traffic.links_opened, sender.traffic.links_idled)


def _arrivals(transport):
    transport.poll(0.01)
    return list(transport.receive())
