"""Other hosts' verdicts decide whether a backup is promoted, or a host withdraws."""

from __future__ import annotations

import pytest

from tests.engine.calls import start

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_host_that_tries_another_reports_whether_it_is_silent(world, is_silent):
    mesh = start(world)
    seat, store = mesh.simulator.seats[0], mesh.places["host-2"].store.shared.host
    if is_silent:
        mesh.simulator.pause(2, 3.0)

    verdicts = mesh.run_task(0, seat.machine.silences.try_host(store, 0.25))
    mesh.simulator.advance(2.0)

    assert [is_silent] == verdicts
