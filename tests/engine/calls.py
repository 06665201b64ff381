"""Call the methods of a cache on simulated hosts."""

from __future__ import annotations

from collections import Counter

KEYS = range(40)
OLD = dict.fromkeys(KEYS, "old")


def start(world, **settings):
    """Return three hosts that have settled, and that grant copies."""
    mesh = world(**settings)
    mesh.start(3, hosts=3)
    mesh.simulator.advance(2.5)  # The leases from before the handovers end.
    return mesh


def bind(mesh, method, *args, **keywords):
    """Return an operation for `World.begin` that calls an async method."""
    return lambda seat: getattr(mesh.cache(seat, "c"), method)(*args, **keywords)


def call(mesh, host, method, *args, **keywords):
    return mesh.do(mesh.node_on(host), bind(mesh, method, *args, **keywords))


def settle(mesh):
    mesh.simulator.advance_until(mesh.settled, within=60.0, every=0.2)


def count_messages(mesh):
    """Return how many messages of each type the engines have sent."""
    traffic = mesh.simulator.network.traffic.values()
    return sum((each.messages for each in traffic), Counter())
