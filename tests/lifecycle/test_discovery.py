"""Discovery reports the nodes of its machine and the seeds, whichever is slow."""

from __future__ import annotations

import threading
from types import SimpleNamespace

import pytest

from meshcache.config import Config
from meshcache.discovery.directory import Directories
from meshcache.lifecycle import discovery
from meshcache.model import Member, NodeId, State
from tests.conftest import PATIENCE

ME = Member(NodeId(b"a" * 16), 1, 0, State.ALIVE, "127.0.0.1:1", "", "here", 1, 9)
SIBLING, SEED = "127.0.0.1:2", "127.0.0.9:1"


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """A node with one sibling, and a name server that answers once it is let."""
    path = tmp_path / "user" / "cluster"
    it = SimpleNamespace(found=[], died=[], answer=[SEED], answers=threading.Event())
    monkeypatch.setattr(
        discovery, "addresses_of", lambda _: it.answers.wait(PATIENCE) and it.answer
    )
    it.sibling = Directories([path])
    it.sibling.register(NodeId(b"b" * 16), 2, SIBLING, 2, 9)
    it.discovery = discovery.Discovery(
        Config(seeds="dns://peers:7946", seed_interval=0.1),
        Directories([path]),
        lambda addresses, _: it.found.append(addresses),
        lambda record: it.died.append(record.address),
    )
    it.discovery.start(ME)
    yield it
    it.answers.set()
    it.discovery.stop_lookups(PATIENCE)
    it.discovery.unregister()
    it.sibling.unregister()


def test_a_silent_name_server_hides_neither_a_sibling_nor_its_death(machine):
    assert machine.discovery.scan()
    assert [[SIBLING]] == machine.found
    assert not machine.discovery.scan()

    machine.sibling.abandon_after_fork()

    assert machine.discovery.scan()
    assert [SIBLING] == machine.died
    assert machine.discovery.is_looking_up


def test_the_seeds_are_not_reported_without_the_siblings(machine, until):
    machine.answers.set()
    until(lambda: machine.discovery._has_looked_up)

    machine.discovery.scan()

    assert [[SIBLING, SEED]] == machine.found


def test_a_new_answer_is_reported_without_a_scan(machine, until):
    machine.discovery.scan()
    machine.answers.set()
    until(lambda: [SIBLING, SEED] in machine.found)

    machine.answer = ["127.0.0.8:1"]

    until(lambda: machine.found[-1] == [SIBLING, "127.0.0.8:1"])


@pytest.fixture
def make_discovery(tmp_path):
    """Make the discovery of a node whose machine runs one on store 9, and one on 8."""
    path, made = tmp_path / "user" / "cluster", []
    others = [Directories([path]), Directories([path])]
    others[0].register(NodeId(b"b" * 16), 2, "10.0.0.5:1", 2, 9)
    others[1].register(NodeId(b"c" * 16), 2, "10.0.0.6:1", 2, 8)

    def make(*seeds):
        parts = Config(seeds=seeds), Directories([path]), print, print
        made.append(discovery.Discovery(*parts))
        return made[-1]

    yield make
    for each in made:
        each.stop_lookups(PATIENCE)
    for each in (*made, *others):
        each.unregister()


def test_the_lookup_that_chooses_the_address_is_not_repeated(make_discovery):
    calls = []
    node = make_discovery("10.0.0.1", lambda: calls.append(1) or ["[fd00::2]:1"])

    found = node.list_destinations(7, PATIENCE)
    node.start(ME)

    assert ({"10.0.0.1:7946", "[fd00::2]:1"}, [1]) == ({*found.seeds}, calls)


@pytest.mark.parametrize(("store", "expected"), [(9, ["10.0.0.5:1"]), (7, [])])
def test_without_an_answer_a_node_follows_its_siblings(make_discovery, store, expected):
    answers = threading.Event()
    node = make_discovery(lambda: [SEED] * answers.wait(PATIENCE))

    found = node.list_destinations(store, 0.01)
    answers.set()

    assert ([], expected) == found
