"""Real hosts lose a whole zone."""

from __future__ import annotations

import signal

import pytest

from tests.hosts.lab import Host
from tests.hosts.pods import wait_until

KEYS = 3000

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(300)]


@pytest.mark.release
def test_six_hosts_in_three_zones_lose_a_zone_and_no_entry(lab):
    mesh = lab(6)
    for number, zone in enumerate("aabbcc", 1):
        mesh.settings |= {"MESHCACHE_REPLICAS": "1", "MESHCACHE_ZONE": zone}
        mesh.hosts[number] = Host(mesh, number, 1)
    mesh.all("start", 5)
    wait_until(lambda: all(mesh.all("ready")), "complete backups")
    (writer,) = mesh.hosts[6].workers
    assert not writer.do("set_all", KEYS, "kept")
    wait_until(lambda: sum(mesh.all("entries")) >= 2 * KEYS, "a backup of each entry")
    writer.do("delete_all", list(range(0, KEYS, 3)))

    for number in (1, 2):
        mesh.hosts[number].signal(signal.SIGKILL)
    for number in (1, 2):
        mesh.hosts.pop(number).kill()
    wait_until(lambda: {*mesh.all("members")} == {4}, "the zone to be declared dead")
    wait_until(lambda: all(mesh.all("ready")), "new backups")

    expected = ["kept" if key % 3 else None for key in range(KEYS)]
    assert writer.do("get_all", KEYS) == expected
