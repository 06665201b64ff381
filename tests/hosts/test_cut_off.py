"""Real hosts with backups go on counting while one of them is cut off."""

from __future__ import annotations

import pytest

from tests.hosts.pods import wait_until

KEYS = 30

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(300)]


@pytest.mark.release
def test_a_host_that_returns_undoes_no_count(lab, capfd):
    mesh = lab(3)
    mesh.settings |= {"MESHCACHE_REPLICAS": "1", "MESHCACHE_OUTAGE_TIMEOUT": "3"}
    mesh.settings["MESHCACHE_WITNESS_TIMEOUT"] = "never"
    mesh.start(1, 2, 3)
    wait_until(lambda: all(mesh.all("ready")), "complete backups")
    healthy, _, alone = mesh.workers
    assert [1] * KEYS == alone.do("count_all", KEYS)

    mesh.cut([3])
    wait_until(lambda: mesh.all("members") == [2, 2, 1], "the verdicts")
    wait_until(lambda: all(mesh.all("ready")), "the takeover")
    assert [2] * KEYS == healthy.do("count_all", KEYS)
    assert [None] * KEYS == alone.do("count_all", KEYS)
    wait_until(lambda: "refuses incr" in capfd.readouterr().err, "the warning")
    mesh.heal()
    wait_until(lambda: {*mesh.all("members")} == {3}, "the return")
    wait_until(lambda: all(mesh.all("ready")), "the merge")

    assert [3] * KEYS == alone.do("count_all", KEYS)
