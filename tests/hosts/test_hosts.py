"""What applications on several hosts see while hosts come, go, freeze and part.

`TESTS_LONG=1` takes three hosts of two workers each and 2,000 keys.
"""

from __future__ import annotations

import os
import signal
import time

import pytest

from tests.hosts.lab import Host

LONG = bool(os.environ.get("TESTS_LONG"))
KEYS = 2000 if LONG else 300
WORKERS = 2 if LONG else 1

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(300)]


def until(condition, seconds=60.0):
    """Wait for something that has to come."""
    end = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.1)


def test_a_rolling_replacement_of_hosts_reloads_almost_no_keys(lab):
    mesh = lab(3)
    mesh.start(1, 2, 3, workers=WORKERS)
    mesh.workers[0].do("load_all", KEYS)
    before = mesh.loads().total()
    for number in (1, 2, 3):
        stay = [w for n, h in mesh.hosts.items() if n != number for w in h.workers]
        for worker in stay:
            worker.do("read", KEYS, 100)
        mesh.end(number)
        mesh.start(number, workers=WORKERS)
        until(lambda: all(mesh.all("ready")))
        seen = [worker.do("end_reading") for worker in stay]
        print(f"host {number} replaced:", seen, mesh.loads().total() - before)
        assert {0} == {each["failed"] for each in seen}
    mesh.workers[0].do("load_all", KEYS)

    assert KEYS == before
    assert mesh.loads().total() - before <= KEYS // 100


@pytest.mark.release
def test_replacing_all_workers_of_a_host_moves_no_partitions(lab):
    mesh = lab(2)
    mesh.start(1, workers=2)
    mesh.start(2)
    until(lambda: all(mesh.all("ready")))
    old, (other,) = mesh.hosts[1], mesh.hosts[2].workers
    other.do("load_all", 50)
    before = other.do("moved")
    mesh.hosts[0] = new = Host(mesh, 1, 1)
    new.workers[0].do("load_all", 0)  # It has no node yet.
    old.signal(signal.SIGTERM)
    until(lambda: any(worker.process.poll() is not None for worker in old.workers))
    new.workers[0].do("load_all", 50)
    until(lambda: all(worker.process.poll() is not None for worker in old.workers))

    assert (before, 50) == (other.do("moved"), mesh.loads().total())


def test_killing_a_host_reloads_only_its_keys_once(lab):
    mesh = lab(3)
    mesh.start(1, 2, 3, workers=WORKERS)
    mesh.workers[0].do("load_all", KEYS)
    before = mesh.loads().total()
    mesh.hosts.pop(3).kill()
    until(lambda: {2 * WORKERS} == set(mesh.all("members")))
    until(lambda: all(mesh.all("ready")))
    for worker in mesh.workers:
        worker.do("load_all", KEYS)

    again = mesh.loads().total() - before
    print(f"{again} of {KEYS} keys loaded again")
    assert again < KEYS / 2


def test_killing_a_host_reloads_nothing_with_replicas(lab):
    mesh = lab(3)
    mesh.settings["MESHCACHE_REPLICAS"] = "1"
    mesh.settings["MESHCACHE_REQUEST_TIMEOUT"] = "5s"
    mesh.start(1, 2, 3, workers=WORKERS)
    mesh.workers[0].do("load_all", KEYS)
    until(lambda: all(mesh.all("ready")))
    time.sleep(0.1)
    before = mesh.loads().total()
    killed = mesh.hosts.pop(3)
    for worker in mesh.workers:
        worker.do("read", KEYS, 100)
    time.sleep(1)
    killed.kill()
    until(lambda: {2 * WORKERS} == set(mesh.all("members")))
    until(lambda: all(mesh.all("ready")))
    seen = mesh.all("end_reading")
    print("a host with copies killed:", seen, mesh.loads().total() - before)
    for worker in mesh.workers:
        worker.do("load_all", KEYS)

    assert {0} == {each["failed"] for each in seen}
    assert before == mesh.loads().total()
    assert max(each["worst"] for each in seen) < 2 * 5  # One time-out, not two.


def test_a_resumed_host_serves_no_value_replaced_during_its_pause(lab):
    mesh = lab(3)
    mesh.start(1, 2, 3, workers=WORKERS)
    writer, frozen = mesh.workers[0], mesh.hosts.pop(3)
    assert [] == writer.do("set_all", KEYS, "old")
    frozen.signal(signal.SIGSTOP)
    until(lambda: {2 * WORKERS} == set(mesh.all("members")))
    assert [] == writer.do("set_all", KEYS, "new")
    writer.do("delete_all", list(range(0, KEYS, 10)))
    frozen.signal(signal.SIGCONT)
    mesh.hosts[3] = frozen
    until(lambda: {3 * WORKERS} == set(mesh.all("members")))
    time.sleep(5)

    everywhere = mesh.all("get_all", KEYS)
    assert [0] * 3 * WORKERS == [found.count("old") for found in everywhere]
    for found in everywhere:
        assert {None} == set(found[::10])
        assert found.count("new") > KEYS / 2


def test_both_sides_of_a_split_converge_on_the_newest_values(lab):
    mesh = lab(3)
    mesh.start(1, 2, 3, workers=WORKERS)
    here, there = mesh.hosts[1].workers[0], mesh.hosts[3].workers[0]
    assert [] == here.do("set_all", KEYS, "old")
    mesh.cut([3])
    until(lambda: WORKERS == there.do("members") == here.do("members") - WORKERS)
    assert [] == here.do("set_all", KEYS, "first")
    assert [] == there.do("set_all", KEYS, "second")
    here.do("delete_all", list(range(0, KEYS, 10)))
    mesh.heal()
    until(lambda: {3 * WORKERS} == set(mesh.all("members")))

    def agreed():
        everywhere = mesh.all("get_all", KEYS)
        old = any({"old", "first"} & set(found) for found in everywhere)
        return not old and all({None} == set(found[::10]) for found in everywhere)

    healed = time.monotonic()
    until(agreed)
    print(f"agreed {time.monotonic() - healed:.1f} s after all had met")
    assert agreed()
