"""A script holds keys only while the hosts that serve cannot."""

from __future__ import annotations

import pytest

from meshcache.config.timers import STANDBY_SECONDS
from meshcache.engine.engine import Engine
from tests.engine.calls import KEYS, OLD, call, settle
from tests.engine.world import MAX_BYTES

pytestmark = pytest.mark.slow


def start(world, workers, scripts, **settings):
    mesh = world(**settings)
    mesh.lazy_hosts = {f"host-{n}" for n in range(workers, workers + scripts)}
    mesh.start(workers or 1, hosts=workers or 1)
    for number in range(workers or 1, workers + scripts):
        mesh.add_worker(f"host-{number}")
    return mesh


def list_owners(mesh):
    mesh.simulator.advance(STANDBY_SECONDS + 3)
    settle(mesh)
    return sorted(host for host in mesh.places if mesh.held(host))


@pytest.mark.parametrize(
    ("workers", "scripts", "replicas", "owners"),
    [(1, 1, 0, 1), (2, 1, 1, 2), (1, 1, 1, 2), (0, 3, 1, 3)],
)
def test_scripts_take_keys_only_if_too_few_hosts_serve(
    world, workers, scripts, replicas, owners
):
    mesh = start(world, workers, scripts, replicas=replicas)

    assert [f"host-{number}" for number in range(owners)] == list_owners(mesh)


def test_a_script_keeps_the_entries_during_a_deploy_and_gives_them_back(world):
    mesh = start(world, workers=1, scripts=1)
    mesh.add_worker("host-1")
    call(mesh, "host-0", "aset_many", OLD)
    assert ["host-0"] == list_owners(mesh)

    mesh.runtime(mesh.simulator.seats[0])._driver.post(Engine.retire)
    mesh.simulator.advance_until(lambda: not mesh.held("host-0"), within=5.0)
    mesh.add_worker("new")

    assert ["new"] == list_owners(mesh)
    assert OLD == call(mesh, "new", "aget_many", KEYS)


def test_scripts_keep_the_entries_that_one_worker_has_no_room_for(world):
    mesh = start(world, workers=0, scripts=3)
    list_owners(mesh)
    values = dict.fromkeys(range(MAX_BYTES // 2000), bytes(2000))
    call(mesh, "host-0", "aset_many", values)

    mesh.add_worker("new")

    assert 4 == len(list_owners(mesh))
    assert values == call(mesh, "new", "aget_many", [*values])
