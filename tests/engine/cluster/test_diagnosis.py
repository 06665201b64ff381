"""The reasons for which a host withdraws, and those for which it stays."""

from __future__ import annotations

import pytest

from meshcache.engine.cluster.diagnosis import Evidence, diagnose
from meshcache.store.backups import WithdrawReason

WELL = Evidence(4, can_spare=4, have_room=4, regard_as_alive=4, has_backups=True)
STAYS = WithdrawReason.NONE, 0


@pytest.mark.parametrize(
    ("seen", "expected"),
    [
        ({}, STAYS),
        ({"saw_failures": 3}, (WithdrawReason.FAILING, 0)),
        ({"saw_failures": 2}, STAYS),
        ({"saw_failures": 2, "has_stalled": True}, (WithdrawReason.FAILING, 0)),
        ({"saw_failures": 4, "have_room": 3}, STAYS),
        ({"saw_failures": 4, "can_spare": 2}, STAYS),
        ({"saw_failures": 4, "withdraw_reason": WithdrawReason.FAILING}, STAYS),
        ({"cannot_reach": 2}, STAYS),
        ({"cannot_reach": 3, "have_room": 0}, (WithdrawReason.UNREACHABLE, 2)),
        ({"cannot_reach": 3, "has_backups": False}, (WithdrawReason.UNREACHABLE, 5)),
        ({"cannot_reach": 3, "regard_as_dead": 1}, (WithdrawReason.UNREACHABLE, 5)),
        ({"cannot_reach": 3, "can_spare": 2}, STAYS),
        ({"find_port_closed": 3, "have_open_port": 1}, (WithdrawReason.PORT_CLOSED, 2)),
        ({"find_port_closed": 2, "have_open_port": 2}, STAYS),
        ({"find_port_closed": 4}, STAYS),
    ],
)
def test_a_host_withdraws_only_if_that_helps(seen, expected):
    assert expected == diagnose(WELL._replace(**seen))
