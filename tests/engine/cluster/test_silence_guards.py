"""Other hosts' verdicts decide whether a backup is promoted, or a host withdraws."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from meshcache.engine.cluster.withdrawal import UNREACHABLE_TIMEOUTS, Withdrawal
from meshcache.wire.recovery import Health
from tests.engine.calls import start

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_silent", [False, True])
def test_a_host_that_tries_another_reports_whether_it_is_silent(world, is_silent):
    mesh, verdicts = start(world), []
    seat, store = mesh.simulator.seats[0], mesh.places["host-2"].store.shared.host
    silences, timers = seat.machine._cluster.silences, seat.machine._context.timers
    if is_silent:
        mesh.simulator.pause(2, 3.0)

    timers.at(0.0, lambda _: silences.try_host(store, 0.25, verdicts.append))
    mesh.simulator.advance(2.0)

    assert [is_silent] == verdicts


@pytest.mark.parametrize("is_member", [False, True])
def test_an_unreachable_host_waits_longer_if_any_host_has_declared_it_dead(is_member):
    context, manager = Mock(count_waited=lambda _: UNREACHABLE_TIMEOUTS), Mock()
    context.config.request_timeout, manager.store.backups.ailment = 1.0, 0
    withdrawal = Withdrawal(context, manager, Mock(), Mock())
    withdrawal._withdraw = Mock()
    reply = Health(
        1, 2, can_spare=True, keeps_failing=False, is_member=True, is_unreachable=True
    )

    withdrawal._consider_withdrawal([reply, reply._replace(is_member=is_member)], 2, 0)

    assert is_member == withdrawal._withdraw.called
