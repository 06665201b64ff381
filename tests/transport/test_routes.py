"""Which of a host's two addresses a link tries, and how names and links are set up."""

from __future__ import annotations

import sys

import pytest
import zmq

from meshcache.clock import NEVER
from meshcache.config import Config, seed
from meshcache.discovery.seeds import addresses_of
from meshcache.model import Member, State
from meshcache.transport import routes
from meshcache.transport.keys import ClusterKey
from meshcache.transport.routes import TURN, Routes, add_second_address
from meshcache.transport.sockets import Sockets

FIRST, SECOND = "198.51.100.1:7946", "[2001:db8::7]:7946"


def make_member(second, address=FIRST):
    member = Member(bytes(16), 1, 0, State.ALIVE, address, address, "web", 1)
    return add_second_address(member, second)


@pytest.fixture
def known(monkeypatch):
    monkeypatch.setattr(routes, "is_own_address", "10.0.2.15".__eq__)
    return Routes()


def test_the_advertised_address_has_the_first_turn_even_on_an_older_link(known):
    assert known.learn(make_member("2001:db8::7"), 100.0)

    turns = [known.take_turn(FIRST, 0.0, 100 + n * TURN) for n in range(3)]

    assert [FIRST, SECOND, FIRST] == [address for address, _ in turns]
    assert 100 + TURN == turns[0][1]


def test_the_first_answer_decides_for_all_ports_of_a_host(known):
    known.learn(make_member("2001:db8::7"), 0.0)

    known.confirm(FIRST, SECOND)
    known.confirm(FIRST, FIRST)

    assert not known.learn(make_member("2001:db8::7"), 1.0)
    assert (SECOND, NEVER) == known.take_turn(FIRST, 1.0, 1.0)
    assert "[2001:db8::7]:17947" == known.apply("198.51.100.1:17947")


def test_a_host_with_a_new_second_address_is_tried_anew(known):
    known.learn(make_member("2001:db8::7"), 0.0)
    known.confirm(FIRST, SECOND)

    assert known.learn(make_member("2001:db8::8"), 1.0)
    assert FIRST == known.apply(FIRST)


@pytest.mark.parametrize(
    "second", [None, "10.0.2.15", "127.0.0.1", "0.0.0.0", "name", "1.2.3", "a b)"]
)
def test_only_the_ip_address_of_another_machine_is_tried(known, second):
    assert not known.learn(make_member(second), 0.0)
    assert (FIRST, NEVER) == known.take_turn(FIRST, 0.0, TURN)


def test_the_oldest_host_is_forgotten_at_the_limit(known, monkeypatch):
    monkeypatch.setattr(routes, "MAX_HOSTS", 2)
    for number in 1, 2, 3:
        known.learn(
            make_member(f"203.0.113.{number}", f"198.51.100.{number}:7946"), 0.0
        )

    assert (FIRST, NEVER) == known.take_turn(FIRST, 0.0, TURN)


@pytest.mark.parametrize("name", ["cache.example.", "cache.example"])
def test_a_seed_is_resolved_as_it_is_written(name):
    asked = []

    addresses_of(seed.canonical(f"dns://{name}"), lambda n, _: asked.append(n) or [])

    assert [name] == asked


def test_a_link_has_keep_alives_on_macos_which_has_no_timeout(monkeypatch):
    config = Config()
    sockets = Sockets(config, ClusterKey(config).keyring)
    try:
        monkeypatch.setattr(sys, "platform", "darwin")
        dealer, _ = sockets.dial("127.0.0.1:1", sockets.control, None)
        monkeypatch.undo()

        assert 1 == dealer.getsockopt(zmq.TCP_KEEPALIVE)
    finally:
        sockets.context.destroy(0)
        sockets.poller.close()
