"""Failure domains: the hosts that are likely to be lost together.

A partition's backup is on the host that would own it if its owner's domain were lost.
Owners do not depend on domains, so every release computes the same table.
"""

from __future__ import annotations

from collections.abc import Mapping

from meshcache.model import split_location


def find_domain(locations: Mapping[int, int], host: int) -> set[int]:
    """Return the hosts that must not keep the backups of *host*, including itself.

    These are its zone and its machine, as far as that leaves another host. A host
    without a zone shares it with no other.

    Args:
        locations: the `Member.location` of every host, by store id. A converted
            store starts without them, and the domain is then the host alone.
        host: a store id.
    """
    if host not in locations or not all(locations.values()):
        return {host}
    zone, machine = split_location(locations[host])
    others = [(store, *split_location(word)) for store, word in locations.items()]
    in_zone = {host} | {store for store, z, _ in others if zone and z == zone}
    on_machine = {store for store, _, m in others if m == machine}
    domains = in_zone | on_machine, in_zone, on_machine
    return next((d for d in domains if len(d) < len(locations)), {host})
