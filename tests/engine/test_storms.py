"""A large cluster that is short of CPU stays calm and whole through every event."""

from __future__ import annotations

import pytest

from tests.engine.storms import run_events

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

MESSAGES = {
    0: {"start": 22, "pause": 3, "join": 10, "stop": 15, "death": 8, "zone": 24},
    1: {"start": 38, "pause": 3, "join": 24, "stop": 42, "death": 27, "zone": 85},
}
"""By `replicas`, how many messages a host may send for each host of the cluster.

Without backups, the loss of a zone takes 14 to 22, depending on the seed.
"""


@pytest.mark.parametrize("replicas", [0, 1])
@pytest.mark.parametrize(
    ("hosts", "share"), [(32, 0.035), pytest.param(50, 0.05, marks=pytest.mark.release)]
)
def test_no_event_makes_a_storm(world, hosts, share, replicas):
    storms = {}
    for event, cost in run_events(world(replicas=replicas), hosts, share):
        # The calls to a zone time out until its hosts have been declared dead.
        timeouts = hosts if event == "zone" else 1
        is_calm = cost.messages <= MESSAGES[replicas][event] * hosts
        if not is_calm or cost.timeouts > timeouts or cost.buried or cost.lost:
            storms[event] = cost

    assert {} == storms
