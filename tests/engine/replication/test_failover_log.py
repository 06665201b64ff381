"""The log has one line for each host and event of a failover."""

from __future__ import annotations

import re
from logging import INFO, WARNING

import pytest

from meshcache.engine.cluster.incidents import REPEAT_INTERVAL
from tests.engine.calls import OLD, call, settle, start
from tests.engine.replication.test_two_holders import find_keys

pytestmark = pytest.mark.slow


@pytest.fixture
def mesh(world):
    mesh = start(world, replicas=1)
    call(mesh, "host-0", "aset_many", OLD)
    return mesh


def read_log(mesh, host, level=WARNING):
    return [each.text for each in mesh.incidents.get(host, ()) if each.level == level]


def test_each_survivor_says_how_many_backups_it_has_promoted(mesh):
    lost, promoted = mesh.held("host-2"), 0
    mesh.stop_host("host-2")
    settle(mesh)

    for host in ("host-0", "host-1"):
        (line,) = read_log(mesh, host)
        found = re.fullmatch(
            r"this host promoted its backups of (\S+) partitions of host 'host-2' at "
            r"sim://2/control, because that host is dead or unreachable",
            line,
        )
        promoted += int(found[1].replace(",", ""))
    assert lost == promoted


def test_a_backup_that_is_skipped_and_then_dropped_leaves_both_reasons(mesh):
    key, *_ = find_keys(mesh, "host-1", "host-2")
    mesh.simulator.partition([2], [0, 1])
    call(mesh, "host-0", "adelete", key)
    mesh.stop_host("host-1")
    mesh.simulator.heal()
    settle(mesh)

    (skipped,), (dropped,) = read_log(mesh, "host-1"), read_log(mesh, "host-2")
    assert re.search(r"skipped .* 'host-2' .* although other hosts do", skipped)
    assert re.search(r"dropped .* 'host-1' .* had missed writes", dropped)


def test_repeated_skips_are_logged_once_a_minute(world):
    mesh, counts = world(replicas=1), []
    mesh.start(2, hosts=2)
    for seconds in (5.0, REPEAT_INTERVAL, 0.0):
        mesh.simulator.pause(1, 1.5)
        mesh.do(0, mesh.write, mesh.key_on("host-0"), b"new")
        counts.append(len(read_log(mesh, "host-0")))
        mesh.simulator.advance(seconds)

    assert 3 == mesh.simulator.seats[0].machine.stats()["engine"]["backups_skipped"]
    assert [1, 1, 2] == counts


def test_a_shutdown_under_writes_causes_no_warning(mesh):
    mesh.incidents.clear()
    mesh.drain_host("host-2")
    for _ in range(20):
        call(mesh, "host-0", "aset_many", OLD)
        mesh.simulator.advance(0.1)
    settle(mesh)

    assert not any(read_log(mesh, host) for host in mesh.incidents)
    lines = read_log(mesh, "host-0", INFO)
    assert 1 == sum("promoting its backups of host 'host-2'" in each for each in lines)
