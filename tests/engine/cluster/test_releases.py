"""Nodes of releases 0.1 to 0.5 are refused, and the log says how to upgrade."""

import pytest

from meshcache.engine.effects import Outdated
from meshcache.model import make_node_id
from meshcache.wire.messages import Gossip, PushPull

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("revision", [0, pytest.param(4, marks=pytest.mark.release)])
def test_an_outdated_node_is_refused_and_reported_once(world, revision):
    mesh, reports = world(), []
    mesh.start(1, hosts=1)
    mesh.simulator._on_effect = lambda seat, effect, _: reports.append((seat, effect))
    mesh.revisions["host-1"] = revision
    (old,) = mesh.simulator.start(1)
    mesh.simulator.advance(5.0)

    current = mesh.simulator.seats[0]
    assert current.machine.members() == (current.machine.me,)
    refused = [e for seat, e in reports if seat is current and type(e) is Outdated]
    assert refused == [Outdated(old.address, revision)]


@pytest.mark.parametrize("revision", [0, pytest.param(4, marks=pytest.mark.release)])
def test_an_outdated_node_is_not_learned_through_gossip(world, revision):
    mesh = world()
    mesh.start(2, hosts=2)
    here, there = (seat.machine for seat in mesh.simulator.seats)
    old = there.me._replace(node_id=make_node_id(bytes(16), revision), address="old:1")
    now = mesh._now(mesh.simulator.seats[0])

    effects = here.receive(Gossip(there.me, (old,)), b"route", now)
    here.receive(PushPull(there.me, False, False, (old,)), b"route", now)

    assert Outdated("old:1", revision) in effects
    assert len(here.members()) == 2
