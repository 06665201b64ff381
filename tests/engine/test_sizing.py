"""The manual's sizing advice, and the doctor's forecast, hold through a deploy."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from meshcache.cli.checks import measure_shortfall
from meshcache.store.headroom import estimate_max_share
from tests.engine.calls import call, settle

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PAGE = (Path(__file__).parents[2] / "docs/guides/memory.md").read_text("utf-8")
VALUE = bytes(600)
ENTRY_BYTES = len(VALUE) + 40


def follow_advice(entries, hosts, replicas):
    factor = float(re.search(r"Multiply by (\d\.\d+)", PAGE)[1])
    tables = float(re.search(r"Add (\d+) MB", PAGE)[1]) * 1e6
    return int(entries * ENTRY_BYTES * factor * (1 + replicas) / (hosts - 1) + tables)


def start_filled(world, entries, hosts, replicas):
    mesh = world(replicas=replicas)
    mesh.start(hosts, hosts)
    for first in range(0, entries, 250):
        values = dict.fromkeys(range(first, first + 250), VALUE)
        call(mesh, "host-0", "aset_many", values, ttl=None)
    settle(mesh)
    return mesh


def ask_doctor(mesh):
    seats, reports = mesh.simulator.running(), {}
    for seat in seats:
        store, now = mesh.places[seat.host].store, mesh.simulator.now + seat.clock
        facts = {"max_share": estimate_max_share(store, now)}
        facts["replicas"] = mesh.config.replicas
        reports[seat.machine.me.node_id] = {"environment": facts}
    return measure_shortfall(seats[0].machine.members(), reports)


def replace_host(mesh, number):
    """Stop a host, start a new one, and return how many entries all have evicted."""
    mesh.drain_host(f"host-{number}")
    mesh.simulator.advance(1.0)
    settle(mesh)
    mesh.add_worker(f"host-{len(mesh.places)}")
    settle(mesh)
    return sum(p.store.stats(1)["evicted_unexpired"] for p in mesh.places.values())


@pytest.mark.parametrize(
    ("entries", "hosts", "replicas"),
    [
        (10_000, 3, 0),
        pytest.param(40_000, 3, 1, marks=pytest.mark.release),
        pytest.param(22_000, 4, 1, marks=pytest.mark.release),
    ],
)
def test_stores_of_the_advised_size_evict_nothing_in_a_deploy(
    world, monkeypatch, entries, hosts, replicas
):
    size = follow_advice(entries, hosts, replicas)
    monkeypatch.setattr("tests.engine.world.MAX_BYTES", size)
    mesh = start_filled(world, entries, hosts, replicas)

    for number in range(hosts):
        assert 0 == ask_doctor(mesh)
        assert 0 == replace_host(mesh, number)


def test_the_doctor_foresees_the_evictions_of_a_deploy(world):
    mesh = start_filled(world, 4000, 3, 0)

    assert ask_doctor(mesh) > 0
    assert replace_host(mesh, 0) > 0
