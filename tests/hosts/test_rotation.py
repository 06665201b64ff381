"""Three pods rotate their secret while customers read, write and log out."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from tests.hosts.pods import SECRET, wait_until
from tests.hosts.shop.sizes import UNTOUCHED_KEYS
from tests.hosts.test_faults import Clients, FaultRun

NEW_SECRET = "the next secret of the shop"
WRITES_PER_STEP = 10

pytestmark = [
    pytest.mark.slow,
    pytest.mark.release,
    pytest.mark.processes,
    pytest.mark.timeout(900),
]


def test_rotation_loses_no_key_or_invalidation(deployment):
    def roll(restart, *pods):
        for pod in pods:
            restart(pod, 0)
            wait_until(run.has_recovered, "the pods to settle")
            counts = run.clients.counts
            goal = counts["raise-price"] + WRITES_PER_STEP
            wait_until(lambda c=counts, n=goal: c["raise-price"] >= n, "more writes")

    with ExitStack() as stack:
        run = FaultRun(deployment, Clients(stack), pods=3)
        run.start()

        deployment.write_secrets(SECRET, NEW_SECRET)
        roll(run.reload, *deployment.pods)

        deployment.write_secrets(NEW_SECRET, SECRET)
        first, *others = deployment.pods
        roll(run.replace, first)
        assert UNTOUCHED_KEYS == run.pause_and_audit()
        roll(run.reload, *others)

        deployment.write_secrets(NEW_SECRET)
        roll(run.reload, *deployment.pods)
        assert UNTOUCHED_KEYS == run.pause_and_audit()
        print(dict(run.clients.counts))

    wait_until(lambda: deployment.run_job().returncode == 0, "the job to succeed")
    deployment.write_secrets(SECRET)
    outdated = deployment.run_job()
    assert "refused the handshake" in outdated.stderr
    assert "0 of 1 peers" in outdated.stderr
