"""Three hosts leave a real Redis and go back, while visitors check every answer."""

from __future__ import annotations

import signal
from contextlib import ExitStack

import pytest

pytest.importorskip("django_redis")

from tests.integrations.migration.fleet import ROOT, Fleet, connect

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(400)]

FORWARD = ["shadow", "redis-first", "mesh-first", "meshcache"]
BACK = ["mesh-first", "redis-first", "redis"]


@pytest.fixture
def fleet():
    with ExitStack() as stack:
        made = Fleet(stack)
        yield made
        print(made.log.read_text())


def manage(worker, *arguments):
    is_done, output = worker("manage", *arguments)
    assert is_done, output
    return output


def start_site(fleet, stage):
    workers = [fleet.start(host) for host in range(3)]
    if stage != "redis":
        connect(workers)
    for worker in workers:
        worker("enter", stage)
    workers[0]("fill")
    return workers


@pytest.mark.parametrize(
    "restarts", [False, pytest.param(True, marks=pytest.mark.release)]
)
def test_a_busy_site_goes_in_and_back_without_a_wrong_answer(fleet, restarts):
    workers, stage = start_site(fleet, "redis"), "redis"
    if not restarts:
        connect(workers)
    for worker in workers:
        worker("start_visitors", 0.02)

    for step, following in enumerate(FORWARD + BACK):
        if is_middle := {stage, following} == {"redis-first", "mesh-first"}:
            manage(workers[0], "meshcache_sync")
        if stage not in {"redis", "meshcache"}:
            manage(workers[1], "meshcache_report", *["--back"] * (step > 3))
        for host in range(3):
            if restarts:  # The new process serves without waiting for its node.
                workers[host].stop()
                workers[host] = fleet.start(host)
            workers[host]("enter", following)
            workers[host]("start_visitors", 0.002 if is_middle else 0.02)
            fleet.wait_for_orders(120 if is_middle else 15)
        stage = following
    for worker in workers:
        worker("stop_visitors")

    counts, prizes = fleet.read_notes("count"), fleet.read_notes("prize")
    assert [] == fleet.read_notes("wrong") + fleet.read_notes("error")
    assert [*range(1, len(counts) + 1)] == sorted(counts)
    assert [*range(len(counts) // 4 + 1)] == sorted(prizes)
    assert 0 == workers[0]("count_logouts")
    assert {} == workers[0]("call", "get_many", fleet.read_notes("logout"))
    assert "meshcache_sync" not in fleet.log.read_text()  # No mistake was reported.


@pytest.mark.release
@pytest.mark.parametrize("lost", [3, 1], ids=["all", "a third"])
def test_a_busy_site_goes_back_after_meshcache_has_lost_entries(fleet, lost):
    def deploy(stage):
        for worker in workers:
            worker("enter", stage)
            worker("start_visitors", 0.02)
            fleet.wait_for_orders(15)

    workers = [fleet.start(host, replicas=0) for host in range(3)]
    connect(workers)
    workers[0]("enter", "redis")
    workers[0]("fill")
    deploy("redis-first")
    manage(workers[0], "meshcache_sync")
    deploy("mesh-first")
    for host in range(lost):
        workers[host]("enter", "redis")  # Its requests end, and it leaves the ledger.
    for host in range(lost):
        workers[host].kill()
        workers[host].wait()
        fleet.replace_host(host)
    workers[:lost] = [fleet.start(host, replicas=0) for host in range(lost)]
    connect(workers)
    deploy("mesh-first")
    assert 20 * lost < workers[0]("count_logouts")

    for command in "meshcache_report", "meshcache_sync":
        is_done, output = workers[0]("manage", command)
        assert (False, True) == (is_done, "lost entries" in " ".join(output.split()))
    assert "needs no sync" in manage(workers[1], "meshcache_report", "--back")
    deploy("redis-first")
    manage(workers[1], "meshcache_report", "--back")
    deploy("redis")
    for worker in workers:
        worker("stop_visitors")

    logins, logouts = fleet.read_notes("login"), fleet.read_notes("logout")
    assert 20 < min(len(logins), len(logouts))
    assert {*logins} == {*workers[0]("call", "get_many", logins + logouts)}
    assert 0 == workers[0]("count_logouts")
    assert "old value" not in fleet.read_notes("wrong")
    assert "meshcache_sync" not in fleet.log.read_text()


@pytest.mark.release
def test_the_visitors_notice_if_the_mutex_is_removed(fleet, until):
    workers = start_site(fleet, "redis-first")
    workers[0]("enter", "mesh-first")
    for worker in workers:
        worker("remove_mutex")
        worker("start_visitors")

    until(lambda: len(counts := fleet.read_notes("count")) > len({*counts}), 60)


@pytest.mark.release
def test_sync_waits_out_a_killed_process_and_refuses_another_cluster(fleet):
    workers = start_site(fleet, "redis-first")
    old = fleet.start(0)
    old("enter", "shadow")
    old("count_logouts")
    manage(old, "meshcache_report", "--reset")
    assert "shadow is the stage of" in workers[0]("manage", "meshcache_sync")[1]
    old.kill()
    assert "300 equal" in manage(workers[0], "meshcache_sync")

    apart = fleet.start(0, cluster="other", seeds="", bind="127.0.0.1:0")
    apart("enter", "mesh-first")
    is_done, output = apart("manage", "meshcache_sync", "--force")

    assert not is_done
    assert "not in one cluster" in output
    assert 0 == workers[0]("count_logouts")


@pytest.mark.release
def test_sync_does_not_take_a_silent_host_for_missing_keys(fleet):
    workers = [fleet.start(host, replicas=0, outage_timeout=0) for host in range(3)]
    connect(workers)
    workers[0]("enter", "mesh-first")
    workers[0]("fill")
    workers[1].send_signal(signal.SIGSTOP)

    is_done, output = workers[0]("manage", "meshcache_sync", "--check")

    assert not is_done
    assert "a host did not answer a read" in output


@pytest.mark.release
@pytest.mark.parametrize(("hosts", "clears"), [(1, False), (1, True), (3, True)])
def test_the_plain_way_back_leaves_nothing_for_a_second_attempt(fleet, hosts, clears):
    def start():
        workers = [fleet.start(host) for host in range(hosts)]
        connect(workers, hosts)
        workers[0]("enter", "meshcache")
        return workers

    workers = start()
    workers[0]("fill")
    if clears:
        command = "meshcache clear --all"
        assert f"`{command}`" in (ROOT / "docs/guides/replace-redis.md").read_text()
        assert 0 == fleet.start(0, command).wait(60)
    for worker in workers:
        worker.stop()

    assert 300 * clears == start()[0]("count_logouts")
