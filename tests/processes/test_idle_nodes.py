"""A node that has had no news for a long time still reacts to events."""

from __future__ import annotations

import time

import pytest

from meshcache.lifecycle.maintenance import BACKOFF_SECONDS

pytestmark = [pytest.mark.slow, pytest.mark.processes]


def test_a_sibling_is_known_to_be_dead_without_a_scan_or_a_probe(agents, rarely):
    # Idle links close after a second, and no further scan is planned.
    settings = rarely | {"probe_interval": "60s", "link_idle": "1s"}
    first, second, third = everyone = agents.start(3, **settings)
    victim = second.ask("about")["node_id"]
    agents.watch(everyone)
    for agent in everyone:
        agent.ask("run_only_urgent_tasks")
    time.sleep(1.5 * BACKOFF_SECONDS + 1)

    second.kill()

    agents.until_all_see([first, third], "DEAD", victim)
