"""Estimate each host's share of the entries, without computing a table."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from meshcache.model import Member
from meshcache.placement.choices import find_domain

IMBALANCE: Final = 1.1
"""A host accepts this many times its fair share of the partitions."""


def forecast_shares(owners: Iterable[Member], *, has_backups: bool) -> dict[int, float]:
    """Return the share of all partitions that each host would store, by store id."""
    weights, locations = dict[int, int](), dict[int, int]()
    for member in sorted(owners, key=lambda member: member.epoch):
        weights[member.store] = max(weights.get(member.store, 0), member.weight)
        locations[member.store] = member.location
    total = sum(weights.values())
    shares = {store: weight / total for store, weight in weights.items()}
    for owner in weights if has_backups else ():
        keepers = weights.keys() - find_domain(locations, owner)
        room = sum(weights[store] for store in keepers)
        for store in keepers:
            shares[store] += weights[owner] / total * weights[store] / room
    return {store: min(IMBALANCE * share, 1.0) for store, share in shares.items()}


def have_room(owners: Sequence[Member], share_per_weight: float, replicas: int) -> bool:
    """Return whether *owners* can store all partitions.

    *share_per_weight* is the share of them that fits into one unit of a host's weight.
    """
    shares = forecast_shares(owners, has_backups=bool(replicas))
    # The margin is for rounding, where one host takes all of another's partitions.
    fits = (shares[m.store] <= 1.000_001 * share_per_weight * m.weight for m in owners)
    return bool(owners) and all(fits)
