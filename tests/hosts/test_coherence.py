"""Reads on other hosts that directly follow a write, on real processes.

`TESTS_LONG=1` checks at least 100,000 such pairs, a quarter in each situation.
"""

from __future__ import annotations

import os
import random
import signal
import time

import pytest

PAIRS = 25_000 if os.environ.get("TESTS_LONG") else 3000
KEYS = 12

pytestmark = [pytest.mark.slow, pytest.mark.processes, pytest.mark.timeout(1200)]


def wait(_mesh):
    time.sleep(0.5)


def join_and_leave(mesh):
    mesh.start(4)
    time.sleep(random.random())
    mesh.end(4)


def pause_the_reader(mesh):
    mesh.hosts[3].signal(signal.SIGSTOP)
    time.sleep(random.choice((0.01, 0.1, 0.3, 1.5)))
    mesh.hosts[3].signal(signal.SIGCONT)
    time.sleep(2 * random.random())


@pytest.mark.parametrize(
    ("disturb", "replicas"),
    [
        (wait, 1),
        (join_and_leave, 0),
        pytest.param(join_and_leave, 1, marks=pytest.mark.release),
        (pause_the_reader, 0),
    ],
)
def test_no_host_reads_the_old_value_once_a_write_has_returned(
    lab, tmp_path, disturb, replicas
):
    mesh, confirmed = lab(4), tmp_path / "confirmed"
    mesh.settings["MESHCACHE_REPLICAS"] = str(replicas)
    mesh.start(1, 2, 3)
    confirmed.write_bytes(bytes(8 * KEYS))
    shares = [*range(0, KEYS, 2)], [*range(1, KEYS, 2)], []
    for worker, own in zip(mesh.workers, shares, strict=True):
        worker.do("race", str(confirmed), own)

    for rounds in range(1, 1000):
        disturb(mesh)
        pairs, misses, stale = zip(*mesh.all("race_result"), strict=True)
        assert ([], [], []) == stale
        if rounds >= 3 and sum(pairs) >= PAIRS:
            break

    print(f"{sum(pairs)} pairs and {sum(misses)} misses in {rounds} rounds")
    assert sum(pairs) >= PAIRS
    assert sum(misses) < sum(pairs) / 3  # A tenth of the writes are deletes.
