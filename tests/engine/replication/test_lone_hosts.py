"""A lone host reports missing backups only if its cluster has run with two."""

from __future__ import annotations

import pytest

from meshcache.hashing import PARTITIONS
from tests.engine.calls import settle
from tests.engine.replication.test_default_backups import add, start
from tests.engine.replication.test_two_holders import read_stat

pytestmark = pytest.mark.slow


def join(mesh, host, replicas=None):
    add(mesh, host, replicas)
    settle(mesh)
    mesh.simulator.advance(3.0)


def stop(mesh, host):
    mesh.drain_host(host)
    mesh.simulator.advance(5.0)


def count_unprotected(mesh, host):
    return read_stat(mesh, host, "partitions_unprotected")


@pytest.mark.parametrize(("replicas", "expected"), [(None, 0), (1, PARTITIONS)])
def test_rolling_deploys_of_one_host_miss_no_backups_unless_asked_for(
    world, replicas, expected
):
    mesh = start(world, replicas)
    for old, new in ("host-0", "host-1"), ("host-1", "host-2"):
        join(mesh, new, replicas)

        stop(mesh, old)

        assert expected == count_unprotected(mesh, new)


def test_a_host_misses_its_backups_after_a_later_one_has_left(world):
    mesh = start(world, None)
    join(mesh, "host-1")

    stop(mesh, "host-1")

    assert PARTITIONS == count_unprotected(mesh, "host-0")


def test_a_new_host_misses_its_backups_after_the_other_has_died(world):
    mesh = start(world, None)
    join(mesh, "host-1")

    mesh.stop_host("host-0")
    mesh.simulator.advance(20.0)

    assert PARTITIONS == count_unprotected(mesh, "host-1")


def test_a_host_misses_its_backups_after_it_has_replaced_two(world):
    mesh = start(world, None, None)
    join(mesh, "host-2")

    stop(mesh, "host-0")
    stop(mesh, "host-1")

    assert PARTITIONS == count_unprotected(mesh, "host-2")


def test_a_host_misses_its_backups_after_a_long_time_with_another(world, monkeypatch):
    monkeypatch.setattr("meshcache.engine.replication.progress.MAX_DEPLOY_SECONDS", 20)
    mesh = start(world, None)
    join(mesh, "host-1")
    mesh.simulator.advance(25.0)

    stop(mesh, "host-0")

    assert PARTITIONS == count_unprotected(mesh, "host-1")
