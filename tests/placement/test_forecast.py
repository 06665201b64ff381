"""The share of the entries that each host would store."""

from __future__ import annotations

import pytest

from meshcache.model import Member, State, make_location, make_node_id
from meshcache.placement.forecast import forecast_shares


@pytest.mark.parametrize(
    ("zones", "weights", "has_backups", "shares"),
    [
        ("abc", (1, 1, 2), False, [0.275, 0.275, 0.55]),
        ("abcd", (1, 1, 1, 1), True, [0.55] * 4),
        ("aab", (1, 1, 1), True, [0.55, 0.55, 1.0]),
        ("a", (1,), True, [1.0]),
    ],
)
def test_shares_follow_weights_and_zones(zones, weights, has_backups, shares):
    owners = []
    for store, (zone, weight) in enumerate(zip(zones, weights, strict=True), 1):
        node_id = make_node_id(bytes(16), location=make_location(zone, bytes([store])))
        owners.append(Member(node_id, 1, 0, State.ALIVE, "a", "b", "h", weight, store))

    found = forecast_shares(owners, has_backups=has_backups)

    assert pytest.approx(shares) == [*found.values()]
